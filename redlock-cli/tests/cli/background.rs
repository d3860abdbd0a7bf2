//! `run` while it waits for the background processes of a command that has exited.

use std::{
    io::{PipeWriter, pipe},
    path::Path,
    process::Command,
    time::Duration,
};

use rustix::process::{Pid, Signal};

use crate::{
    descendants::state,
    support::{RunningCommand, TestCli, wait_until},
};

/// Logs one line through [`FILTER`], which runs in another process group.
const SCRIPT: &str =
    r#"exec 3<&0 > >(exec timeout 200 sh -c "$FILTER" $$); echo last line; exit $0"#;

/// Reports the end of the script, and holds back the log until the test closes the input.
const FILTER: &str = r#"
    trap 'echo stopped; exit' TERM
    until grep -q ') Z ' /proc/$0/stat; do sleep 0.01; done
    echo $$
    read end <&3
    cat"#;

/// The grace is longer than any wait of a test, and the rest is short enough for early renewals.
const TTL: Duration = Duration::from_secs(306);
const GRACE: &str = "--grace=300s";

#[test]
fn the_lock_is_held_until_a_filter_has_written_the_end_of_the_log() {
    for (code, next_output) in [(0, ""), (3, "ran\n")] {
        let cli = TestCli::start();
        let (mut running, input, _) = start(&cli, SCRIPT, code);
        running.signal(Signal::WINCH);
        assert_eq!(cli.run(&["run", "a", "--", "true"]).code, Some(75));
        drop(input);
        assert_eq!(running.next_line(), "last line");
        assert_eq!(running.wait(), (Some(code), String::new()));
        cli.assert_holder("a", None);
        assert_eq!(output_of_next_host(&cli), next_output);
    }
}

#[test]
fn the_end_of_the_log_is_written_after_an_earlier_sighup() {
    let cli = TestCli::start();
    let script = after_signals(&["HUP"], SCRIPT);
    let (mut running, input, _) = start(&cli, &script, 0);
    drop(input);
    assert_eq!(running.next_line(), "last line");
    assert_eq!(running.wait().0, Some(0));
}

#[test]
fn only_a_scheduled_job_counts_as_done_after_a_signal() {
    let cli = TestCli::start();
    let script = "trap 'exit 0' TERM; echo ready; while :; do sleep 0.01; done";
    for (option, is_job) in [("--wait=1m", false), ("--once-per=1h", true)] {
        let mut command = cli.command(&["run", "a", option, "--", "sh", "-c", script]);
        let mut running = RunningCommand::start(&mut command);
        assert_eq!(running.next_line(), "ready");
        running.signal(Signal::TERM);
        let (code, stderr) = running.wait();
        assert_eq!(code, Some(0), "{stderr}");
        assert_eq!(stderr.contains("counts as done"), is_job, "{stderr}");
    }
}

/// A child from before `exec` stands in for an orphan that process 1 has adopted.
#[test]
fn children_are_reaped_during_the_wait_for_the_lock() {
    let cli = TestCli::start();
    cli.lock("a", "10m");
    let script = r#"
        until grep -qx redlock /proc/$$/comm; do sleep 0.01; done &
        echo $!
        exec "$0" run a --wait 10m -- true"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script, env!("CARGO_BIN_EXE_redlock")]);
    shell.env("REDLOCK_NODES", cli.servers.urls().join(" "));
    let mut running = RunningCommand::start(&mut shell);
    let child = Path::new("/proc").join(running.next_line());
    wait_until("the child is reaped", || !child.exists());
    running.signal(Signal::TERM);
    assert_eq!(running.wait().0, Some(128 + 15));
}

