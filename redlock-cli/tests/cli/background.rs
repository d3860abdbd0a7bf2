//! Tests how `run` waits for background processes that outlive the command, using real Redis
//! servers.

use std::{
    io::{PipeWriter, pipe},
    path::Path,
    process::Command,
    time::Duration,
};

use redlocks_tests::timeouts::block_until;
use rustix::process::{Pid, Signal};

use crate::{
    descendants::state,
    support::{RunningCommand, TestCli},
};

/// Logs one line through [`FILTER`], which runs in another process group.
const SCRIPT: &str =
    r#"exec 3<&0 > >(exec timeout 200 sh -c "$FILTER" $$); echo last line; exit $0"#;

/// A log filter that prints its PID once the script has exited, then withholds the log until the
/// test closes stdin.
const FILTER: &str = r#"
    trap 'echo stopped; exit' TERM
    until grep -q ') Z ' /proc/$0/stat; do sleep 0.01; done
    echo $$
    read end <&3
    cat"#;

/// The 300-second grace period ([`GRACE`]) outlasts every test timeout, so no test can pass by
/// waiting it out. The TTL is only six seconds longer, so the renewal that [`start`] waits for
/// comes early.
const TTL: Duration = Duration::from_secs(306);
const GRACE: &str = "--grace=300s";

/// The script exits while its log filter is still running. The lock is released once the filter
/// finishes, and the next host reruns the job only if the script failed.
#[test]
fn lock_is_held_until_log_filter_finishes() {
    for (code, next_output) in [(0, ""), (3, "ran\n")] {
        let cli = TestCli::start();
        let (mut running, input, _) = start(&cli, SCRIPT, code);
        // SIGWINCH (terminal resize) isn't a terminating signal, so it must not end the wait.
        running.signal(Signal::WINCH);
        // Exit code 75 means that another client holds the lock.
        assert_eq!(cli.run(&["run", "a", "--", "true"]).code, Some(75));
        drop(input);
        assert_eq!(running.next_line(), "last line");
        assert_eq!(running.wait(), (Some(code), String::new()));
        cli.assert_holder("a", None);
        assert_eq!(run_on_next_host(&cli), next_output);
    }
}

/// The script handles a SIGHUP before it exits. `redlock` still waits for the filter.
#[test]
fn log_filter_finishes_despite_earlier_sighup() {
    let cli = TestCli::start();
    let script = after_signals(&["HUP"], SCRIPT);
    let (mut running, input, _) = start(&cli, &script, 0);
    drop(input);
    assert_eq!(running.next_line(), "last line");
    assert_eq!(running.wait().0, Some(0));
}

/// The command exits successfully on SIGTERM. `redlock` reports that it "counts as done" only with
/// `--once-per`.
#[test]
fn sigterm_prints_done_message_only_with_once_per_flag() {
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

/// `redlock` reaps children while it's still waiting for the lock. A child spawned before `exec`
/// stands in for an orphan that `redlock` would adopt as PID 1.
#[test]
fn children_are_reaped_while_waiting_for_lock() {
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
    block_until("the child is reaped", || !child.exists());
    running.signal(Signal::TERM);
    // The exit code is 128 plus the signal number, which is 15 for SIGTERM.
    assert_eq!(running.wait().0, Some(128 + 15));
}

/// After SIGTERM, `redlock` stops background processes instead of waiting for them, even if SIGHUP
/// follows. systemd sends both signals with `SendSIGHUP=yes`.
#[test]
fn sigterm_skips_background_wait_even_if_sighup_follows() {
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

/// SIGINT arrives after the script has succeeded. The filter is stopped, and the next host skips
/// the job.
#[test]
fn sigint_interrupts_background_wait_and_job_counts_as_done() {
    let cli = TestCli::start();
    let (mut running, _input, _) = start(&cli, SCRIPT, 0);
    running.signal(Signal::INT);
    assert_eq!(running.next_line(), "stopped");
    let (code, stderr) = running.wait();
    assert_eq!(code, Some(0), "{stderr}");
    assert!(!stderr.contains("after signal"), "{stderr}");
    assert_eq!(run_on_next_host(&cli), "");
}

/// Another client overwrites the lock after the script has succeeded. `redlock` stops the filter
/// and reports the loss.
#[test]
#[ignore = "slow"]
fn lock_loss_interrupts_background_wait_and_job_counts_as_done() {
    let cli = TestCli::start();
    let (mut running, _input, _) = start(&cli, SCRIPT, 0);
    for server in cli.servers.iter() {
        server.cmd::<()>(&["SET", "a", "another"]).unwrap();
    }
    assert_eq!(running.next_line(), "stopped");
    let (code, stderr) = running.wait();
    // Exit code 76 means that the lock was lost.
    assert_eq!(code, Some(76), "{stderr}");
    assert!(stderr.contains("counts as done"), "{stderr}");
}

/// SIGKILL gives `redlock` no chance to clean up. The filter must exit anyway, even though its
/// input is still open.
#[test]
fn log_filter_exits_if_redlock_is_killed_while_waiting() {
    let cli = TestCli::start();
    let (running, _input, filter) = start(&cli, SCRIPT, 0);
    running.signal(Signal::KILL);
    block_until("the filter has exited", || {
        matches!(state(filter), None | Some('Z' | 'X'))
    });
}

/// Killing `redlock` also kills a background process in another session. As with `su -c job &`, the
/// only link to the other session is an orphan in the command's process group.
#[test]
fn background_session_exits_if_redlock_is_killed_while_waiting() {
    let cli = TestCli::start();
    let script = r#"exec 3<&0; setsid --fork --wait sh -c "$FILTER" $$ &"#;
    let (running, _input, worker) = start(&cli, script, 0);
    running.signal(Signal::KILL);
    block_until("the worker has exited", || {
        matches!(state(worker), None | Some('Z' | 'X'))
    });
}

/// Prefixes `script` with code that sends each signal to `redlock` and waits for it to be forwarded
/// back.
fn after_signals(names: &[&str], script: &str) -> String {
    let round_trip = |name| {
        format!(
            "seen=; trap seen=1 {name}; kill -{name} $PPID; until [ $seen ]; do sleep 0.01; done; "
        )
    };
    names.iter().map(round_trip).collect::<String>() + script
}

/// Starts `script` and blocks until `redlock` is waiting for the filter. Returns the running
/// command along with the filter's stdin and PID.
fn start(cli: &TestCli, script: &str, code: i32) -> (RunningCommand, PipeWriter, Pid) {
    let (reader, input) = pipe().unwrap();
    let ttl = format!("--ttl={}s", TTL.as_secs());
    let mut command = cli.with_default_timeout(&["run", "a", "--once-per=1d", &ttl, GRACE]);
    command.args(["--", "bash", "-c", script, &code.to_string()]);
    let mut running = RunningCommand::start(command.env("FILTER", FILTER).stdin(reader));
    let filter = Pid::from_raw(running.next_line().parse().unwrap()).unwrap();
    // The filter has printed its PID, so the script has exited, but `redlock` may not have noticed
    // yet. A renewal proves that `redlock` has had a chance to run since then.
    cli.wait_for_renewal("a", TTL);
    (running, input, filter)
}

fn run_on_next_host(cli: &TestCli) -> String {
    let output = cli.run(&["run", "a", "--once-per=1d", "--", "echo", "ran"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    output.stdout
}
