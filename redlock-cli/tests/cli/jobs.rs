//! The defaults of `run --once-per`, and its mark after a loss.

use std::{
    fs,
    io::{self, PipeWriter},
    thread,
    time::Duration,
};

use redlocks_tests::{backend::BackendKind, on_each_backend, postgres::PostgresOptions};
use rustix::process::Signal;

use crate::{
    postgres::run,
    support::{RunningCommand, isolated, wait_until},
};

const NEXT_HOST: [&str; 6] = ["run", "job", "--once-per=2h", "--", "echo", "ran"];

on_each_backend!(#[ignore = "slow"] sync a_restart_neither_stops_nor_repeats_a_command_and_the_other_host_is_silent);
fn a_restart_neither_stops_nor_repeats_a_command_and_the_other_host_is_silent(kind: BackendKind) {
    let store = kind.start_for_faults();
    let (mut first, input) = start(&store.url(), &[], "echo; cat");
    first.next_line();
    let (mut second, _input) = start(&store.url(), &[], "exit 1");
    store.kill();
    thread::sleep(Duration::from_secs(26));
    store.restart();
    // A wait is long after 30 s.
    thread::sleep(Duration::from_secs(6));
    drop(input);
    for (code, stderr) in [first.wait(), second.wait()] {
        assert_eq!(code, Some(0), "{stderr}");
        let is_about_the_node =
            |line: &str| line.contains("failing") || line.contains("recovered after");
        assert!(stderr.lines().all(is_about_the_node), "{stderr}");
    }
}

on_each_backend!(#[ignore = "slow"] sync a_command_that_has_succeeded_before_the_loss_is_noticed_is_not_repeated);
fn a_command_that_has_succeeded_before_the_loss_is_noticed_is_not_repeated(kind: BackendKind) {
    let store = kind.start();
    let url = store.url();
    let (mut frozen, input) = start(&url, &["--ttl=5s"], "echo $$; cat");
    let stat = format!("/proc/{}/stat", frozen.next_line());
    frozen.signal(Signal::STOP);
    run(&url, &["run", "job", "--wait=1m", "--", "true"], 0);
    drop(input);
    wait_until("the command has exited", || {
        fs::read_to_string(&stat).unwrap().contains(") Z")
    });
    frozen.signal(Signal::CONT);
    let (code, stderr) = frozen.wait();
    assert_eq!(code, Some(76), "{stderr}");
    assert_eq!(run(&url, &NEXT_HOST, 0).stdout, "");
}

on_each_backend!(#[ignore = "slow"] sync a_command_that_exits_with_0_when_it_is_stopped_is_repeated);
fn a_command_that_exits_with_0_when_it_is_stopped_is_repeated(kind: BackendKind) {
    let store = kind.start();
    let url = store.url();
    // The default TTL must fit this limit.
    let (mut stopped, _input) = start(&url, &["--max-hold=5s"], "trap 'exit 0' TERM; cat");
    let (code, stderr) = stopped.wait();
    assert_eq!(code, Some(76), "{stderr}");
    assert_eq!(run(&url, &NEXT_HOST, 0).stdout, "ran\n");
}

on_each_backend!(#[ignore = "slow"] sync a_start_waits_for_its_period_plus_its_ttl_and_names_the_holder);
fn a_start_waits_for_its_period_plus_its_ttl_and_names_the_holder(kind: BackendKind) {
    let store = kind.start();
    let url = store.url();
    run(&url, &["lock", "job", "10m", "--owner=web-3"], 0);
    let mut command = isolated(&["run", "job", "--once-per=1s", "--ttl=5s", "--", "true"]);
    let (code, stderr) = RunningCommand::start(command.env("REDLOCK_NODES", url)).wait();
    assert_eq!(code, Some(75), "{stderr}");
    assert!(
        stderr.contains(" 6s") && stderr.contains("web-3"),
        "{stderr}"
    );
}

#[test]
#[ignore = "slow"]
fn a_waiting_command_opens_one_connection_to_postgres() {
    let options = PostgresOptions::new().set("log_connections", "on");
    let server = options.start().unwrap();
    let logins = || server.log().matches("connection authorized").count();
    run(&server.url(), &["lock", "job", "10m"], 0);
    for (command, code) in [
        ("run job --once-per=2h --wait=4s -- true", 75),
        ("run job --wait=4s -- true", 75),
        ("lock job 10m --wait=4s", 1),
    ] {
        let before = logins();
        run(&server.url(), &Vec::from_iter(command.split(' ')), code);
        assert_eq!(logins() - before, 1, "{command}");
    }
}

/// Starts a job with a window of an hour. Returns the standard input of its script, too.
fn start(url: &str, options: &[&str], script: &str) -> (RunningCommand, PipeWriter) {
    let (stdin, input) = io::pipe().unwrap();
    let mut command = isolated(&["run", "job", "--once-per=2h"]);
    command.args(options).args(["--", "sh", "-c", script]);
    command.env("REDLOCK_NODES", url).stdin(stdin);
    (RunningCommand::start(&mut command), input)
}
