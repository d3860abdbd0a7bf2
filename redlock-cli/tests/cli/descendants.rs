//! Tests how `run` supervises descendants that start their own process groups or sessions, using
//! real Redis servers.

use std::{
    collections::BTreeMap,
    fs,
    io::{PipeWriter, Write, pipe},
    os::unix::process::{CommandExt, ExitStatusExt},
    process::Command,
};

use redlocks_tests::timeouts::block_until;
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{NODE_TIMEOUT_ARG, RunningCommand, TestCli};

/// Starts processes that aren't part of the job. Some become `redlock`'s children through `exec`.
const CALLER: &str = r#"
    (sh -c "$BYSTANDER" sibling &)
    sh -c "$BYSTANDER" inherited &
    timeout 100 sh -c "$BYSTANDER" inherited-group &
    exec "$@""#;

/// Starts a daemon, plus a worker in each kind of process group, and exits after reading a line.
///
/// Like `su -c`, `setsid -fw` starts a child in a new session and waits for it.
const JOB: &str = r#"
    trap 'echo supervised $$' WINCH
    (setsid sh -c "$BYSTANDER" daemon &)
    setsid -fw sh -c "$WORKER" session &
    setsid -fw setsid -fw sh -c "$WORKER" nested-session &
    setsid -fw sh -c '(sh -c "$WORKER" orphan-in-session &); sleep 100' &
    timeout 100 sh -c "$WORKER" timeout &
    timeout 100 sh -c 'timeout 100 sh -c "$WORKER" nested; :' &
    timeout 100 sh -c '(sh -c "$WORKER" orphan-in-group &); sleep 100' &
    (timeout 100 sh -c "$WORKER" orphaned-group &)
    bash -c 'set -m; true | sh -c "$WORKER" job-control & wait' &
    exec 3<&0
    head -n 1 <&3 >/dev/null &
    until wait $!; do :; done"#;

const BYSTANDER: &str = "echo bystander $0 $$; exec sleep 100";
const WORKER: &str = "trap '' HUP TERM; echo worker $0 $$; exec sleep 100";

#[test]
fn all_groups_are_stopped_when_the_command_exits() {
    let mut job = Job::start("10m", "500ms");
    writeln!(job.input, "end").unwrap();
    assert_eq!(job.running.wait().0, Some(0));
    job.assert_only_bystanders_run();
    job.cli.assert_holder("a", None);
}

#[test]
fn all_groups_are_stopped_after_sigterm() {
    let mut job = Job::start("10m", "500ms");
    job.running.signal(Signal::TERM);
    assert_eq!(job.running.wait().0, Some(143));
    job.assert_only_bystanders_run();
    job.cli.assert_holder("a", None);
}

#[test]
#[ignore = "slow"]
fn all_groups_are_stopped_when_the_lock_is_lost() {
    let mut job = Job::start("12s", "500ms");
    for server in job.cli.servers.iter() {
        server.cmd::<()>(&["SET", "a", "another"]).unwrap();
    }
    assert_eq!(job.running.wait().0, Some(76));
    job.assert_only_bystanders_run();
}

#[test]
fn watchdog_kills_reachable_groups_if_redlock_is_killed() {
    let job = Job::start("10m", "500ms");
    job.running.signal(Signal::KILL);
    block_until("only the orphaned group is left", || {
        running(&job.workers)
            .iter()
            .all(|name| *name == "orphaned-group")
            && job.workers.values().all(|id| state(*id) != Some('T'))
    });
    assert_eq!(running(&job.bystanders).len(), job.bystanders.len());
}

#[test]
fn all_groups_exit_if_redlock_is_killed_after_sigterm() {
    let job = Job::start("10m", "5m");
    job.running.signal(Signal::TERM);
    block_until("the shell has exited", || {
        state(job.shell.unwrap()) == Some('Z')
    });
    assert_eq!(running(&job.workers).len(), job.workers.len());
    job.running.signal(Signal::KILL);
    block_until("the workers have exited", || {
        let has_exited = |id: &Pid| matches!(state(*id), None | Some('Z' | 'X'));
        job.workers.values().all(has_exited)
    });
    job.assert_only_bystanders_run();
}

