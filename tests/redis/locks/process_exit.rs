//! Verifies what happens when a process exits while holding a lock on real Redis servers.

use std::{
    io::Read,
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use redlocks_tests::server::Servers;

use super::support::count_keys;

/// Runs a child process that acquires a lock and exits in the way that `how` selects.
fn hold_and_exit(how: &str, servers: &Servers) -> Output {
    let mut program = Command::new(env!("CARGO_BIN_EXE_hold_and_exit"));
    let output = program.arg(how).args(servers.urls()).output().unwrap();
    assert_eq!(output.stdout, b"locked\n", "{output:?}");
    output
}

/// Asserts that the exiting process releases its lock on a majority of servers.
///
/// The remaining servers only get 100 ms, which `tests/api/lock/runtimes.rs` checks in virtual
/// time.
fn assert_released(how: &str, servers: &Servers) {
    servers
        .iter()
        .for_each(|server| server.cmd::<()>(&["FLUSHALL"]).unwrap());
    hold_and_exit(how, servers);
    let left = count_keys(servers);
    assert!(
        left <= servers.len() as u64 / 2,
        "{how} left the lock behind"
    );
}

/// A lock is released when `main` returns or panics. An exiting process waits at most one second
/// for the release, which may not be enough on a loaded machine.
#[test]
#[ignore = "slow"]
fn lock_is_released_when_main_returns() {
    for count in [1, 3] {
        let servers = Servers::start(count).unwrap();
        for how in [
            "return",
            "one-thread",
            "error",
            "panic",
            "blocking",
            "fred",
            "deadpool",
        ] {
            assert_released(how, &servers);
        }
    }
}

#[test]
#[ignore = "slow"]
fn exhaustive_lock_is_released_on_two_hundred_consecutive_exits() {
    for count in [1, 3] {
        let servers = Servers::start(count).unwrap();
        for how in ["return", "panic", "fred"] {
            for _ in 0..200 {
                assert_released(how, &servers);
            }
        }
    }
}

/// A process that locks over the application's own connection exits without hanging. The connection
/// closes with the application's runtime, so the lock may remain until it expires.
#[test]
fn process_with_borrowed_connection_exits_promptly() {
    let servers = Servers::start(1).unwrap();
    let start = Instant::now();
    let output = hold_and_exit("borrowed-redis", &servers);
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{output:?}"
    );
    // The process waits at most one second for the release, well short of the ten-second TTL.
    let elapsed = start.elapsed();
    assert!(elapsed < Duration::from_secs(6), "{elapsed:?}");
}

#[test]
fn exit_during_borrowed_connection_reconnect_does_not_panic() {
    let mut servers = Servers::start(1).unwrap();
    let mut program = Command::new(env!("CARGO_BIN_EXE_hold_and_exit"))
        .arg("reconnecting")
        .args(servers.urls())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    program
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut [0])
        .unwrap();
    servers[0].kill();
    let output = program.wait_with_output().unwrap();
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{output:?}"
    );
}

/// The lock remains until it expires, because `process::exit` runs no destructors.
#[test]
fn process_exit_leaves_lock_to_expire() {
    let servers = Servers::start(1).unwrap();
    assert!(hold_and_exit("exit", &servers).status.success());
    assert_eq!(count_keys(&servers), 1);
    let left: i64 = servers[0].cmd(&["PTTL", "job"]).unwrap();
    assert!((1..=10_000).contains(&left), "{left}");
}

/// An exiting process releases its lock on the servers that respond. This depends on the same
/// one-second limit as [`lock_is_released_when_main_returns`].
#[test]
#[ignore = "slow"]
fn unresponsive_server_does_not_block_release_on_exit() {
    let servers = Servers::start(3).unwrap();
    servers[2].suspend();
    for _ in 0..3 {
        assert!(hold_and_exit("return", &servers).status.success());
        assert_eq!(count_keys(&servers[..2]), 0);
    }
    servers[2].resume();
}
