//! Programs that exit while they hold a lock.

use std::{
    io::Read,
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use redlocks_tests::server::Servers;

use super::support::count_keys;

/// Runs a program that exits while it holds a lock.
fn hold_and_exit(how: &str, servers: &Servers) -> Output {
    let mut program = Command::new(env!("CARGO_BIN_EXE_hold_and_exit"));
    let output = program.arg(how).args(servers.urls()).output().unwrap();
    assert_eq!(output.stdout, b"locked\n", "{output:?}");
    output
}

/// Checks that the program releases the lock on a majority.
///
/// The other servers get only 100 ms, which `tests/api/lock/runtimes.rs` checks in virtual time.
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

/// An exiting program waits at most a second for the release, which a busy machine can exceed.
#[test]
#[ignore = "slow"]
fn a_lock_is_released_when_main_returns() {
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
fn exhaustive_two_hundred_programs_in_a_row_find_the_lock_free() {
    for count in [1, 3] {
        let servers = Servers::start(count).unwrap();
        for how in ["return", "panic", "fred"] {
            for _ in 0..200 {
                assert_released(how, &servers);
            }
        }
    }
}

/// The connection ends with the program's runtime, so the lock may stay until it expires.
#[test]
fn a_program_with_a_borrowed_connection_exits_promptly() {
    let servers = Servers::start(1).unwrap();
    let start = Instant::now();
    let output = hold_and_exit("borrowed-redis", &servers);
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{output:?}"
    );
    // The program waits at most a second for the release. The TTL is ten seconds.
    let elapsed = start.elapsed();
    assert!(elapsed < Duration::from_secs(6), "{elapsed:?}");
}

#[test]
fn a_program_whose_borrowed_connection_is_reconnecting_exits_without_a_panic() {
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

/// `process::exit` runs no destructors.
#[test]
fn process_exit_leaves_the_lock_until_its_ttl_has_passed() {
    let servers = Servers::start(1).unwrap();
    assert!(hold_and_exit("exit", &servers).status.success());
    assert_eq!(count_keys(&servers), 1);
    let left: i64 = servers[0].cmd(&["PTTL", "job"]).unwrap();
    assert!((1..=10_000).contains(&left), "{left}");
}

/// Depends on the same one-second limit as [`a_lock_is_released_when_main_returns`].
#[test]
#[ignore = "slow"]
fn a_hanging_server_does_not_prevent_the_release_on_the_others() {
    let servers = Servers::start(3).unwrap();
    servers[2].stop();
    for _ in 0..3 {
        assert!(hold_and_exit("return", &servers).status.success());
        assert_eq!(count_keys(&servers[..2]), 0);
    }
    servers[2].resume();
}
