//! Times each feature on each backend, so that any that needs too many round trips stands out.

use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, stream};
use redlocks::{Guard, Redlock, redis_rs::RedisCache};
use redlocks_tests::server::Server;

use crate::{
    Failure, Settings,
    backend::Backend,
    machine,
    report::{Report, Table, number},
    series::Series,
    worker::runtime,
};

pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(2);

/// A feature, with its size as a number of names, permits or bytes.
#[derive(Clone, Copy, Debug)]
enum Feature {
    Lock,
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

pub(crate) fn measure(settings: &Settings) -> Result<Report, Failure> {
    let cache = Server::start()?;
    let introduction = format!(
        "{}\n\nThe measured round trip is {} µs.",
        machine::describe(&cache)?,
        number(machine::round_trips(&cache)?.median())
    );
    let backends = [
        Backend::redis(1)?,
        Backend::postgres("")?,
        Backend::mysql()?,
    ];
    let columns = ["Feature", "Floor", "Redis", "PostgreSQL", "MySQL"];
    let mut table = Table::new("Median time in ms, including the release", &columns);
    let length = Duration::from_millis(if settings.quick { 1 } else { 500 });
    for &(feature, title, sizes, round_trips) in ROWS {
        let floor = (ROUND_TRIP * round_trips).as_millis();
        let mut row = vec![title.to_owned(), floor.to_string()];
        for backend in &backends {
            let mut times = Vec::new();
            for &size in sizes {
                let case = Case {
                    feature,
                    size,
                    redlock: redlocks::open(backend.urls())?,
                    cache: RedisCache::open(cache.url())?,
                };
                let time = runtime(settings.threads)?.block_on(case.median(backend, length))?;
                times.push(number(time));
            }
            row.push(times.join(" / "));
        }
        table.row(row);
    }
    let mut report = Report::new("Features", &introduction);
    report.add(table);
    Ok(report)
}

struct Case {
    feature: Feature,
    size: usize,
    redlock: Redlock,
    cache: RedisCache,
}

impl Case {
    /// Repeats the case for at least `length`, and returns its median time in milliseconds.
    async fn median(&self, backend: &Backend, length: Duration) -> Result<f64, Failure> {
        let held = self.prepare(backend).await?;
        // The first round connects, and loads scripts or prepares statements.
        self.run(0).await?;
        let end = Instant::now() + length;
        let mut times = Vec::new();
        while times.len() < MIN_ROUNDS || Instant::now() < end {
            let start = Instant::now();
            self.run(times.len() + 1).await?;
            times.push(start.elapsed().as_secs_f64() * 1000.0);
        }
        drop(held);
        self.redlock.flush(HOUR).await;
        Ok(times.into_iter().collect::<Series>().median())
    }

    /// Takes the locks that are to be listed. Redis is usually shared with other data, so it also
    /// gets a thousand unrelated keys per lock.
    async fn prepare(&self, backend: &Backend) -> Result<Vec<Guard>, Failure> {
        let Feature::List = self.feature else {
            return Ok(Vec::new());
        };
        if let Backend::Redis(servers) = backend {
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

    async fn run(&self, round: usize) -> Result<(), Failure> {
        let Self { redlock, size, .. } = self;
        let name = self.name();
        match self.feature {
            Feature::Lock => drop(redlock.lock(name).await?),
            Feature::FencedLock => drop(redlock.lock(name).fenced().await?),
            Feature::ReentrantLock => drop(redlock.lock(name).reentrant().acquire().await?),
            Feature::LockAll => drop(redlock.lock_all(self.names()).await?),
            Feature::Permit => drop(redlock.semaphore(name, *size).acquire().await?),
            Feature::ManyPermits => drop(redlock.semaphore(name, 64).acquire_many(*size).await?),
            Feature::ReadLock => drop(redlock.rw_lock(name).read().await?),
            Feature::WriteLock => drop(redlock.rw_lock(name).write().await?),
            Feature::Election => {
                let leadership = redlock.leader(name).spawn();
                leadership.elected().await?;
                leadership.resign().await;
            }
            Feature::Job => {
                let job = redlock.once(name, round, Duration::from_secs(1));
                let ran = job.run(async |_| Ok::<_, redlocks::Error>(())).await?;
                ran.ok_or("the job was skipped")?;
            }
            Feature::CacheHit => self.get(name).await?,
            Feature::CacheMiss => self.get(format!("{name}{round}")).await?,
            Feature::List => {
                let locks: Vec<_> = redlock.list(name)?.try_collect().await?;
                if locks.len() < *size {
                    return Err("the listing is incomplete".into());
                }
            }
        }
        let is_released = redlock.flush(HOUR).await;
        is_released.then_some(()).ok_or("a release failed".into())
    }

    async fn get(&self, key: String) -> Result<(), Failure> {
        let value = self.redlock.get_or_compute(&self.cache, key, HOUR);
        let compute = async || Ok::<_, redlocks::Error>(vec![0_u8; self.size]);
        value.run(compute).await?;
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
