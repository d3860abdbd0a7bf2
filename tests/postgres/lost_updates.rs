//! Verifies that transaction fencing prevents lost updates on a real PostgreSQL server. Eight
//! processes increment a counter while the test freezes holders and crashes the server.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, Command, Stdio},
    sync::mpsc::{Receiver, channel},
    thread,
    time::Instant,
};

use redlocks_tests::postgres::{PgBouncer, Postgres};
use rustix::process::{Pid, Signal, kill_process};

use crate::support::LONG;

#[test]
#[ignore = "slow"]
fn fencing_prevents_lost_updates() {
    let server = Postgres::start().unwrap();
    assert_eq!(lost_updates("fenced", &server.url(), server), 0);
}

#[test]
#[ignore = "slow"]
fn fencing_prevents_lost_updates_through_pgbouncer() {
    let server = Postgres::start().unwrap();
    let pooler = PgBouncer::start(&server).unwrap();
    assert_eq!(lost_updates("fenced", &pooler.url(), server), 0);
}

#[test]
#[ignore = "slow"]
fn frozen_holders_lose_updates_without_fencing() {
    let server = Postgres::start().unwrap();
    assert!(lost_updates("unfenced", &server.url(), server) >= ROUNDS);
}

const ROUNDS: u32 = 3;

fn lost_updates(mode: &str, url: &str, mut server: Postgres) -> u32 {
    let table = "CREATE TABLE counter AS SELECT 0 AS value, 0 AS increments";
    server.sql(table).unwrap();
    let mut fleet = Fleet::start(mode, url);
    for _ in 0..ROUNDS {
        // Crash the server while the holder is mid-transaction and the others are waiting.
        let holder = fleet.run_until(|_, step| step == "read").0;
        server.restart().unwrap();
        fleet.resume(holder);
        for _ in 0..10 {
            fleet.run_until(|_, step| step == "committed");
        }
        // Retry if the restart caused one of the transactions to fail.
        let start = Instant::now();
        while !overtake_frozen_holder(&mut fleet) {
            assert!(start.elapsed() < LONG, "the transactions keep failing");
        }
    }
    drop(fleet);
    let lost = server.sql("SELECT increments - value FROM counter");
    lost.unwrap().parse().unwrap()
}

/// Freezes a holder until another process has acquired the lock and read the counter, then lets the
/// stale holder run its transaction. Returns `true` if both transactions finish without an error.
fn overtake_frozen_holder(fleet: &mut Fleet) -> bool {
    let (frozen, _) = fleet.run_until(|_, step| step == "locked");
    fleet.signal(frozen, Signal::STOP);
    let (next, _) = fleet.run_until(|_, step| step == "read");
    fleet.signal(frozen, Signal::CONT);
    [frozen, next].map(|process| fleet.run_to_outcome(process) != "failed") == [true; 2]
}

/// A set of `sql_counter` processes, which are killed on drop.
struct Fleet {
    processes: Vec<Child>,
    /// Receives each step that a process prints, along with that process's index.
    steps: Receiver<(usize, String)>,
}

impl Fleet {
    fn start(mode: &str, url: &str) -> Self {
        let (sender, steps) = channel();
        let processes = Vec::new();
        let mut fleet = Self { processes, steps };
        for index in 0..8 {
            let mut command = Command::new(env!("CARGO_BIN_EXE_sql_counter"));
            command.args([mode, url]);
            command.stdin(Stdio::piped()).stdout(Stdio::piped());
            fleet.processes.push(command.spawn().unwrap());
            let output = BufReader::new(fleet.processes[index].stdout.take().unwrap());
            let sender = sender.clone();
            // The thread exits when the process does.
            thread::spawn(move || {
                for step in output.lines().map_while(Result::ok) {
                    drop(sender.send((index, step)));
                }
            });
        }
        fleet
    }

    /// Runs the processes until one prints a matching step, and returns without resuming it.
    fn run_until(&mut self, matches: impl Fn(usize, &str) -> bool) -> (usize, String) {
        let deadline = Instant::now() + LONG;
        loop {
            let remaining = deadline.checked_duration_since(Instant::now()).unwrap();
            let (process, step) = self.steps.recv_timeout(remaining).expect("no progress");
            if matches(process, &step) {
                return (process, step);
            }
            if waits_for_input(&step) {
                self.resume(process);
            }
        }
    }

    /// Resumes a process and returns the outcome of its transaction.
    fn run_to_outcome(&mut self, process: usize) -> String {
        self.resume(process);
        let is_outcome = |other, step: &str| other == process && !waits_for_input(step);
        self.run_until(is_outcome).1
    }

    fn resume(&mut self, process: usize) {
        writeln!(self.processes[process].stdin.as_mut().unwrap()).unwrap();
    }

    fn signal(&self, process: usize, signal: Signal) {
        kill_process(Pid::from_child(&self.processes[process]), signal).unwrap();
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for process in &mut self.processes {
            drop(process.kill());
            drop(process.wait());
        }
    }
}

/// Returns `true` if a process waits for input after printing `step`.
fn waits_for_input(step: &str) -> bool {
    matches!(step, "locked" | "read")
}
