//! Verifies that the book's scheduler example finishes its job once despite a rolling deploy, using
//! real processes and a real server for each backend.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant, UNIX_EPOCH},
};

use redlocks_tests::{backend::BackendKind, on_each_backend, timeouts::block_until};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::{LONG, MS};

#[test]
fn book_matches_tested_example() {
    let example = include_str!("../bin/scheduler/example.rs");
    assert!(include_str!("../../docs/jobs.md").contains(example));
}

on_each_backend!(#[ignore = "slow"] sync job_killed_by_rolling_deploy_finishes_once);
fn job_killed_by_rolling_deploy_finishes_once(kind: BackendKind) {
    let backend = kind.start();
    let url = &backend.url();
    let day = day_that_outlasts_test();

    // The old replicas' job never finishes, because their stdin stays open.
    let mut old = [(); 3].map(|()| Replica::start(url, Stdio::piped()));
    block_until("an old replica starts the job", || {
        count(&old, &format!("started report {day}")) > 0
    });
    // Kill the running job first, so that the old replicas could still take over.
    old.sort_by_key(|replica| replica.count("started") == 0);
    let new = old.each_mut().map(|replica| {
        let replacement = Replica::start(url, Stdio::null());
        replica.stop();
        replacement
    });

    // The killed replica's lock has to expire, which takes as long as `block_until` waits.
    let deadline = Instant::now() + JOB_TTL + 2 * LONG;
    while count(&new, "sent report") < new.len() {
        assert!(Instant::now() < deadline, "the job was lost: {new:#?}");
        thread::sleep(100 * MS);
    }
    let next_deploy = [Replica::start(url, Stdio::null())];
    block_until("the next deploy skips the job", || {
        count(&next_deploy, "another host sent") == 1
    });
    let finished = format!("finished report {day}");
    let runs = [&old[..], &new, &next_deploy].map(|replicas| count(replicas, &finished));
    assert_eq!(runs, [0, 1, 0], "{old:#?} {new:#?}");
}

/// Returns the example's tick, first waiting for midnight if the tick could change during the test.
fn day_that_outlasts_test() -> u64 {
    const DAY: u64 = 24 * 3600;
    loop {
        let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
        if DAY - now % DAY > 5 * LONG.as_secs() {
            return now / DAY;
        }
        thread::sleep(100 * MS);
    }
}

fn count(replicas: &[Replica], text: &str) -> usize {
    replicas.iter().map(|replica| replica.count(text)).sum()
}

/// A process running the example, killed on drop.
#[derive(Debug)]
struct Replica {
    process: Child,
    output: Arc<Mutex<Vec<String>>>,
}

impl Replica {
    fn start(url: &str, stdin: Stdio) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_scheduler"));
        command.env("REDLOCK_NODES", url).stdin(stdin);
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let stdout = BufReader::new(process.stdout.take().unwrap());
        let output = Arc::<Mutex<Vec<_>>>::default();
        let lines = Arc::clone(&output);
        thread::spawn(move || {
            for line in stdout.lines() {
                lines.lock().unwrap().push(line.unwrap());
            }
        });
        Self { process, output }
    }

    /// Counts the lines of output that contain `text`.
    fn count(&self, text: &str) -> usize {
        let lines = self.output.lock().unwrap();
        lines.iter().filter(|line| line.contains(text)).count()
    }

    /// Sends SIGTERM, followed by SIGKILL if the process is still running after a grace period.
    fn stop(&mut self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
        // No outcome depends on this duration, since the job outlasts any grace period.
        thread::sleep(Duration::from_secs(1));
        self.process.kill().unwrap();
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The default TTL for a daily job's lock.
const JOB_TTL: Duration = Duration::from_secs(60);
