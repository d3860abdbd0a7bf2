//! Times each feature on each backend and through each interface, so that any that needs too many
//! round trips stands out.

mod asynchronous;
mod blocking;
mod cli;
mod schedule;

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use redlocks::{Guard, Redlock, redis_rs::RedisCache};
use redlocks_tests::server::Server;
use tokio::runtime::Runtime;

use crate::{
    Failure, Settings,
    backend::{Backend, on_pool},
    machine,
    report::{Report, Table, number},
    series::Series,
    worker::runtime,
};

pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(2);

/// Selects what to measure.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// A release build of `redlock`, which adds a column for the CLI.
    #[arg(long, value_name = "PROGRAM")]
    cli: Option<PathBuf>,
}

#[derive(Clone, Copy)]
enum Interface<'a> {
    Async,
    /// The async API, with a node that borrows an SQLx pool.
    SqlxPool,
    Blocking,
    Cli(&'a Path),
}

impl Interface<'_> {
    /// Returns a new async client. Call this on a runtime.
    fn open(self, backend: &Backend) -> Result<Redlock, Failure> {
        let urls = backend.urls();
        match self {
            Self::SqlxPool => on_pool(&urls[0]),
            _ => Ok(redlocks::open(urls)?),
        }
    }
}

/// A feature, with its size as a number of names, permits or bytes.
#[derive(Clone, Copy, Debug)]
enum Feature {
    Lock,
    FirstLock,
    FencedLock,
    ReentrantLock,
    LockAll,
    Permit,
    ManyPermits,
    ReadLock,
    WriteLock,
    Election,
    Job,
    CacheHit,
    CacheMiss,
    List,
}

/// Each row's feature, title, sizes and the fewest round trips that it could take.
const ROWS: &[(Feature, &str, &[usize], u32)] = &[
    (Feature::Lock, "A lock", &[1], 2),
    (Feature::FirstLock, "A new client's first lock", &[1], 4),
    (Feature::FencedLock, "A fenced lock", &[1], 2),
    (Feature::ReentrantLock, "A reentrant lock", &[1], 2),
    (
        Feature::LockAll,
        "`lock_all` of 2 / 500 / 1,000 names",
        &[2, 500, 1000],
        2,
    ),
    (Feature::Permit, "One permit out of 4 / 256", &[4, 256], 2),
    (
        Feature::ManyPermits,
        "`acquire_many` of 2 / 32 permits",
        &[2, 32],
        2,
    ),
    (Feature::ReadLock, "A read lock", &[1], 2),
    (Feature::WriteLock, "A write lock", &[1], 2),
    (
        Feature::Election,
        "Winning an election and resigning",
        &[1],
        2,
    ),
    (Feature::Job, "Running a job once", &[1], 2),
    (
        Feature::CacheHit,
        "A cache hit of 1 kB / 1 MB",
        &[1000, 1_000_000],
        1,
    ),
    (
        Feature::CacheMiss,
        "A cache miss of 1 kB / 1 MB",
        &[1000, 1_000_000],
        2,
    ),
    (Feature::List, "`list` of 10 / 1,000 locks", &[10, 1000], 1),
];

pub(crate) fn measure(options: &Options, settings: &Settings) -> Result<Report, Failure> {
    let cache = Server::start()?;
    let introduction = format!(
        "{}\n\nThe measured round trip is {} µs.",
        machine::describe(&cache)?,
        number(machine::round_trips(&cache)?.median())
    );
    // Each column has its own server, because `list` leaves a million keys behind.
    let mut columns = vec![
        ("Redis", Backend::redis(1)?, Interface::Async),
        ("PostgreSQL", Backend::postgres("")?, Interface::Async),
        ("SQLx pool", Backend::postgres("")?, Interface::SqlxPool),
        ("MySQL", Backend::mysql()?, Interface::Async),
        ("Redis, blocking", Backend::redis(1)?, Interface::Blocking),
    ];
    if let Some(program) = &options.cli {
        columns.push(("Redis, CLI", Backend::redis(1)?, Interface::Cli(program)));
    }
    let mut titles = vec!["Feature", "Floor"];
    titles.extend(columns.iter().map(|&(title, ..)| title));
    let mut table = Table::new("Median time in ms, including the release", &titles);
    for &(feature, title, sizes, round_trips) in ROWS {
        let floor = (ROUND_TRIP * round_trips).as_millis();
        let mut row = vec![title.to_owned(), floor.to_string()];
        for (_, backend, interface) in &columns {
            let mut times = Vec::new();
            for &size in sizes {
                let runtime = runtime(settings.threads)?;
                let redlock = runtime.block_on(async { interface.open(backend) })?;
                let case = Case {
                    feature,
                    size,
                    backend,
                    redlock,
                    cache: RedisCache::open(cache.url())?,
                };
                times.extend(case.measure(&runtime, *interface, settings)?.map(number));
            }
            row.push(if times.is_empty() {
                "–".to_owned()
            } else {
                times.join(" / ")
            });
        }
        table.row(row);
    }
    let mut report = Report::new("Features", &introduction);
    report.add(table);
    report.add(schedule::measure(settings)?);
    Ok(report)
}

