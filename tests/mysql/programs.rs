//! A program that blocks its runtime, or ends, while it holds a lock.

use std::{process::Command, thread};

use redlocks_tests::mysql::MySql;

use crate::support::{MS, create_table, key};

#[tokio::test]
#[ignore = "slow"]
async fn locks_are_renewed_while_the_runtime_is_blocked() {
    let server = MySql::start().unwrap();
    let redlock = redlocks::open(server.url()).unwrap();
    let guards = [
        redlock.lock_all(["a", "b"]).await.unwrap(),
        redlock.lock("fenced").fenced().await.unwrap().into(),
        redlock.semaphore("permits", 3).acquire().await.unwrap(),
        redlock.rw_lock("write").write().await.unwrap(),
    ];
    // Longer than the default TTL.
    thread::sleep(12_000 * MS);
    for guard in guards {
        guard.check().unwrap();
        assert!(guard.release().await.is_released());
    }
}

#[test]
fn a_lock_is_released_when_main_returns() {
    let server = MySql::start().unwrap();
    create_table(&server, &server.url());
    let held = format!(
        "SELECT data FROM redlocks WHERE id = {} AND data LIKE '%held%'",
        key("job")
    );
    for (how, is_released) in [
        ("return", true),
        ("one-thread", true),
        ("error", true),
        ("panic", true),
        ("blocking", true),
        ("exit", false),
    ] {
        let mut program = Command::new(env!("CARGO_BIN_EXE_hold_and_exit"));
        let output = program.arg(how).arg(server.url()).output().unwrap();
        assert_eq!(output.stdout, b"locked\n", "{output:?}");
        assert_eq!(server.sql(&held).unwrap().is_empty(), is_released, "{how}");
    }
}
