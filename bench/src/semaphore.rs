//! Measures a contended semaphore shared by several clients in one process.

mod flood;
mod shedding;
mod waiting;

use clap::{Args, ValueEnum};
use redlocks_tests::server::Server;

use crate::{Failure, Settings, machine, report::Report};

/// Selects what to measure.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The workloads to run, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "waiting,shedding")]
    workloads: Vec<Workload>,
    #[command(flatten)]
    shedding: shedding::SheddingOptions,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Workload {
    /// Tasks call `acquire` in a loop.
    Waiting,
    /// Calls to `try_acquire` arrive at a fixed rate.
    Shedding,
}

pub(crate) fn measure(options: &Options, settings: &Settings) -> Result<Report, Failure> {
    let machine = machine::describe(&Server::start()?)?;
    let mut report = Report::new("Contended semaphore", &machine);
    for workload in &options.workloads {
        report.add(match workload {
            Workload::Waiting => waiting::measure(settings)?,
            Workload::Shedding => shedding::measure(&options.shedding, settings)?,
        });
    }
    Ok(report)
}

const CLIENTS: usize = 4;