/// systemd sends both signals with `SendSIGHUP=yes`.
#[test]
fn there_is_no_wait_after_sigterm_although_sighup_follows() {
    let cli = TestCli::start();
    // The script waits for its worker, because a process that is still starting can miss SIGTERM.
    let script = "exec 3<&0; read ready < <(exec timeout 200 sh -c 'echo ready; read end <&3')";
    let script = after_signals(&["TERM", "HUP"], script);
    let mut command = cli.with_default_timeout(&["run", "a", "--ttl=306s", GRACE]);
    command.args(["--", "bash", "-c", &script]);
    let (reader, _input) = pipe().unwrap();
    let mut running = RunningCommand::start(command.stdin(reader));
    let (code, stderr) = running.wait();
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stderr.contains("stopping processes"), "{stderr}");
}

#[test]
fn a_signal_to_stop_ends_the_wait_and_the_job_is_done() {
    let cli = TestCli::start();
    let (mut running, _input, _) = start(&cli, SCRIPT, 0);
    running.signal(Signal::INT);
    assert_eq!(running.next_line(), "stopped");
    let (code, stderr) = running.wait();
    assert_eq!(code, Some(0), "{stderr}");
    assert!(!stderr.contains("after signal"), "{stderr}");
    assert_eq!(output_of_next_host(&cli), "");
}

#[test]
#[ignore = "slow"]
fn a_loss_ends_the_wait_and_the_job_is_done() {
    let cli = TestCli::start();
    let (mut running, _input, _) = start(&cli, SCRIPT, 0);
    for server in cli.servers.iter() {
        server.cmd::<()>(&["SET", "a", "another"]).unwrap();
    }
    assert_eq!(running.next_line(), "stopped");
    let (code, stderr) = running.wait();
    assert_eq!(code, Some(76), "{stderr}");
    assert!(stderr.contains("counts as done"), "{stderr}");
}

#[test]
fn the_filter_ends_if_redlock_is_killed_during_the_wait() {
    let cli = TestCli::start();
    let (running, _input, filter) = start(&cli, SCRIPT, 0);
    running.signal(Signal::KILL);
    wait_until("the filter has ended", || {
        matches!(state(filter), None | Some('Z' | 'X'))
    });
}

/// Like `su -c job &`: only an orphan in the command's group leads to the other session.
#[test]
fn the_session_of_a_background_process_ends_if_redlock_is_killed_during_the_wait() {
    let cli = TestCli::start();
    let script = r#"exec 3<&0; setsid --fork --wait sh -c "$FILTER" $$ &"#;
    let (running, _input, worker) = start(&cli, script, 0);
    running.signal(Signal::KILL);
    wait_until("the worker has ended", || {
        matches!(state(worker), None | Some('Z' | 'X'))
    });
}

/// The script, after it has sent each of these signals to `redlock` and has received it back.
fn after_signals(names: &[&str], script: &str) -> String {
    let round_trip = |name| {
        format!(
            "seen=; trap seen=1 {name}; kill -{name} $PPID; until [ $seen ]; do sleep 0.01; done; "
        )
    };
    names.iter().map(round_trip).collect::<String>() + script
}

/// Runs a script until `redlock` waits for the filter. Returns the filter's input and id, too.
fn start(cli: &TestCli, script: &str, code: i32) -> (RunningCommand, PipeWriter, Pid) {
    let (reader, input) = pipe().unwrap();
    let ttl = format!("--ttl={}s", TTL.as_secs());
    let mut command = cli.with_default_timeout(&["run", "a", "--once-per=1d", &ttl, GRACE]);
    command.args(["--", "bash", "-c", script, &code.to_string()]);
    let mut running = RunningCommand::start(command.env("FILTER", FILTER).stdin(reader));
    let filter = Pid::from_raw(running.next_line().parse().unwrap()).unwrap();
    // A renewal shows that `redlock` has run since the script ended.
    cli.wait_for_renewal("a", TTL);
    (running, input, filter)
}

fn output_of_next_host(cli: &TestCli) -> String {
    let output = cli.run(&["run", "a", "--once-per=1d", "--", "echo", "ran"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    output.stdout
}
