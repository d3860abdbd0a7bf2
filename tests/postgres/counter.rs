//! Eight processes increment a counter, while holders are frozen and the server is killed.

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
fn with_the_statement_no_update_is_lost() {
    let server = Postgres::start().unwrap();
    assert_eq!(lost_updates("fenced", &server.url(), server), 0);
}

#[test]
#[ignore = "slow"]
fn no_update_is_lost_through_pgbouncer() {
    let server = Postgres::start().unwrap();
    let pooler = PgBouncer::start(&server).unwrap();
    assert_eq!(lost_updates("fenced", &pooler.url(), server), 0);
}

#[test]
#[ignore = "slow"]
fn without_the_statement_each_frozen_holder_loses_an_update() {
    let server = Postgres::start().unwrap();
    assert!(lost_updates("unfenced", &server.url(), server) >= ROUNDS);
}

const ROUNDS: u32 = 3;

fn lost_updates(mode: &str, url: &str, mut server: Postgres) -> u32 {
    let table = "CREATE TABLE counter AS SELECT 0 AS value, 0 AS increments";
    server.sql(table).unwrap();
    let mut fleet = Fleet::start(mode, url);
    for _ in 0..ROUNDS {
        // A holder is in its transaction, and the others wait for the lock.
        let holder = fleet.run_until(|_, step| step == "read").0;
        server.restart().unwrap();
        fleet.resume(holder);
        for _ in 0..10 {
            fleet.run_until(|_, step| step == "committed");
        }
        // A round does not count if a transaction has failed because of the restart.
        let start = Instant::now();
        while !overtake_a_frozen_holder(&mut fleet) {
            assert!(start.elapsed() < LONG, "the transactions keep failing");
        }
    }
    drop(fleet);
    let lost = server.sql("SELECT increments - value FROM counter");
    lost.unwrap().parse().unwrap()
}

/// Freezes a holder until another process has the lock and has read the counter. Then the former
/// holder runs its transaction. Returns whether both transactions have ended without an error.
fn overtake_a_frozen_holder(fleet: &mut Fleet) -> bool {
    let (frozen, _) = fleet.run_until(|_, step| step == "locked");
    fleet.signal(frozen, Signal::STOP);
    let (next, _) = fleet.run_until(|_, step| step == "read");
    fleet.signal(frozen, Signal::CONT);
    [frozen, next].map(|process| fleet.run_to_outcome(process) != "failed") == [true; 2]
}

/// Processes of the program `sql_counter`. They are killed when this is dropped.
struct Fleet {
    processes: Vec<Child>,
    /// The number of a process, and a step that it has printed.
    steps: Receiver<(usize, String)>,
}

impl Fleet {
    fn start(mode: &str, url: &str) -> Self {
        let (sender, steps) = channel();
        let processes = Vec::new();
        let mut fleet = Self { processes, steps };
        for number in 0..8 {
            let mut program = Command::new(env!("CARGO_BIN_EXE_sql_counter"));
            program.args([mode, url]);
            program.stdin(Stdio::piped()).stdout(Stdio::piped());
            fleet.processes.push(program.spawn().unwrap());
            let output = BufReader::new(fleet.processes[number].stdout.take().unwrap());
            let sender = sender.clone();
            // This thread ends when the program exits.
            thread::spawn(move || {
                for step in output.lines().map_while(Result::ok) {
                    drop(sender.send((number, step)));
                }
            });
        }
        fleet
    }

    /// Lets the processes work until one prints a matching step. That process is not resumed.
    fn run_until(&mut self, matches: impl Fn(usize, &str) -> bool) -> (usize, String) {
        let deadline = Instant::now() + LONG;
        loop {
            let left = deadline.checked_duration_since(Instant::now()).unwrap();
            let (process, step) = self.steps.recv_timeout(left).expect("no progress");
            if matches(process, &step) {
                return (process, step);
            }
            if is_pause(&step) {
                self.resume(process);
            }
        }
    }

    /// Resumes a process, and returns the outcome of its transaction.
    fn run_to_outcome(&mut self, process: usize) -> String {
        self.resume(process);
        let is_outcome = |other, step: &str| other == process && !is_pause(step);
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

/// Whether a process waits for input after this step.
fn is_pause(step: &str) -> bool {
    matches!(step, "locked" | "read")
}