/// Repeats `run` with increasing round numbers, and returns its median time in milliseconds.
fn median(settings: &Settings, run: impl Fn(usize) -> Result<(), Failure>) -> Result<f64, Failure> {
    // The first round connects, and loads scripts or prepares statements.
    run(0)?;
    let end = Instant::now() + Duration::from_millis(if settings.quick { 1 } else { 500 });
    let mut times = Vec::new();
    while times.len() < MIN_ROUNDS || Instant::now() < end {
        let start = Instant::now();
        run(times.len() + 1)?;
        times.push(start.elapsed().as_secs_f64() * 1000.0);
    }
    Ok(times.into_iter().collect::<Series>().median())
}

struct Case<'a> {
    feature: Feature,
    size: usize,
    backend: &'a Backend,
    redlock: Redlock,
    cache: RedisCache,
}

impl Case<'_> {
    /// Returns the median time in milliseconds, or `None` if the interface lacks the feature.
    fn measure(
        &self,
        runtime: &Runtime,
        interface: Interface<'_>,
        settings: &Settings,
    ) -> Result<Option<f64>, Failure> {
        let held = runtime.block_on(self.prepare())?;
        let time = match interface {
            Interface::Async | Interface::SqlxPool => Some(median(settings, |round| {
                runtime.block_on(asynchronous::run(self, interface, round))
            })?),
            Interface::Blocking => {
                let redlock = redlocks::blocking::open(self.backend.urls())?;
                let run = |round| blocking::run(self, &redlock, round);
                Some(median(settings, run)?)
            }
            Interface::Cli(program) => cli::subcommand(self.feature)
                .map(|words| median(settings, |round| cli::run(self, program, words, round)))
                .transpose()?,
        };
        runtime.block_on(async {
            drop(held);
            self.redlock.flush(HOUR).await
        });
        Ok(time)
    }

    /// Takes the locks that are to be listed. Redis is usually shared with other data, so it also
    /// gets a thousand unrelated keys per lock.
    async fn prepare(&self) -> Result<Vec<Guard>, Failure> {
        let Feature::List = self.feature else {
            return Ok(Vec::new());
        };
        if let Backend::Redis(servers) = self.backend {
            let fill = "for key = 1, 1000 do redis.call('SET', ARGV[1] .. ':' .. key, 'x') end";
            for batch in 0..self.size {
                servers[0].cmd::<()>(&["EVAL", fill, "0", &format!("other:{batch}")])?;
            }
        }
        let locks = self
            .names()
            .map(|name| self.redlock.lock(name).ttl(HOUR).acquire());
        Ok(stream::iter(locks).buffered(4).try_collect().await?)
    }

    fn check_listing(&self, locks: usize) -> Result<(), Failure> {
        if locks < self.size {
            return Err("the listing is incomplete".into());
        }
        Ok(())
    }

    /// Returns a name that no other case uses, even in the cache that all backends share.
    fn name(&self) -> String {
        let node: String = self.redlock.nodes().collect();
        format!("{:?}:{}:{node}:", self.feature, self.size)
    }

    fn names(&self) -> impl Iterator<Item = String> {
        (0..self.size).map(|number| format!("{}{number}", self.name()))
    }
}

const MIN_ROUNDS: usize = 3;
const HOUR: Duration = Duration::from_secs(3600);
