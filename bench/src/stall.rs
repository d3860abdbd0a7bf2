//! Measures how quickly throughput recovers after the servers stall.

mod load;

use clap::{Args, ValueEnum, value_parser};
use redlocks_tests::server::Server;

use self::load::{ACCOUNTS, HOLD, Load, STALL_SECONDS, Timeline, Workload};
use crate::{
    Failure, Settings,
    backend::Backend,
    machine,
    report::{Report, Table},
};

/// Selects what to measure.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The backends, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',')]
    #[arg(default_values_t = Deployment::value_variants().to_vec())]
    backends: Vec<Deployment>,
    /// The workloads, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',')]
    #[arg(default_values_t = Workload::value_variants().to_vec())]
    workloads: Vec<Workload>,
    /// The number of calls per second. The default depends on the backend and the workload.
    #[arg(long, value_parser = value_parser!(u32).range(1..=100_000))]
    rate: Option<u32>,
    /// The number of clients. Defaults to 32 for `single`, and to 4 for the other workloads.
    #[arg(long, value_parser = value_parser!(u32).range(1..=1_000))]
    clients: Option<u32>,
    /// The number of concurrent calls that `limited` allows, in total across all clients.
    #[arg(long, default_value = "128", value_parser = value_parser!(u32).range(1..=100_000))]
    limit: u32,
    /// The number of runs for each backend and workload.
    #[arg(long, default_value = "3", value_parser = value_parser!(u32).range(1..))]
    rounds: u32,
    /// How long the load continues after the stall, in seconds.
    #[arg(long, default_value = "15", value_parser = value_parser!(u32).range(1..=600))]
    seconds: u32,
}

pub(crate) fn measure(options: &Options, settings: &Settings) -> Result<Report, Failure> {
    let (rounds, seconds) = if settings.quick {
        (1, 2)
    } else {
        (options.rounds, options.seconds)
    };
    let title = format!("{ACCOUNTS} accounts, held for {HOLD:?}, with a {STALL_SECONDS} s stall");
    let mut table = Table::new(&title, &COLUMNS);
    for &deployment in &options.backends {
        for &workload in &options.workloads {
            let load = Load {
                workload,
                rate: options.rate.unwrap_or(deployment.rate(workload)),
                clients: options.clients.unwrap_or(workload.default_clients()),
                limit: options.limit,
                seconds,
            };
            // Each run gets fresh servers, so that a backlog can't affect the next one.
            let runs = (0..rounds)
                .map(|_| load.run(deployment.start()?, settings.threads))
                .collect::<Result<Vec<_>, _>>()
                .map_err(|failure| format!("{}: {failure}", deployment.name()))?;
            table.row(row(deployment, load, &runs));
        }
    }
    let machine = machine::describe(&Server::start()?)?;
    let mut report = Report::new("Recovery from a stall", &machine);
    report.add(table);
    Ok(report)
}

/// Lists each run's results separately, since some runs may recover while others don't.
fn row(deployment: Deployment, load: Load, runs: &[Timeline]) -> [String; COLUMNS.len()] {
    let each_run = |cell: &dyn Fn(&Timeline) -> String| {
        let cells: Vec<_> = runs.iter().map(cell).collect();
        cells.join(", ")
    };
    [
        deployment.name().to_owned(),
        load.name(),
        load.clients.to_string(),
        load.rate.to_string(),
        each_run(&|run| run.before.to_string()),
        each_run(&|run| format!("{:.0}", run.waits_before.quantile(0.99))),
        each_run(&|run| final_rate(&run.after).to_string()),
        each_run(&|run| match recovery_time(&run.after, load.rate) {
            Some(seconds) => seconds.to_string(),
            None => format!(">{}", load.seconds),
        }),
        each_run(&|run| run.failures.to_string()),
    ]
}

/// Returns the mean number of grants per second over the last five seconds.
fn final_rate(grants: &[u32]) -> u32 {
    let last = &grants[grants.len().saturating_sub(5)..];
    last.iter().sum::<u32>() / last.len() as u32
}

/// Returns how many seconds passed before the grants reached 80% of `rate` and stayed there.
fn recovery_time(grants: &[u32], rate: u32) -> Option<usize> {
    let last_slow = grants.iter().rposition(|grants| grants * 5 < rate * 4);
    let seconds = last_slow.map_or(0, |second| second + 1);
    (seconds < grants.len()).then_some(seconds)
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Deployment {
    /// One Redis server.
    Redis,
    /// Three Redis servers.
    RedisQuorum,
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
            Self::Postgres => "PostgreSQL",
            Self::Mysql => "MySQL",
        }
    }

    fn start(self) -> Result<Backend, Failure> {
        match self {
            Self::Redis => Backend::redis(1),
            Self::RedisQuorum => Backend::redis(3),
            Self::Postgres => Backend::postgres(""),
            Self::Mysql => Backend::mysql(),
        }
    }

    /// Returns a rate that is high enough for a stall to matter on two fast cores.
    const fn rate(self, workload: Workload) -> u32 {
        match (self, workload) {
            (Self::Redis, Workload::Single) => 5_000,
            (Self::Redis, _) => 2_000,
            (Self::RedisQuorum, _) => 800,
            (Self::Postgres, _) => 850,
            (Self::Mysql, _) => 500,
        }
    }
}

const COLUMNS: [&str; 9] = [
    "Backend",
    "Workload",
    "Clients",
    "Calls/s",
    "Grants/s before",
    "p99 before (ms)",
    "Grants/s at the end",
    "Time to recover (s)",
    "Failures",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_requires_the_rate_to_stay_high() {
        assert_eq!(recovery_time(&[80, 300, 100], 100), Some(0));
        assert_eq!(recovery_time(&[300, 79, 100], 100), Some(2));
        assert_eq!(recovery_time(&[300, 100, 79], 100), None);
    }

    #[test]
    fn final_rate_covers_the_last_five_seconds() {
        assert_eq!(final_rate(&[900, 10, 20, 30, 40, 50]), 30);
        assert_eq!(final_rate(&[10, 20]), 15);
    }
}
