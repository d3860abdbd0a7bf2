//! Benchmarks of redlocks. The README of this crate describes them.

mod awake;
mod case;
mod client;
mod clock;
mod contention;
mod faults;
mod free_lock;
mod hot_lock;
mod load;
mod machine;
mod mysql;
#[cfg(target_os = "linux")]
mod network;
mod per_key;
mod postgres;
mod report;
mod semaphore;
mod series;
mod trace;
mod uncontended;
mod worker;

use std::{error::Error, num::NonZeroUsize, path::PathBuf, process::ExitCode};

use clap::{Args, Parser, Subcommand};

use crate::{awake::Awake, client::ClientKind, uncontended::Selection};

/// Measures redlocks with its own servers, and prints Markdown.
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    benchmark: Benchmark,
    #[command(flatten)]
    settings: Settings,
}

/// The options of every benchmark.
#[derive(Clone, Debug, Args)]
struct Settings {
    /// Takes seconds instead of minutes, to check that the benchmark works. The results are not
    /// reliable.
    #[arg(long, global = true)]
    quick: bool,
    /// The threads of the tokio runtime in each process that locks. With one, it is a
    /// current-thread runtime.
    #[arg(long, global = true, default_value = "1")]
    threads: NonZeroUsize,
    /// Keeps all processors busy at the lowest priority. On a virtual machine, waking an idle one
    /// takes longer than most measured operations.
    #[arg(long, global = true)]
    awake: bool,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// Acquisition latency against load, for a service with many keys of which a few are popular.
    PerKey(per_key::Options),
    /// Acquires and releases without contention: latency, cycles per second, processor time and
    /// allocations.
    Uncontended {
        #[command(flatten)]
        selection: Selection,
        /// Another build of this program. Its redlocks clients are measured in the same rounds.
        #[arg(long, value_name = "PROGRAM")]
        baseline: Option<PathBuf>,
        /// Delays all packets, so that a round trip takes 1 ms.
        #[cfg(target_os = "linux")]
        #[arg(long)]
        network: bool,
    },
    /// The latency while one of five servers hangs or was killed.
    Faults,
    /// Compares redlocks on Redis and on PostgreSQL with an advisory lock: 4, 32 and 80 clients
    /// compete for one lock, and one client takes free locks.
    HotLock,
    /// Free locks on PostgreSQL with a fast and a slow disk, compared with a plain lease row.
    Postgres,
    /// Free locks on MySQL or MariaDB, compared with a plain lease row.
    Mysql,
    /// More tasks than permits: the rate of a semaphore, and its waits.
    Semaphore,
    /// A process that locks. Other benchmarks start it.
    #[command(hide = true)]
    Worker { kind: ClientKind, urls: Vec<String> },
    /// A process that keeps a processor busy.
    #[command(hide = true)]
    Spin,
}

/// Any error. It is only printed.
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
    if let Benchmark::Uncontended { network: true, .. } = benchmark {
        network::delay_packets()?;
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
        Benchmark::Semaphore => semaphore::measure(&settings),
        Benchmark::Worker { kind, urls } => return worker::serve(kind, &urls, settings.threads),
        Benchmark::Spin => return awake::spin(),
    };
    print!("{}", report?);
    Ok(())
}
