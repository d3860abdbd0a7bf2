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

/// A kind of client, and the servers that it uses.
pub(crate) struct Setup {
    /// The name in tables.
    pub(crate) name: String,
    pub(crate) kind: ClientKind,
    pub(crate) urls: Vec<String>,
}

/// One client with one set of servers, and its measurements.
pub(crate) struct Case<'a> {
    pub(crate) kind: ClientKind,
    /// Another build of this program, if that runs the client.
    pub(crate) other: Option<PathBuf>,
    threads: NonZeroUsize,
    pub(crate) servers: &'a Servers,
    pub(crate) worker: Worker,
    rounds: Vec<(Load, Round)>,
}

/// The figures of one load in one round. Times are in microseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Round {
    /// The median of a pair.
    pub(crate) latency: f64,
    pub(crate) p99: f64,
    /// Pairs per second.
    pub(crate) rate: f64,
    /// The processor time of the client for a pair.
    pub(crate) client_cpu: f64,
    /// The processor time of all servers for a pair.
    pub(crate) server_cpu: f64,
    pub(crate) failed: u32,
    pub(crate) stuck: u32,
}

impl<'a> Case<'a> {
    /// Connects the client. `other` is another build of this program.
    pub(crate) fn start(
        kind: ClientKind,
        other: Option<&Path>,
        servers: &'a Servers,
        threads: NonZeroUsize,
    ) -> Result<Self, Failure> {
        let worker = Worker::start(other, kind, &servers.urls(), threads)
            .map_err(|failure| format!("{}: {failure}", kind.name()))?;
        let other = other.map(Path::to_owned);
        Ok(Self {
            kind,
            other,
            threads,
            servers,
            worker,
            rounds: Vec::new(),
        })
    }

    /// Replaces the client's process, and keeps the measurements.
    pub(crate) fn restart(&mut self) -> Result<(), Failure> {
        self.worker =
            Self::start(self.kind, self.other.as_deref(), self.servers, self.threads)?.worker;
        Ok(())
    }

    /// Measures one load. The processor time of `counted` servers is measured too.
    pub(crate) fn measure(&mut self, load: Load, counted: &[Server]) -> Result<(), Failure> {
        let mut same = self
            .rounds
            .iter()
            .filter(|(other, _)| other.tasks == load.tasks);
        if same.any(|(_, round)| round.stuck > 0 && round.rate == 0.0) {
            // The client would be stuck again.
            return Ok(());
        }
        let before = cpu_time(counted)?;
        let result: LoadResult = self.worker.ask(&Request::Load(load))?;
        let server_cpu = cpu_time(counted)?.saturating_sub(before);
        self.rounds
            .push((load, Round::new(load, result, server_cpu)));
        Ok(())
    }

    /// One figure of each round with this number of tasks.
    pub(crate) fn series(&self, tasks: usize, figure: impl Fn(&Round) -> f64) -> Series {
        let rounds = self.rounds.iter().filter(|(load, _)| load.tasks == tasks);
        rounds.map(|(_, round)| figure(round)).collect()
    }

    /// The sum of all rounds with this number of tasks.
    pub(crate) fn sum(&self, tasks: usize, count: impl Fn(&Round) -> u32) -> u32 {
        let rounds = self.rounds.iter().filter(|(load, _)| load.tasks == tasks);
        rounds.map(|(_, round)| count(round)).sum()
    }
}

impl Round {
    pub(crate) fn new(load: Load, result: LoadResult, server_cpu: Duration) -> Self {
        let micros = |duration: Duration| duration.as_secs_f64() * 1e6;
        let pairs: Series = result.pairs.into_iter().map(micros).collect();
        let all = f64::from(result.all);
        Self {
            latency: pairs.median(),
            p99: pairs.quantile(0.99),
            rate: f64::from(result.ended) / load.window.as_secs_f64(),
            client_cpu: micros(result.cpu) / all,
            server_cpu: micros(server_cpu) / all,
            failed: result.failed,
            stuck: result.stuck,
        }
    }
}

/// Calls `measure` with each case in many short rounds, so that other work on the machine affects
/// all cases. Each round has another order, because a case can affect the next one.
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

/// The processor time of these servers since their start.
fn cpu_time(servers: &[Server]) -> Result<Duration, Failure> {
    let mut sum = Duration::ZERO;
    for server in servers {
        let info: String = server.cmd(&["INFO", "cpu"])?;
        for field in ["used_cpu_user:", "used_cpu_sys:"] {
            let seconds = info.lines().find_map(|line| line.strip_prefix(field));
            let seconds = seconds.ok_or("a server does not report its processor time")?;
            sum += Duration::try_from_secs_f64(seconds.trim().parse()?)?;
        }
    }
    Ok(sum)
}
