//! The redlocks benchmark suite. See this crate's README for a description of each benchmark.

mod awake;
mod backend;
mod case;
mod client;
mod clock;
mod contention;
#[cfg(target_os = "linux")]
mod costs;
mod faults;
#[cfg(target_os = "linux")]
mod features;
mod hot_lock;
mod instructions;
mod load;
mod machine;
mod mysql;
#[cfg(target_os = "linux")]
mod network;
mod per_key;
mod postgres;
#[cfg(target_os = "linux")]
mod relay;
mod report;
mod schedules;
mod semaphore;
mod series;
mod stall;
mod trace;
mod uncontended;
mod uncontended_table;
mod worker;

use std::{error::Error, num::NonZeroUsize, path::PathBuf, process::ExitCode};

use clap::{Args, Parser, Subcommand};

use crate::{awake::Awake, client::ClientKind, uncontended::Selection};

/// Benchmarks redlocks against temporary servers and prints a Markdown report.
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    benchmark: Benchmark,
    #[command(flatten)]
    settings: Settings,
}

/// Options shared by all benchmarks.
#[derive(Clone, Debug, Args)]
struct Settings {
    /// Runs a smoke test that takes seconds instead of minutes. The results aren't reliable.
    #[arg(long, global = true)]
    quick: bool,
    /// The number of Tokio threads per client process. A value of 1 selects the current-thread
    /// runtime.
    #[arg(long, global = true, default_value = "1")]
    threads: NonZeroUsize,
    /// Keeps every CPU busy with lowest-priority processes. On a virtual machine, waking an idle
    /// CPU takes longer than most of the operations being measured.
    #[arg(long, global = true)]
    awake: bool,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// Measures acquisition latency against load, for a service with many keys and a few hot ones.
    PerKey(per_key::Options),
    /// Measures the latency, throughput and CPU time of uncontended lock/unlock cycles.
    Uncontended {
        #[command(flatten)]
        selection: Selection,
        /// Another build of this benchmark, whose redlocks clients are measured in the same rounds.
        #[arg(long, value_name = "PROGRAM")]
        baseline: Option<PathBuf>,
        /// Delays every packet to simulate a network with a 1 ms round trip.
        #[cfg(target_os = "linux")]
        #[arg(long)]
        network: bool,
    },
    /// Measures latency while one of five servers is unresponsive or down.
    Faults,
    /// Compares redlocks on Redis and PostgreSQL with an advisory lock, both uncontended and with
    /// 4, 32 and 80 clients contending for one lock.
    HotLock,
    /// Compares uncontended locks on PostgreSQL with a hand-written lease row, on both a fast and a
    /// slow disk.
    Postgres,
    /// Compares uncontended locks on MySQL or MariaDB with a hand-written lease row.
    Mysql,
    /// Measures the delays when many schedules of one process are due in the same second.
    Schedules,
    /// Measures an oversubscribed semaphore, both with callers that wait and with callers that use
    /// `try_acquire` to shed load.
    Semaphore(semaphore::Options),
    /// Measures how quickly throughput recovers after the servers have been suspended for 2 s.
    Stall(stall::Options),
    /// Times each feature on each backend and through each interface, over a simulated network with
    /// a 2 ms round trip.
    #[cfg(target_os = "linux")]
    Features(features::Options),
    /// Counts the round trips, connections and server CPU time of expensive cases on MySQL and
    /// PostgreSQL.
    #[cfg(target_os = "linux")]
    Costs,
    /// Counts the instructions of an uncontended cycle on Redis. Requires Valgrind.
    Instructions,
    /// Runs lock/unlock cycles for `instructions`.
    #[command(hide = true)]
    Cycles(instructions::Cycles),
    /// Runs a lock client on behalf of a parent benchmark process.
    #[command(hide = true)]
    Worker { kind: ClientKind, urls: Vec<String> },
    /// Keeps one CPU busy for `--awake`.
    #[command(hide = true)]
    Spin,
}

/// A type-erased error, which is enough because errors are only ever printed.
type Failure = Box<dyn Error + Send + Sync>;

fn main() -> ExitCode {
    match run(Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("the benchmark failed: {failure}");
            ExitCode::FAILURE
        }
    }
}

fn run(
    Cli {
        benchmark,
        settings,
    }: Cli,
) -> Result<(), Failure> {
    #[cfg(target_os = "linux")]
    match benchmark {
        Benchmark::Uncontended { network: true, .. } => {
            network::delay_packets(network::ROUND_TRIP)?
        }
        Benchmark::Features(_) => network::delay_packets(features::ROUND_TRIP)?,
        _ => {}
    }
    let _awake = settings.awake.then(Awake::start).transpose()?;
    let report = match benchmark {
        Benchmark::PerKey(options) => per_key::measure(&options, &settings),
        Benchmark::Uncontended {
            selection,
            baseline,
            ..
        } => uncontended::measure(&selection, baseline, &settings),
        Benchmark::Faults => faults::measure(&settings),
        Benchmark::HotLock => hot_lock::measure(&settings),
        Benchmark::Postgres => postgres::measure(&settings),
        Benchmark::Mysql => mysql::measure(&settings),
        Benchmark::Schedules => schedules::measure(&settings),
        Benchmark::Semaphore(options) => semaphore::measure(&options, &settings),
        Benchmark::Stall(options) => stall::measure(&options, &settings),
        #[cfg(target_os = "linux")]
        Benchmark::Features(options) => features::measure(&options, &settings),
        #[cfg(target_os = "linux")]
        Benchmark::Costs => costs::measure(&settings),
        Benchmark::Instructions => instructions::measure(&settings),
        Benchmark::Cycles(cycles) => return cycles.run(),
        Benchmark::Worker { kind, urls } => return worker::serve(kind, &urls, settings.threads),
        Benchmark::Spin => return awake::spin(),
    };
    print!("{}", report?);
    Ok(())
}
