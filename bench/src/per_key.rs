//! Models a service that takes one lock per account, where a few accounts are much more popular
//! than the rest.

mod contender;

use std::{collections::BTreeMap, time::Duration};

use clap::{Args, ValueEnum, value_parser};
use redlocks_tests::server::Servers;

use self::contender::Contender;
use crate::{
    Failure, Settings,
    backend::Backend,
    case::run_rounds,
    clock::Instant,
    machine,
    report::{Report, Table, number},
    series::Series,
    trace::{HOLD, KEYS, Outcome, PROCESSES, SKEW, Trace, check_mutual_exclusion},
    worker::{Request, Worker},
};

/// Selects what to measure, and for how long.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The clients to measure, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',')]
    #[arg(default_values_t = Contender::value_variants().to_vec())]
    clients: Vec<Contender>,
    /// The load levels, in requests per second across all processes.
    #[arg(long, value_delimiter = ',', default_value = "100,200,300")]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    rates: Vec<u32>,
    /// The number of traces to replay at each load level.
    #[arg(long, default_value = "3", value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    /// The length of each trace, in seconds.
    #[arg(long, default_value = "6", value_parser = value_parser!(u64).range(1..=100))]
    seconds: u64,
}

pub(crate) fn measure(options: &Options, settings: &Settings) -> Result<Report, Failure> {
    let (rounds, length) = if settings.quick {
        (1, Duration::from_millis(300))
    } else {
        (options.rounds, Duration::from_secs(options.seconds))
    };
    let machine = machine::describe(&Servers::start(1)?[0])?;
    let mut cases = options
        .clients
        .iter()
        .map(|&contender| PerKeyCase::start(contender, settings))
        .collect::<Result<Vec<_>, _>>()?;

    let mut zero_cost = Results::default();
    for seed in 0..rounds {
        for &rate in &options.rates {
            let trace = Trace::generate(rate, length, seed)?;
            zero_cost
                .at(rate)
                .outcomes
                .extend(trace.zero_cost_outcomes());
            run_rounds(&mut cases, 1, |case| case.measure(rate, &trace))?;
        }
    }

    let title = format!(
        "{PROCESSES} processes, {KEYS} keys with a Zipf skew of {SKEW}, held for {HOLD:?}: \
         {rounds} × {length:?} at each load"
    );
    let mut table = Table::new(&title, &zero_cost.header());
    table.row(zero_cost.row("Zero-cost FIFO lock"));
    for case in &cases {
        table.row(case.results.row(case.name));
    }
    let mut report = Report::new("Per-key locks", &machine);
    report.add(table);
    Ok(report)
}

/// A running contender and its results so far.
struct PerKeyCase {
    name: &'static str,
    workers: Vec<Worker>,
    backend: Backend,
    results: Results,
}

impl PerKeyCase {
    fn start(contender: Contender, settings: &Settings) -> Result<Self, Failure> {
        let (kind, backend) = contender.start()?;
        let workers = (0..PROCESSES)
            .map(|_| Worker::start(None, kind, &backend.urls(), settings.threads))
            .collect::<Result<_, _>>()?;
        let mut case = Self {
            name: contender.name(),
            workers,
            backend,
            results: Results::default(),
        };
        // Warm up with a short burst, because some connections are only opened under contention.
        case.replay(&Trace::generate(
            1000,
            Duration::from_millis(200),
            u64::MAX,
        )?)?;
        Ok(case)
    }

    fn measure(&mut self, rate: u32, trace: &Trace) -> Result<(), Failure> {
        let before = self.backend.commands()?;
        let outcomes = self.replay(trace)?;
        let after = self.backend.commands()?;

        let sample = self.results.at(rate);
        sample.outcomes.extend(outcomes);
        if let (Some(before), Some(after)) = (before, after) {
            *sample.commands.get_or_insert(0) += after - before;
        }
        Ok(())
    }

    /// Replays `trace` across all workers, and fails if any holders overlapped.
    fn replay(&mut self, trace: &Trace) -> Result<Vec<Outcome>, Failure> {
        let start = Instant::now().after(START_DELAY);
        for (process, worker) in self.workers.iter_mut().enumerate() {
            worker.send(&Request::Replay(trace.share_of(process, start)))?;
        }
        let mut outcomes = Vec::new();
        for worker in &self.workers {
            outcomes.extend(worker.receive::<Vec<Outcome>>()?);
        }
        check_mutual_exclusion(&outcomes).map_err(|error| format!("{}: {error}", self.name))?;
        Ok(outcomes)
    }
}

/// One client's samples, by request rate.
#[derive(Default)]
struct Results(BTreeMap<u32, Sample>);

impl Results {
    fn at(&mut self, rate: u32) -> &mut Sample {
        self.0.entry(rate).or_default()
    }

    fn header(&self) -> [String; 5] {
        let rates: Vec<_> = self.0.keys().map(u32::to_string).collect();
        [
            format!("At {} requests/s", rates.join(" / ")),
            "Median (ms)".to_owned(),
            "p99 (ms)".to_owned(),
            "Redis commands per request".to_owned(),
            "Failures".to_owned(),
        ]
    }

    fn row(&self, name: &str) -> [String; 5] {
        [
            name.to_owned(),
            self.cell(|sample| Some(sample.latencies().median())),
            self.cell(|sample| Some(sample.latencies().quantile(0.99))),
            self.cell(Sample::commands_per_request),
            self.0
                .values()
                .map(Sample::failures)
                .sum::<usize>()
                .to_string(),
        ]
    }

    /// Formats a metric for each request rate, or a dash if the metric doesn't apply.
    fn cell(&self, metric: impl Fn(&Sample) -> Option<f64>) -> String {
        let values: Option<Vec<_>> = self
            .0
            .values()
            .map(|sample| metric(sample).map(number))
            .collect();
        values.map_or_else(|| "–".to_owned(), |values| values.join(" / "))
    }
}

/// The requests from all rounds at one rate. They are pooled because a single round has too few
/// for a stable p99.
#[derive(Default)]
struct Sample {
    outcomes: Vec<Outcome>,
    /// The number of commands executed, if the backend is Redis.
    commands: Option<u64>,
}

impl Sample {
    /// Returns the acquisition latencies in milliseconds.
    fn latencies(&self) -> Series {
        self.outcomes
            .iter()
            .map(|outcome| outcome.latency().as_secs_f64() * 1e3)
            .collect()
    }

    fn commands_per_request(&self) -> Option<f64> {
        Some(self.commands? as f64 / self.outcomes.len() as f64)
    }

    fn failures(&self) -> usize {
        self.outcomes
            .iter()
            .filter(|outcome| outcome.is_failure())
            .count()
    }
}

/// Gives every worker time to receive its share of a trace before the first request arrives.
const START_DELAY: Duration = Duration::from_millis(100);