#[test]
fn detached_task_can_finish_after_forwarded_signal() {
    for wrapper in WRAPPERS {
        let cli = TestCli::start();
        let (mut running, mut input, _) = start_detached_task(&cli, wrapper);
        writeln!(input, "end").unwrap();
        assert_eq!(running.next_line(), "finished", "{wrapper}");
        assert_eq!(running.wait().0, Some(0), "{wrapper}");
    }
}

#[test]
#[ignore = "slow"]
fn detached_task_is_stopped_on_lock_loss_after_forwarded_signal() {
    for wrapper in WRAPPERS {
        let cli = TestCli::start();
        let (mut running, _input, task) = start_detached_task(&cli, wrapper);
        for server in cli.servers.iter() {
            server.cmd::<()>(&["SET", "a", "another"]).unwrap();
        }
        assert_eq!(running.wait().0, Some(76), "{wrapper}");
        assert!(matches!(state(task), None | Some('Z' | 'X')), "{wrapper}");
    }
}

#[test]
fn detached_task_exits_if_redlock_is_killed_after_forwarded_signal() {
    for wrapper in WRAPPERS {
        let cli = TestCli::start();
        let (running, _input, task) = start_detached_task(&cli, wrapper);
        running.signal(Signal::KILL);
        block_until("the task has exited", || {
            matches!(state(task), None | Some('Z' | 'X'))
        });
    }
}

#[test]
fn task_in_another_group_is_suspended_and_resumed_with_command() {
    let cli = TestCli::start();
    let (running, _input, task) = start_detached_task(&cli, OWN_GROUP);
    running.signal(Signal::TSTP);
    block_until("the task is suspended", || state(task) == Some('T'));
    running.signal(Signal::CONT);
    block_until("the task resumes", || state(task) == Some('S'));
}

/// Wrappers that detach a command into a new session, or a new process group in this session.
const WRAPPERS: [&str; 2] = ["setsid", OWN_GROUP];
const OWN_GROUP: &str = "timeout 100";

/// Starts a worker that traps signals while it waits for a task, then sends it several signals.
///
/// The task runs under one of the [`WRAPPERS`] and exits after reading a line. Returns the running
/// command along with the task's stdin and PID.
fn start_detached_task(cli: &TestCli, wrapper: &str) -> (RunningCommand, PipeWriter, Pid) {
    let worker = r#"
        for name in TERM USR1 WINCH; do trap "echo $name" $name; done
        exec 3<&0
        $0 sh -c 'echo $$; read end; echo finished' <&3 &
        while kill -0 $!; do wait $!; done
        exit 0"#;
    let (reader, input) = pipe().unwrap();
    let mut command = cli.with_default_timeout(&["run", "a", "--ttl=12s", "--wait=30s"]);
    command
        .args(["--", "sh", "-c", worker, wrapper])
        .stdin(reader);
    let mut running = RunningCommand::start(&mut command);
    let task = Pid::from_raw(running.next_line().parse().unwrap()).unwrap();
    // Once the last signal arrives, the earlier ones must have been sent to every recipient.
    for (signal, name) in [
        (Signal::TERM, "TERM"),
        (Signal::USR1, "USR1"),
        (Signal::WINCH, "WINCH"),
    ] {
        running.signal(signal);
        assert_eq!(running.next_line(), name);
    }
    (running, input, task)
}

#[test]
fn daemon_survives_normal_exit_of_signaled_parent() {
    let cli = TestCli::start();
    let script = "trap 'exit 0' USR1; setsid sh -c 'echo $$; exec sleep 100' 2>/dev/null & wait";
    let mut run = RunningCommand::start(&mut cli.command(&["run", "a", "--", "sh", "-c", script]));
    let daemon = Pid::from_raw(run.next_line().parse().unwrap()).unwrap();
    run.signal(Signal::USR1);
    assert_eq!(run.wait(), (Some(0), String::new()));
    assert!(!matches!(state(daemon), None | Some('Z' | 'X')));
    kill_process(daemon, Signal::KILL).unwrap();
}

