//! Tests that `run` doesn't block when its stderr or its watchdog's stdin is a full pipe, using
//! real Redis servers.

use std::{
    fs::{self, File},
    io::{ErrorKind, PipeReader, Read, Write, pipe},
    os::fd::AsFd,
    process::Command,
};

use redlocks_tests::timeouts::block_until;
use rustix::{
    io::ioctl_fionbio,
    process::{Pid, Signal, kill_process},
};

use crate::{
    descendants::state,
    run::is_alive,
    support::{RunningCommand, TestCli},
};

const JOB: &str = "echo $$; exec sleep 200";

#[test]
fn lock_loss_stops_command_and_slow_reader_still_gets_messages() {
    let cli = TestCli::start();
    let mut command = cli.with_default_timeout(&["run", "a", "--ttl=3s", "--wait=30s", "--json"]);
    command.args(["--", "sh", "-c", JOB]);
    let (mut running, mut log) = start_with_full_stderr(command);
    let group = running.next_line();
    for server in cli.servers.iter() {
        server.cmd::<()>(&["SET", "a", "another"]).unwrap();
    }
    block_until("the command has exited", || !is_alive(&group));

    let mut text = String::new();
    log.read_to_string(&mut text).unwrap();
    let lines: Vec<_> = text.trim_start().lines().collect();
    let [.., notice, outcome] = lines[..] else {
        panic!("{lines:?}");
    };
    assert!(notice.ends_with("stopping the command"), "{lines:?}");
    assert!(outcome.contains(r#""outcome":"lost""#), "{lines:?}");
    assert_eq!(running.wait().0, Some(76));
}

#[test]
#[ignore = "slow"]
fn redlock_exits_after_lock_loss_even_if_stderr_is_never_read() {
    let cli = TestCli::start();
    let mut command = cli.with_default_timeout(&["run", "a", "--ttl=3s", "--wait=30s"]);
    command.args(["--", "sh", "-c", JOB]);
    let (mut running, _log) = start_with_full_stderr(command);
    running.next_line();
    for server in cli.servers.iter() {
        server.cmd::<()>(&["SET", "a", "another"]).unwrap();
    }
    block_until("redlock has exited", || state(running.id()) == Some('Z'));
    assert_eq!(running.wait().0, Some(76));
}

#[test]
#[ignore = "slow"]
fn redlock_releases_lock_and_exits_on_sigterm() {
    let cli = TestCli::start();
    // Exiting with 0 after a signal makes `redlock` write a notice to stderr.
    let script = "trap 'exit 0' TERM; exec 2>/dev/null; echo; while :; do sleep 0.01; done";
    let mut command = cli.command(&["run", "a", "--ttl=10m"]);
    command.args(["--", "sh", "-c", script]);
    let (mut running, _log) = start_with_full_stderr(command);
    running.next_line();
    running.signal(Signal::TERM);
    block_until("redlock has exited", || state(running.id()) == Some('Z'));
    assert_eq!(running.wait().0, Some(0));
    cli.assert_holder("a", None);
}

#[test]
#[ignore = "slow"]
fn command_is_stopped_despite_blocked_node_failure_notice() {
    let cli = TestCli::start();
    cli.servers[0].suspend();
    // The node is reported after a few seconds, long before the maximum hold time.
    let mut command = cli.with_default_timeout(&["run", "a", "--ttl=7s", "--max-hold=25s"]);
    command.args(["--grace=1s", "--wait=30s", "--", "sh", "-c", JOB]);
    let (mut running, mut log) = start_with_full_stderr(command);
    let group = running.next_line();
    block_until("the command has exited", || !is_alive(&group));

    let mut text = String::new();
    log.read_to_string(&mut text).unwrap();
    let text = text.trim_start();
    assert!(text.starts_with("redlock: requests to a node"), "{text}");
    assert_eq!(running.wait().0, Some(76), "{text}");
}

#[test]
fn suspended_watchdog_does_not_block_signals_or_release() {
    let cli = TestCli::start();
    let script = "trap 'echo supervised' WINCH; echo $$; while :; do sleep 0.01; done";
    let args = ["run", "a", "--ttl=10m", "--", "sh", "-c", script];
    let mut running = RunningCommand::start(&mut cli.command(&args));
    let command = running.next_line();
    // `redlock` forwards signals only after it has finished starting the command.
    running.signal(Signal::WINCH);
    assert_eq!(running.next_line(), "supervised");
    let id = running.id();
    let children = fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap();
    let watchdog = children.split_whitespace().find(|id| *id != command);
    let watchdog = Pid::from_raw(watchdog.unwrap().parse().unwrap()).unwrap();
    kill_process(watchdog, Signal::STOP).unwrap();
    block_until("the watchdog is suspended", || state(watchdog) == Some('T'));
    let input = format!("/proc/{watchdog}/fd/0");
    fill(&mut File::options().write(true).open(input).unwrap());

    running.signal(Signal::TERM);
    block_until("redlock has exited", || state(id) == Some('Z'));
    assert_eq!(running.wait().0, Some(143));
    cli.assert_holder("a", None);
}

/// Starts a command with a full pipe as its stderr, and returns it along with the pipe's read end.
fn start_with_full_stderr(mut command: Command) -> (RunningCommand, PipeReader) {
    let (reader, mut writer) = pipe().unwrap();
    fill(&mut writer);
    (RunningCommand::with_stderr(&mut command, writer), reader)
}

/// Writes newlines to a pipe until the next write would block.
fn fill(pipe: &mut (impl Write + AsFd)) {
    ioctl_fionbio(&*pipe, true).unwrap();
    loop {
        if let Err(error) = pipe.write(b"\n") {
            assert_eq!(error.kind(), ErrorKind::WouldBlock);
            break;
        }
    }
    ioctl_fionbio(&*pipe, false).unwrap();
}
