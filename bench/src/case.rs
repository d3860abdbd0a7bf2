//! Benchmark cases, which are measured in interleaved rounds.

use std::{
    num::NonZeroUsize,
    path::{Path, PathBuf},
    time::Duration,
};

use rand::seq::SliceRandom;
use redlocks_tests::server::{Server, Servers};

use crate::{
    Failure,
    client::ClientKind,
    load::{Load, LoadResult},
    series::Series,
    worker::{Request, Worker},
};

/// A client kind and the servers it connects to.
pub(crate) struct Setup {
    /// The row label in reports.
    pub(crate) name: String,
    pub(crate) kind: ClientKind,
    pub(crate) urls: Vec<String>,
}

/// A running client, its servers and its results so far.
pub(crate) struct Case<'a> {
    pub(crate) kind: ClientKind,
    /// The `--baseline` executable, if the client runs in that build.
    pub(crate) baseline: Option<PathBuf>,
    threads: NonZeroUsize,
    pub(crate) servers: &'a Servers,
    pub(crate) worker: Worker,
    rounds: Vec<(Load, Round)>,
}

/// The metrics from running a load once. Times are in microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Round {
    /// Median latency of a lock/unlock cycle.
    pub(crate) latency: f64,
    pub(crate) p99: f64,
    /// Cycles per second.
    pub(crate) rate: f64,
    /// Client CPU time per cycle.
    pub(crate) client_cpu: f64,
    /// CPU time per cycle, summed across all servers.
    pub(crate) server_cpu: f64,
    pub(crate) failed: u32,
    pub(crate) stuck: u32,
}

impl<'a> Case<'a> {
    /// Starts a worker and connects its client, using the `baseline` executable if given.
    pub(crate) fn start(
        kind: ClientKind,
        baseline: Option<&Path>,
        servers: &'a Servers,
        threads: NonZeroUsize,
    ) -> Result<Self, Failure> {
        let worker = Worker::start(baseline, kind, &servers.urls(), threads)
            .map_err(|failure| format!("{}: {failure}", kind.name()))?;
        let baseline = baseline.map(Path::to_owned);
        Ok(Self {
            kind,
            baseline,
            threads,
            servers,
            worker,
            rounds: Vec::new(),
        })
    }

    /// Restarts the worker process, keeping the results so far.
    pub(crate) fn restart(&mut self) -> Result<(), Failure> {
        self.worker = Self::start(
            self.kind,
            self.baseline.as_deref(),
            self.servers,
            self.threads,
        )?
        .worker;
        Ok(())
    }

    /// Runs one round of `load`, also recording the CPU time used by the `monitored` servers.
    pub(crate) fn measure(&mut self, load: Load, monitored: &[Server]) -> Result<(), Failure> {
        let mut earlier_rounds = self
            .rounds
            .iter()
            .filter(|(previous, _)| previous.tasks == load.tasks);
        if earlier_rounds.any(|(_, round)| round.stuck > 0 && round.rate == 0.0) {
            // Skip the round, since the client would only get stuck again.
            return Ok(());
        }
        let before = cpu_time(monitored)?;
        let result: LoadResult = self.worker.call(&Request::Load(load))?;
        let server_cpu = cpu_time(monitored)?.saturating_sub(before);
        self.rounds
            .push((load, Round::new(load, result, server_cpu)));
        Ok(())
    }

    /// Returns `metric` for each round that ran with the given task count.
    pub(crate) fn series(&self, tasks: usize, metric: impl Fn(&Round) -> f64) -> Series {
        let rounds = self.rounds.iter().filter(|(load, _)| load.tasks == tasks);
        rounds.map(|(_, round)| metric(round)).collect()
    }

    /// Sums `count` over the rounds that ran with the given task count.
    pub(crate) fn sum(&self, tasks: usize, count: impl Fn(&Round) -> u32) -> u32 {
        let rounds = self.rounds.iter().filter(|(load, _)| load.tasks == tasks);
        rounds.map(|(_, round)| count(round)).sum()
    }
}

impl Round {
    pub(crate) fn new(load: Load, result: LoadResult, server_cpu: Duration) -> Self {
        let micros = |duration: Duration| duration.as_secs_f64() * 1e6;
        let latencies: Series = result.latencies.into_iter().map(micros).collect();
        let total = f64::from(result.total);
        Self {
            latency: latencies.median(),
            p99: latencies.quantile(0.99),
            rate: f64::from(result.completed) / load.window.as_secs_f64(),
            client_cpu: micros(result.cpu) / total,
            server_cpu: micros(server_cpu) / total,
            failed: result.failed,
            stuck: result.stuck,
        }
    }
}

/// Calls `measure` on every case once per round.
///
/// Interleaving short rounds spreads background noise across all cases. The order is shuffled each
/// round because a case can affect the one that follows it.
pub(crate) fn run_rounds<C>(
    cases: &mut [C],
    rounds: usize,
    mut measure: impl FnMut(&mut C) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut order: Vec<_> = (0..cases.len()).collect();
    for _ in 0..rounds {
        order.shuffle(&mut rand::rng());
        order
            .iter()
            .try_for_each(|&index| measure(&mut cases[index]))?;
    }
    Ok(())
}

/// Returns the total CPU time that `servers` have used since they started.
fn cpu_time(servers: &[Server]) -> Result<Duration, Failure> {
    let mut sum = Duration::ZERO;
    for server in servers {
        let info: String = server.cmd(&["INFO", "cpu"])?;
        for field in ["used_cpu_user:", "used_cpu_sys:"] {
            let seconds = info.lines().find_map(|line| line.strip_prefix(field));
            let seconds = seconds.ok_or("the server does not report its CPU time")?;
            sum += Duration::try_from_secs_f64(seconds.trim().parse()?)?;
        }
    }
    Ok(sum)
}
