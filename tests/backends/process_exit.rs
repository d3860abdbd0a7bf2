//! A program that ends while it holds a lock.

use std::process::Command;

use redlocks_tests::{backend::BackendKind, on_each_backend};

use crate::support::redlock;

on_each_backend!(
    #[ignore = "slow"]
    a_lock_is_released_when_main_returns
);
/// An exiting program waits at most a second for the release, which a busy machine can exceed.
async fn a_lock_is_released_when_main_returns(kind: BackendKind) {
    let store = kind.start();
    let observer = redlock(&store.url());
    observer.lock("first").await.unwrap().release().await;
    for (how, is_left) in [
        ("return", false),
        ("one-thread", false),
        ("error", false),
        ("panic", false),
        ("blocking", false),
        // `process::exit` runs no destructors.
        ("exit", true),
    ] {
        let mut program = Command::new(env!("CARGO_BIN_EXE_hold_and_exit"));
        let output = program.arg(how).arg(store.url()).output().unwrap();
        assert_eq!(output.stdout, b"locked\n", "{output:?}");
        assert_eq!(observer.is_locked("job").await.unwrap(), is_left, "{how}");
    }
}
