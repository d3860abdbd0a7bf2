//! Counts the client's instructions per uncontended cycle on Redis, using Valgrind.

use std::{env, io, num::NonZeroUsize, process::Command};

use clap::{Args, ValueEnum};
use redlocks_tests::server::Server;

use crate::{
    Failure, Settings, backend,
    client::LockClient,
    machine,
    report::{Report, Table, number},
    worker::runtime,
};

/// The work that runs under Valgrind.
#[derive(Debug, Args)]
pub(crate) struct Cycles {
    url: String,
    count: u32,
    subscriber: Subscriber,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Subscriber {
    None,
    Info,
}

pub(crate) fn measure(settings: &Settings) -> Result<Report, Failure> {
    let server = Server::start()?;
    // Wait out the new server's pause here, so that no run counts it.
    runtime(settings.threads)?.block_on(backend::connect(&[server.url()]))?;
    let cycles = if settings.quick { 200 } else { 5000 };
    let mut table = Table::new(
        "An uncontended cycle on one Redis server",
        &["`tracing` subscriber", "Instructions"],
    );
    for subscriber in ["none", "info"] {
        // Subtracting a shorter run cancels out starting up, connecting and exiting.
        let short = count(&server, WARM_UP, subscriber)?;
        let long = count(&server, WARM_UP + cycles, subscriber)?;
        let per_cycle = (long - short) / f64::from(cycles);
        table.row([subscriber.to_owned(), number(per_cycle)]);
    }
    let mut report = Report::new("Instructions", &machine::describe(&server)?);
    report.add(table);
    Ok(report)
}

impl Cycles {
    pub(crate) fn run(self) -> Result<(), Failure> {
        if let Subscriber::Info = self.subscriber {
            tracing_subscriber::fmt().with_writer(io::sink).try_init()?;
        }
        let runtime = runtime(NonZeroUsize::MIN)?;
        runtime.block_on(runtime.spawn(async move {
            let redlock = redlocks::open([&self.url])?;
            for _ in 0..self.count {
                if !redlock.cycle("account:1234567").await? {
                    return Err("a release was not confirmed".into());
                }
            }
            Ok(())
        }))?
    }
}

/// Returns how many instructions a process takes to run `cycles` cycles.
fn count(server: &Server, cycles: u32, subscriber: &str) -> Result<f64, Failure> {
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--callgrind-out-file=/dev/null"])
        .arg(env::current_exe()?)
        .args(["cycles", &server.url(), &cycles.to_string(), subscriber])
        .output()
        .map_err(|error| format!("cannot run `valgrind`: {error}"))?;
    let log = String::from_utf8_lossy(&output.stderr);
    match log.lines().find_map(|line| line.split_once("Collected : ")) {
        Some((_, count)) if output.status.success() => Ok(count.parse()?),
        _ => Err(format!("the run under Valgrind failed: {log}").into()),
    }
}

const WARM_UP: u32 = 200;
