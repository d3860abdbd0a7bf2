//! Measures how well each backend copes when `try_acquire` is used to shed load.

use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};

use super::{
    CLIENTS,
    flood::{Flood, FloodLoad, Tally},
};
use crate::{
    Failure, Settings,
    backend::Backend,
    report::{Table, number},
    series::Series,
    worker::runtime,
};

#[derive(Debug, Args)]
pub(super) struct SheddingOptions {
    /// The backends for the shedding workload, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',')]
    #[arg(default_values_t = Deployment::value_variants().to_vec())]
    backends: Vec<Deployment>,
    /// The permit counts for the shedding workload, separated by commas.
    #[arg(long, value_delimiter = ',', default_values_t = [64, 256])]
    permits: Vec<usize>,
    /// The length of each shedding run, in seconds.
    #[arg(long, default_value = "20", value_parser = value_parser!(u32).range(1..=100))]
    seconds: u32,
}

pub(super) fn measure(options: &SheddingOptions, settings: &Settings) -> Result<Table, Failure> {
    let seconds = if settings.quick { 1 } else { options.seconds };
    let title = format!("{CLIENTS} clients calling `try_acquire` at a fixed rate for {seconds} s");
    let mut table = Table::new(&title, &COLUMNS);
    for &deployment in &options.backends {
        let name = deployment.name();
        for &permits in &options.permits {
            for load in deployment.loads(permits, seconds) {
                let tally = run(deployment, load, settings)
                    .map_err(|failure| format!("{name}, {permits} permits: {failure}"))?;
                table.row(row(name, load, &tally));
            }
        }
    }
    Ok(table)
}

/// Runs `load` on fresh servers and a fresh runtime, so that a backlog can't affect the next run.
fn run(deployment: Deployment, load: FloodLoad, settings: &Settings) -> Result<Tally, Failure> {
    let mut backend = deployment.start()?;
    let runtime = runtime(settings.threads)?;
    let flood = runtime.block_on(Flood::prepare(&backend.urls(), load))?;
    if let (Deployment::RedisRestarted, Backend::Redis(servers)) = (deployment, &mut backend) {
        servers[0].restart()?;
    }
    let tally = runtime.block_on(flood.run());
    if tally.max_holders > load.permits {
        return Err(format!("the semaphore had {} holders", tally.max_holders).into());
    }
    Ok(tally)
}

fn row(name: &str, load: FloodLoad, tally: &Tally) -> [String; COLUMNS.len()] {
    let completed = (tally.granted + tally.refusals.len()) as f64 / f64::from(load.tries());
    let millis = |latency: &Duration| latency.as_secs_f64() * 1e3;
    let refusals: Series = tally.refusals.iter().map(millis).collect();
    [
        name.to_owned(),
        load.permits.to_string(),
        load.rate.to_string(),
        load.hold
            .map_or_else(|| "whole run".to_owned(), |hold| format!("{hold:?}")),
        format!("{:.1}%", completed * 100.0),
        tally.granted.to_string(),
        tally.errors.to_string(),
        number(refusals.quantile(0.99)),
        tally.lost_permits.to_string(),
        tally.lost_locks.to_string(),
        tally.unrelated_errors.to_string(),
    ]
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Deployment {
    /// One Redis server.
    Redis,
    /// Three Redis servers.
    RedisQuorum,
    /// Three Redis servers, one of which has just restarted and lost the held permits.
    RedisRestarted,
    /// One PostgreSQL server.
    Postgres,
    /// One MySQL or MariaDB server.
    Mysql,
}

impl Deployment {
    const fn name(self) -> &'static str {
        match self {
            Self::Redis => "1 Redis server",
            Self::RedisQuorum => "3 Redis servers",
            Self::RedisRestarted => "3 Redis servers, 1 restarted",
            Self::Postgres => "PostgreSQL",
            Self::Mysql => "MySQL",
        }
    }

    fn start(self) -> Result<Backend, Failure> {
        match self {
            Self::Redis => Backend::redis(1),
            Self::RedisQuorum | Self::RedisRestarted => Backend::redis(3),
            Self::Postgres => Backend::postgres(""),
            Self::Mysql => Backend::mysql(),
        }
    }

    fn loads(self, permits: usize, seconds: u32) -> Vec<FloodLoad> {
        let load = |rate, hold| FloodLoad {
            permits,
            rate,
            seconds,
            hold,
        };
        let short_holds = load(1_000, Some(Duration::from_secs(1)));
        match self {
            Self::Redis if permits <= 64 => vec![short_holds, load(5_000, None)],
            // Long holds are the harder case, because the holders have to restore their keys while
            // the tries compete for them.
            Self::RedisRestarted => vec![short_holds, load(1_000, None)],
            _ => vec![short_holds],
        }
    }
}

const COLUMNS: [&str; 11] = [
    "Backend",
    "Permits",
    "Tries/s",
    "Hold time",
    "Granted or refused",
    "Granted",
    "Errors",
    "Refusal p99 (ms)",
    "Lost permits",
    "Lost locks",
    "Unrelated errors",
];
