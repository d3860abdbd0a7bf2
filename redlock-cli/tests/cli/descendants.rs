//! `run` with a command whose descendants start their own process groups or sessions.

use std::{
    collections::BTreeMap,
    fs,
    io::{PipeWriter, Write, pipe},
    os::unix::process::{CommandExt, ExitStatusExt},
    process::Command,
};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{LONG_TIMEOUT, RunningCommand, TestCli, wait_until};

/// Starts processes that do not belong to the job. `redlock` inherits some as children by `exec`.
const CALLER: &str = r#"
    (sh -c "$BYSTANDER" sibling &)
    sh -c "$BYSTANDER" inherited &
    timeout 100 sh -c "$BYSTANDER" inherited-group &
    exec "$@""#;

/// Starts a daemon, and a worker in each kind of process group. Ends after a line of input.
///
/// Like `su -c`, `setsid -fw` starts a child in a new session, and waits for it.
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
fn all_groups_are_stopped_when_the_command_ends() {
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
fn the_groups_that_the_helper_can_reach_end_if_redlock_is_killed() {
    let job = Job::start("10m", "500ms");
    job.running.signal(Signal::KILL);
    wait_until("only the orphaned group is left", || {
        running(&job.workers)
            .iter()
            .all(|name| *name == "orphaned-group")
            && job.workers.values().all(|id| state(*id) != Some('T'))
    });
    assert_eq!(running(&job.bystanders).len(), job.bystanders.len());
}

#[test]
fn all_groups_end_if_redlock_is_killed_after_sigterm() {
    let job = Job::start("10m", "5m");
    job.running.signal(Signal::TERM);
    wait_until("the shell has ended", || {
        state(job.shell.unwrap()) == Some('Z')
    });
    assert_eq!(running(&job.workers).len(), job.workers.len());
    job.running.signal(Signal::KILL);
    wait_until("the workers have ended", || {
        let has_ended = |id: &Pid| matches!(state(*id), None | Some('Z' | 'X'));
        job.workers.values().all(has_ended)
    });
    job.assert_only_bystanders_run();
}

#[test]
fn a_shielded_task_can_finish_after_a_forwarded_signal() {
    for shield in SHIELDS {
        let cli = TestCli::start();
        let (mut running, mut input, _) = start_shielded_task(&cli, shield);
        writeln!(input, "end").unwrap();
        assert_eq!(running.next_line(), "finished", "{shield}");
        assert_eq!(running.wait().0, Some(0), "{shield}");
    }
}

#[test]
#[ignore = "slow"]
fn a_shielded_task_is_stopped_after_a_forwarded_signal_and_a_loss() {
    for shield in SHIELDS {
        let cli = TestCli::start();
        let (mut running, _input, task) = start_shielded_task(&cli, shield);
        for server in cli.servers.iter() {
            server.cmd::<()>(&["SET", "a", "another"]).unwrap();
        }
        assert_eq!(running.wait().0, Some(76), "{shield}");
        assert!(matches!(state(task), None | Some('Z' | 'X')), "{shield}");
    }
}

#[test]
fn a_shielded_task_ends_if_redlock_is_killed_after_a_forwarded_signal() {
    for shield in SHIELDS {
        let cli = TestCli::start();
        let (running, _input, task) = start_shielded_task(&cli, shield);
        running.signal(Signal::KILL);
        wait_until("the task has ended", || {
            matches!(state(task), None | Some('Z' | 'X'))
        });
    }
}

#[test]
fn a_task_in_another_group_is_suspended_and_continued_with_the_command() {
    let cli = TestCli::start();
    let (running, _input, task) = start_shielded_task(&cli, OWN_GROUP);
    running.signal(Signal::TSTP);
    wait_until("the task is suspended", || state(task) == Some('T'));
    running.signal(Signal::CONT);
    wait_until("the task continues", || state(task) == Some('S'));
}

/// Programs that run their arguments in another session, or in another group of this session.
const SHIELDS: [&str; 2] = ["setsid", OWN_GROUP];
const OWN_GROUP: &str = "timeout 100";

/// Starts a worker and sends it signals, after which it still waits for its task. The task runs
/// behind one of the [`SHIELDS`], and finishes after a line of input. Returns that input and the
/// task's id, too.
fn start_shielded_task(cli: &TestCli, shield: &str) -> (RunningCommand, PipeWriter, Pid) {
    let worker = r#"
        for name in TERM USR1 WINCH; do trap "echo $name" $name; done
        exec 3<&0
        $0 sh -c 'echo $$; read end; echo finished' <&3 &
        while kill -0 $!; do wait $!; done
        exit 0"#;
    let (reader, input) = pipe().unwrap();
    let mut command = cli.with_default_timeout(&["run", "a", "--ttl=12s", "--wait=30s"]);
    command
        .args(["--", "sh", "-c", worker, shield])
        .stdin(reader);
    let mut running = RunningCommand::start(&mut command);
    let task = Pid::from_raw(running.next_line().parse().unwrap()).unwrap();
    // The last signal shows that the others have been sent to all their receivers.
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
fn a_daemon_survives_a_normal_end_although_its_parent_has_received_a_signal() {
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
fn the_helper_does_not_kill_a_process_that_has_reused_an_id() {
    let start = || Command::new("sleep").arg("100").process_group(0).spawn();
    let mut command = start().unwrap();
    let mut stranger = start().unwrap();
    let (reader, mut input) = pipe().unwrap();
    writeln!(input, "{}\n{}:1", command.id(), stranger.id()).unwrap();
    drop(input);
    let script = include_str!("../../src/run/watchdog.sh");
    Command::new("sh")
        .args(["-c", script])
        .stdin(reader)
        .output()
        .unwrap();
    kill_process(Pid::from_child(&stranger), Signal::TERM).unwrap();
    assert_eq!(
        command.wait().unwrap().signal(),
        Some(Signal::KILL.as_raw())
    );
    assert_eq!(
        stranger.wait().unwrap().signal(),
        Some(Signal::TERM.as_raw())
    );
}

/// `redlock run` with [`JOB`], started by [`CALLER`].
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
            .args([env!("CARGO_BIN_EXE_redlock"), "run", "a", LONG_TIMEOUT])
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

/// The names of the processes that have neither ended nor been suspended.
fn running(processes: &BTreeMap<String, Pid>) -> Vec<&str> {
    processes
        .iter()
        .filter(|(_, id)| !matches!(state(**id), None | Some('Z' | 'X' | 'T')))
        .map(|(name, _)| name.as_str())
        .collect()
}

/// The letter that `ps` shows as the state of a process, or `None` if it is gone.
pub(crate) fn state(id: Pid) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}