#[test]
fn watchdog_does_not_kill_process_with_reused_pid() {
    let start = || Command::new("sleep").arg("100").process_group(0).spawn();
    let mut command = start().unwrap();
    let mut unrelated = start().unwrap();
    let (reader, mut input) = pipe().unwrap();
    writeln!(input, "{}\n{}:1", command.id(), unrelated.id()).unwrap();
    drop(input);
    let script = include_str!("../../src/run/watchdog.sh");
    Command::new("sh")
        .args(["-c", script])
        .stdin(reader)
        .output()
        .unwrap();
    kill_process(Pid::from_child(&unrelated), Signal::TERM).unwrap();
    assert_eq!(
        command.wait().unwrap().signal(),
        Some(Signal::KILL.as_raw())
    );
    assert_eq!(
        unrelated.wait().unwrap().signal(),
        Some(Signal::TERM.as_raw())
    );
}

/// A `redlock run` process that was started by [`CALLER`] and is running [`JOB`].
struct Job {
    running: RunningCommand,
    input: PipeWriter,
    shell: Option<Pid>,
    workers: BTreeMap<String, Pid>,
    bystanders: BTreeMap<String, Pid>,
    cli: TestCli,
}

impl Job {
    fn start(ttl: &str, grace: &str) -> Self {
        let cli = TestCli::start();
        let (reader, input) = pipe().unwrap();
        let mut command = Command::new("setsid");
        command
            // Without the redirection, `RunningCommand::wait` would wait for the bystanders.
            .args(["env", "--default-signal", "sh", "-c"])
            .args([&format!("exec 2>/dev/null {CALLER}"), "caller"])
            .args([env!("CARGO_BIN_EXE_redlock"), "run", "a", NODE_TIMEOUT_ARG])
            .args(["--ttl", ttl, "--grace", grace, "--", "sh", "-c", JOB])
            .envs([("WORKER", WORKER), ("BYSTANDER", BYSTANDER)])
            .env("REDLOCK_NODES", cli.servers.urls().join(" "))
            .stdin(reader);
        let mut job = Self {
            running: RunningCommand::start(&mut command),
            input,
            shell: None,
            workers: BTreeMap::new(),
            bystanders: BTreeMap::new(),
            cli,
        };
        while job.workers.len() < 8 || job.bystanders.len() < 4 {
            let line = job.running.next_line();
            let words: Vec<_> = line.split(' ').collect();
            let processes = match words[0] {
                "worker" => &mut job.workers,
                _ => &mut job.bystanders,
            };
            let id = Pid::from_raw(words[2].parse().unwrap()).unwrap();
            processes.insert(words[1].to_owned(), id);
        }
        // `redlock` forwards signals only after it has finished starting the command.
        job.running.signal(Signal::WINCH);
        let line = job.running.next_line();
        job.shell = Pid::from_raw(line.strip_prefix("supervised ").unwrap().parse().unwrap());
        job
    }

    #[track_caller]
    fn assert_only_bystanders_run(&self) {
        assert_eq!(running(&self.workers), [""; 0]);
        assert_eq!(
            running(&self.bystanders),
            ["daemon", "inherited", "inherited-group", "sibling"]
        );
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        for processes in [&self.workers, &self.bystanders] {
            for name in running(processes) {
                let _ = kill_process(processes[name], Signal::KILL);
            }
        }
    }
}

/// Returns the names of the processes that are alive and not suspended.
fn running(processes: &BTreeMap<String, Pid>) -> Vec<&str> {
    processes
        .iter()
        .filter(|(_, id)| !matches!(state(**id), None | Some('Z' | 'X' | 'T')))
        .map(|(name, _)| name.as_str())
        .collect()
}

/// Returns the process's state code as shown by `ps`, or `None` if it no longer exists.
pub(crate) fn state(id: Pid) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}
