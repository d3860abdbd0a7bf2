//! Tests how long commands wait for unresponsive nodes, using suspended Redis servers. A command
//! should exit promptly once its result is known, even if one of three nodes hangs.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use redlocks_tests::timeouts::block_until;

use crate::support::{RunningCommand, TestCli};

/// Runs a command with a node timeout so long that waiting it out would fail the test.
fn run(command: &mut Command) -> (Option<i32>, String) {
    RunningCommand::start(command.args(["--node-timeout", "2m"])).wait()
}

#[test]
fn commands_do_not_wait_for_unresponsive_node() {
    let cli = TestCli::start();
    cli.servers[2].suspend();
    let mut lock = cli.command(&["lock", "a", "10m", "--node-timeout", "2m", "--owner", "me"]);
    let mut lock = RunningCommand::start(&mut lock);
    let token = lock.next_line();
    assert_eq!(lock.wait(), (Some(0), String::new()));
    // Retry, because the message omits the holder if the responses are delayed on a loaded machine.
    block_until("the message shows the holder", || {
        let (code, stderr) = run(&mut cli.command(&["lock", "a", "10m"]));
        assert_eq!(code, Some(1), "{stderr}");
        stderr.contains("\"a\" is held by me for ")
    });
    for (args, code) in [
        (&["status", "a"][..], 0),
        (&["extend", "a", &token, "10m"], 0),
        (&["unlock", "a", &token], 0),
    ] {
        let (result, stderr) = run(&mut cli.command(args));
        assert_eq!(result, Some(code), "{args:?} {stderr}");
    }
    let mut job = cli.command(&[
        "run",
        "a",
        "--ttl",
        "10m",
        "--node-timeout",
        "2m",
        "--",
        "true",
    ]);
    assert_eq!(
        RunningCommand::start(&mut job).wait(),
        (Some(0), String::new())
    );
}

/// Commands give the slowest node 200 ms to respond. This test only checks a lower bound, so it
/// can't fail on a slow machine.
#[test]
fn commands_wait_200_ms_for_slowest_node_before_exiting() {
    let cli = TestCli::start();
    cli.servers[2].suspend();
    let token = cli.lock("a", "10m");
    for args in [
        &["lock", "b", "10m"][..],
        &["extend", "a", &token, "10m"],
        &["unlock", "a", &token],
        &["run", "c", "--", "true"],
    ] {
        let start = Instant::now();
        let output = cli.run(args);
        assert_eq!(output.code, Some(0), "{args:?} {output:?}");
        assert!(start.elapsed() >= Duration::from_millis(200), "{args:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn commands_do_not_wait_for_hung_dns_lookup() {
    let cli = TestCli::start();
    let library =
        cli.compile_library("int pause(void); int getaddrinfo(void) { for (;;) pause(); }");
    let [first, second, _] = &cli.servers.urls()[..] else {
        panic!("expected three servers")
    };
    for args in [&["lock", "a", "10m"][..], &["status", "a"]] {
        let mut command = cli.command(args);
        command.env(
            "REDLOCK_NODES",
            format!("{first} {second} redis://name.example"),
        );
        let (code, stderr) = run(command.env("LD_PRELOAD", &library));
        assert_eq!(code, Some(0), "{args:?} {stderr}");
    }
}

/// A short node timeout still leaves three seconds to connect. This test only checks a lower bound,
/// so it can't fail on a slow machine.
#[test]
fn connect_timeout_is_at_least_three_seconds() {
    let cli = TestCli::start();
    for server in cli.servers.iter() {
        server.suspend();
    }
    let start = Instant::now();
    let output = cli.run(&["status", "a", "--node-timeout", "100ms"]);
    assert_eq!(output.code, Some(3), "{output:?}");
    assert!(start.elapsed() >= Duration::from_secs(3), "{output:?}");
}
