//! Verifies that a schedule finishes a tick once despite rolling deploys, using real processes and
//! a real server for each backend.

use std::{
    io::{BufRead, BufReader},
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use redlock_core::Skip;
use redlocks_tests::{backend::BackendKind, on_each_backend, timeouts::block_until};
use rustix::process::{Pid, Signal, kill_process_group};

use crate::support::{HOUR, daily_expression_just_due, redlock};

on_each_backend!(#[ignore = "slow"] sync job_killed_by_rolling_deploy_finishes_once);
fn job_killed_by_rolling_deploy_finishes_once(kind: BackendKind) {
    assert_tick_finishes_once(kind, &[&[Host::Async; 3], &[Host::Async; 3]]);
}

// The test above already runs a schedule on Kubernetes, where each takeover is slow.
on_each_backend!(#[ignore = "slow"] sync async_blocking_and_cli_hosts_share_a_schedule, except: kubernetes);
fn async_blocking_and_cli_hosts_share_a_schedule(kind: BackendKind) {
    let all = [Host::Async, Host::Blocking, Host::Cli];
    assert_tick_finishes_once(kind, &[&all[..1], &all[1..2], &all[2..], &all]);
}

/// Deploys each release while the previous one runs the job. Only the last release's job finishes.
fn assert_tick_finishes_once(kind: BackendKind, releases: &[&[Host]]) {
    let backend = kind.start();
    let url = &backend.url();
    let expression = &adopt_schedule_that_is_due(url);
    let (last, earlier) = releases.split_last().unwrap();

    let mut replicas = Vec::new();
    let mut old = 0..0;
    for (index, release) in releases.iter().enumerate() {
        // The earlier releases' job never finishes, because their stdin stays open.
        let stdin = || match index < earlier.len() {
            true => Stdio::piped(),
            false => Stdio::null(),
        };
        let start = |host: &Host| Replica::start(*host, url, expression, stdin());
        replicas.extend(release.iter().map(start));
        // Stop the running job last, so that it's a new replica that takes over.
        replicas[old.clone()].sort_by_key(|replica| replica.count("started"));
        replicas[old.clone()].iter().for_each(Replica::stop);
        old = old.end..replicas.len();
        block_until("a new replica starts the job", || {
            count(&replicas[old.clone()], "started") > 0
        });
    }

    block_until("the tick is done", || {
        try_schedule(url, expression) == Skip::Done
    });
    for (host, replica) in last.iter().zip(&mut replicas[old]) {
        if *host != Host::Cli {
            replica.assert_exits_on_sigterm();
        }
    }
    assert_eq!(count(&replicas, "finished"), 1, "{replicas:#?}");
    let mut starts: Vec<_> = replicas.iter().flat_map(|it| it.lines("started")).collect();
    starts.dedup();
    assert_eq!(
        starts.len(),
        1,
        "the hosts disagree on the tick: {starts:?}"
    );
}

/// Adopts a daily schedule whose tick has just become due, and returns its expression.
fn adopt_schedule_that_is_due(url: &str) -> String {
    let expression = daily_expression_just_due();
    assert_eq!(try_schedule(url, &expression), Skip::TooLate);
    expression
}

/// Looks at the schedule as a host that adopted it an hour ago, but that is too late for its tick.
#[tokio::main(flavor = "current_thread")]
async fn try_schedule(url: &str, expression: &str) -> Skip {
    let schedule = redlock(url).schedule("job", expression);
    let schedule = schedule.start_within(Duration::from_secs(1));
    let mut scheduler = schedule.scheduler(HOUR).unwrap();
    scheduler.due_run().await.unwrap().unwrap_err().reason
}

fn count(replicas: &[Replica], text: &str) -> usize {
    replicas.iter().map(|replica| replica.count(text)).sum()
}

#[derive(Clone, Copy, PartialEq)]
enum Host {
    Async,
    Blocking,
    /// Calls `redlock run --schedule` every second, as cron would every minute.
    Cli,
}

impl Host {
    fn command(self, expression: &str) -> Command {
        let scheduler = Path::new(env!("CARGO_BIN_EXE_scheduler"));
        let mut command = Command::new(scheduler);
        match self {
            Self::Async => command.arg("async"),
            Self::Blocking => command.arg("blocking"),
            Self::Cli => {
                let cli = scheduler.with_file_name("redlock");
                assert!(
                    cli.exists(),
                    "the CLI is not built: cargo build --workspace"
                );
                command = Command::new("sh");
                command.args(["-c", CRON]).arg(cli)
            }
        };
        command.arg(expression);
        command
    }
}

/// A host's process group, killed on drop.
#[derive(Debug)]
struct Replica {
    process: Child,
    is_reaped: bool,
    output: Arc<Mutex<Vec<String>>>,
}

impl Replica {
    fn start(host: Host, url: &str, expression: &str, stdin: Stdio) -> Self {
        let mut command = host.command(expression);
        command.env("REDLOCK_NODES", url).process_group(0);
        let mut process = command.stdin(stdin).stdout(Stdio::piped()).spawn().unwrap();
        let stdout = BufReader::new(process.stdout.take().unwrap());
        let output = Arc::<Mutex<Vec<_>>>::default();
        let lines = Arc::clone(&output);
        thread::spawn(move || {
            for line in stdout.lines() {
                lines.lock().unwrap().push(line.unwrap());
            }
        });
        Self {
            process,
            is_reaped: false,
            output,
        }
    }

    /// Returns the lines of output that start with `text`.
    fn lines(&self, text: &str) -> Vec<String> {
        let mut lines = self.output.lock().unwrap().clone();
        lines.retain(|line| line.starts_with(text));
        lines
    }

    fn count(&self, text: &str) -> usize {
        self.lines(text).len()
    }

    /// Sends SIGTERM, followed by SIGKILL after a grace period.
    fn stop(&self) {
        self.signal(Signal::TERM);
        // No outcome depends on this duration, since the job outlasts any grace period.
        thread::sleep(Duration::from_secs(1));
        self.signal(Signal::KILL);
    }

    fn assert_exits_on_sigterm(&mut self) {
        block_until("the host handles signals", || self.count("ready") == 1);
        self.signal(Signal::TERM);
        block_until("the host exits", || {
            self.process.try_wait().unwrap().is_some()
        });
        self.is_reaped = true;
        assert!(self.process.wait().unwrap().success(), "{self:#?}");
    }

    /// Signals the group, unless its leader has been reaped and the ID may belong to another.
    fn signal(&self, signal: Signal) {
        if !self.is_reaped {
            let _ = kill_process_group(Pid::from_child(&self.process), signal);
        }
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        let _ = self.process.wait();
    }
}

/// Takes the CLI's path and the expression as its arguments.
const CRON: &str = r#"
    job='echo "started $REDLOCK_TICK"; cat; echo "finished $REDLOCK_TICK"'
    while :; do
        "$0" run job --schedule "$1" --time-zone UTC --start-within 400s --ttl 20s -- sh -c "$job"
        sleep 1
    done
"#;
