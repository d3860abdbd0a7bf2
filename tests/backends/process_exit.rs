//! Verifies what happens to a held lock when its process exits, against a real server for each
//! backend.

use std::process::Command;

use redlocks_tests::{backend::BackendKind, on_each_backend};

use crate::support::redlock;

on_each_backend!(
    #[ignore = "slow"]
    lock_is_released_when_main_returns
);
/// A process releases its lock on exit, unless it calls `process::exit`. It waits at most a second
/// for the release, which may not be enough on a loaded machine.
async fn lock_is_released_when_main_returns(kind: BackendKind) {
    let backend = kind.start();
    let observer = redlock(&backend.url());
    observer.lock("first").await.unwrap().release().await;
    for (mode, stays_locked) in [
        ("return", false),
        ("one-thread", false),
        ("error", false),
        ("panic", false),
        ("blocking", false),
        // `process::exit` runs no destructors.
        ("exit", true),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_hold_and_exit"));
        let output = command.arg(mode).arg(backend.url()).output().unwrap();
        assert_eq!(output.stdout, b"locked\n", "{output:?}");
        assert_eq!(
            observer.is_locked("job").await.unwrap(),
            stays_locked,
            "{mode}"
        );
    }
}
