//! Tests the defaults for `run --once-per`, and whether a job is marked done after losing its lock,
//! against a real server for each backend.

use std::{
    fs,
    io::{self, PipeWriter},
    thread,
    time::Duration,
};

use redlocks_tests::{
    backend::BackendKind, on_each_backend, postgres::PostgresOptions, timeouts::block_until,
};
use rustix::process::Signal;

use crate::{
    postgres::run,
    support::{RunningCommand, isolated},
};

const NEXT_HOST: [&str; 6] = ["run", "job", "--once-per=2h", "--", "echo", "ran"];

on_each_backend!(#[ignore = "slow"] sync job_survives_server_restart_and_waiter_stays_quiet);
fn job_survives_server_restart_and_waiter_stays_quiet(kind: BackendKind) {
    let backend = kind.start_for_faults();
    let (mut first, input) = start(&backend.url(), &[], "echo; cat");
    first.next_line();
    let (mut second, _input) = start(&backend.url(), &[], "exit 1");
    backend.kill();
    thread::sleep(Duration::from_secs(26));
    backend.restart();
    // Get past the 30 s threshold for the "still waiting" notice.
    thread::sleep(Duration::from_secs(6));
    drop(input);
    for (code, stderr) in [first.wait(), second.wait()] {
        assert_eq!(code, Some(0), "{stderr}");
        let is_node_health_notice =
            |line: &str| line.contains("failing") || line.contains("recovered after");
        assert!(stderr.lines().all(is_node_health_notice), "{stderr}");
    }
}

on_each_backend!(#[ignore = "slow"] sync job_that_succeeds_before_loss_is_detected_is_not_rerun);
fn job_that_succeeds_before_loss_is_detected_is_not_rerun(kind: BackendKind) {
    let backend = kind.start();
    let url = backend.url();
    let (mut frozen, input) = start(&url, &["--ttl=5s"], "echo $$; cat");
    let stat = format!("/proc/{}/stat", frozen.next_line());
    frozen.signal(Signal::STOP);
    run(&url, &["run", "job", "--wait=1m", "--", "true"], 0);
    drop(input);
    block_until("the command has exited", || {
        fs::read_to_string(&stat).unwrap().contains(") Z")
    });
    frozen.signal(Signal::CONT);
    let (code, stderr) = frozen.wait();
    assert_eq!(code, Some(76), "{stderr}");
    assert_eq!(run(&url, &NEXT_HOST, 0).stdout, "");
}

on_each_backend!(#[ignore = "slow"] sync stopped_job_is_rerun_even_if_it_exits_zero);
fn stopped_job_is_rerun_even_if_it_exits_zero(kind: BackendKind) {
    let backend = kind.start();
    let url = backend.url();
    // The default TTL has to shrink to fit within `--max-hold`.
    let (mut stopped, _input) = start(&url, &["--max-hold=5s"], "trap 'exit 0' TERM; cat");
    let (code, stderr) = stopped.wait();
    assert_eq!(code, Some(76), "{stderr}");
    assert_eq!(run(&url, &NEXT_HOST, 0).stdout, "ran\n");
}

on_each_backend!(#[ignore = "slow"] sync wait_times_out_after_period_plus_ttl_and_names_holder);
fn wait_times_out_after_period_plus_ttl_and_names_holder(kind: BackendKind) {
    let backend = kind.start();
    let url = backend.url();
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
fn waiting_command_opens_one_postgres_connection() {
    let options = PostgresOptions::new().set("log_connections", "on");
    let server = options.start().unwrap();
    let connections = || server.log().matches("connection authorized").count();
    run(&server.url(), &["lock", "job", "10m"], 0);
    for (command, code) in [
        ("run job --once-per=2h --wait=4s -- true", 75),
        ("run job --wait=4s -- true", 75),
        ("lock job 10m --wait=4s", 1),
    ] {
        let before = connections();
        run(&server.url(), &Vec::from_iter(command.split(' ')), code);
        assert_eq!(connections() - before, 1, "{command}");
    }
}

/// Crontabs and supervisors depend on these codes.
#[test]
fn job_exit_codes_are_stable() {
    let backend = BackendKind::Redis.start();
    for (command, code) in [
        ("run job --once-per=1d -- false", 1),
        ("run job --once-per=1d -- /missing", 127),
        ("run job --once-per=0s -- true", 2),
        ("run job --once-per=1d --min-hold=1s -- true", 2),
        ("reset job --last-run", 1),
        ("run job --once-per=1d -- true", 0),
        ("run job --once-per=1d -- false", 0),
        ("status job", 1),
        ("list job", 0),
        ("reset job --last-run", 0),
        ("lock job 10m --wait=1m", 0),
        ("run job --once-per=1d --wait=0s -- true", 75),
    ] {
        run(&backend.url(), &Vec::from_iter(command.split(' ')), code);
    }
}

/// Starts a job with a one-hour window, and returns it along with the script's stdin.
fn start(url: &str, options: &[&str], script: &str) -> (RunningCommand, PipeWriter) {
    let (stdin, input) = io::pipe().unwrap();
    let mut command = isolated(&["run", "job", "--once-per=2h"]);
    command.args(options).args(["--", "sh", "-c", script]);
    command.env("REDLOCK_NODES", url).stdin(stdin);
    (RunningCommand::start(&mut command), input)
}
