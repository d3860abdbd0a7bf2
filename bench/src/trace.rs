//! Open-loop workloads, in which requests arrive on schedule even if earlier ones are still
//! waiting.

use std::{collections::HashMap, sync::Arc, thread, time::Duration};

use futures::future::try_join_all;
use rand::{RngExt, SeedableRng, distr::weighted::WeightedIndex, rngs::StdRng};
use serde::{Deserialize, Serialize};
use tokio::{task::spawn_blocking, time::timeout};

use crate::{Failure, client::LockClient, clock::Instant};

/// The number of worker processes that share a trace.
pub(crate) const PROCESSES: usize = 8;
/// The number of distinct keys.
pub(crate) const KEYS: u32 = 10_000;
/// The exponent of the keys' Zipf distribution. This is YCSB's default.
pub(crate) const SKEW: f64 = 0.99;
/// The length of the critical section.
pub(crate) const HOLD: Duration = Duration::from_millis(20);
/// How long a request waits for its lock before it fails.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

/// A schedule of lock requests, in order of arrival.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Trace(Vec<Arrival>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Arrival {
    /// The time since the start of the trace.
    offset: Duration,
    process: usize,
    key: usize,
}

impl Trace {
    /// Generates Poisson arrivals at `rate` requests per second, each for a Zipf-distributed key in
    /// a random process. The same arguments always produce the same trace.
    pub(crate) fn generate(rate: u32, length: Duration, seed: u64) -> Result<Self, Failure> {
        let keys = WeightedIndex::new((1..=KEYS).map(|rank| f64::from(rank).powf(-SKEW)))?;
        let mut rng = StdRng::seed_from_u64(seed);
        let mut arrivals = Vec::new();
        let mut offset = Duration::ZERO;
        loop {
            // The gaps between Poisson arrivals are exponentially distributed.
            let gap = -(1.0 - rng.random::<f64>()).ln() / f64::from(rate);
            offset += Duration::try_from_secs_f64(gap)?;
            if offset >= length {
                return Ok(Self(arrivals));
            }
            arrivals.push(Arrival {
                offset,
                process: rng.random_range(0..PROCESSES),
                key: rng.sample(&keys),
            });
        }
    }

    /// Returns one process's share of the trace, to be replayed from `start`.
    pub(crate) fn share_of(&self, process: usize, start: Instant) -> Replay {
        let arrivals = self.0.iter().filter(|arrival| arrival.process == process);
        Replay {
            start,
            arrivals: arrivals.copied().collect(),
        }
    }

    /// Computes the outcomes for a FIFO lock that takes no time to acquire or release.
    pub(crate) fn zero_cost_outcomes(&self) -> Vec<Outcome> {
        let start = Instant::now();
        let mut free_at = HashMap::new();
        let mut outcomes = Vec::new();
        for &Arrival { offset, key, .. } in &self.0 {
            let arrived = start.after(offset);
            let acquired = arrived.max(free_at.get(&key).copied().unwrap_or(start));
            let released = acquired.after(HOLD);
            free_at.insert(key, released);
            outcomes.push(Outcome {
                key,
                arrived,
                held: Some((acquired, released)),
            });
        }
        outcomes
    }
}

/// The part of a [`Trace`] that a single worker executes.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Replay {
    start: Instant,
    arrivals: Vec<Arrival>,
}

impl Replay {
    /// Spawns a task for each request at its arrival time, and waits for all of them.
    pub(crate) async fn run(self, client: &Arc<dyn LockClient>) -> Result<Vec<Outcome>, Failure> {
        let shared = Arc::clone(client);
        let tasks = spawn_blocking(move || {
            let mut tasks = Vec::new();
            for Arrival { offset, key, .. } in self.arrivals {
                let arrived = self.start.after(offset);
                // Tokio's timers have millisecond resolution, which would dominate the median.
                thread::sleep(arrived.since(Instant::now()));
                tasks.push(tokio::spawn(serve(Arc::clone(&shared), key, arrived)));
            }
            tasks
        });
        let outcomes = try_join_all(tasks.await?).await?;
        client.flush().await;
        outcomes.into_iter().collect()
    }
}

/// The result of a single request.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Outcome {
    key: usize,
    /// The scheduled arrival time, so that the latency includes any delay in starting the request.
    arrived: Instant,
    /// The start and end of the critical section, or `None` after an error or a timeout.
    held: Option<(Instant, Instant)>,
}

impl Outcome {
    /// Returns the acquisition latency. A failure counts as the full [`TIMEOUT`], so a client can't
    /// improve its percentiles by giving up.
    pub(crate) fn latency(&self) -> Duration {
        self.held
            .map_or(TIMEOUT, |(acquired, _)| acquired.since(self.arrived))
    }

    pub(crate) const fn is_failure(&self) -> bool {
        self.held.is_none()
    }
}

/// Returns an error if any two requests held the same key at the same time.
pub(crate) fn check_mutual_exclusion(outcomes: &[Outcome]) -> Result<(), Failure> {
    let mut holds: Vec<_> = outcomes
        .iter()
        .filter_map(|outcome| Some((outcome.held?, outcome.key)))
        .collect();
    holds.sort_unstable();
    let mut free_at = HashMap::new();
    for ((acquired, released), key) in holds {
        let previous_release = free_at.insert(key, released);
        if previous_release.is_some_and(|previous| acquired < previous) {
            return Err(format!("two requests held key {key} at the same time").into());
        }
    }
    Ok(())
}

/// Locks `key`, runs the critical section and releases the lock.
async fn serve(
    client: Arc<dyn LockClient>,
    key: usize,
    arrived: Instant,
) -> Result<Outcome, Failure> {
    let resource = format!("account:{key}");
    let held = match timeout(TIMEOUT, client.acquire(&resource)).await {
        Ok(Ok(lock)) => {
            let acquired = Instant::now();
            spawn_blocking(|| thread::sleep(HOLD)).await?;
            let released = Instant::now();
            lock.release().await;
            Some((acquired, released))
        }
        Ok(Err(error)) => {
            eprintln!("failed to lock {resource}: {error}");
            None
        }
        Err(_elapsed) => None,
    };
    Ok(Outcome { key, arrived, held })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(key: usize, from: u64, until: u64) -> Outcome {
        Outcome {
            key,
            arrived: Instant::at_millis(0),
            held: Some((Instant::at_millis(from), Instant::at_millis(until))),
        }
    }

    #[test]
    fn overlapping_holders_of_one_key_are_detected() {
        let partial = [held(1, 19, 40), held(2, 5, 10), held(1, 0, 20)];
        assert!(check_mutual_exclusion(&partial).is_err());
        let nested = [held(1, 0, 20), held(1, 5, 10)];
        assert!(check_mutual_exclusion(&nested).is_err());
    }

    #[test]
    fn consecutive_holders_and_different_keys_are_accepted() -> Result<(), Failure> {
        check_mutual_exclusion(&[held(1, 20, 40), held(2, 5, 30), held(1, 0, 20)])
    }

    #[test]
    fn failure_counts_as_full_timeout() {
        let failed = Outcome {
            held: None,
            ..held(1, 0, 0)
        };
        assert!(failed.is_failure());
        assert_eq!(failed.latency(), TIMEOUT);
    }

    #[test]
    fn zero_cost_lock_queues_per_key_in_fifo_order() {
        let arrivals = [(0, 1), (5, 1), (6, 2), (10, 1), (70, 1)].map(|(millis, key)| Arrival {
            offset: Duration::from_millis(millis),
            process: 0,
            key,
        });
        let outcomes = Trace(arrivals.into()).zero_cost_outcomes();
        let latencies: Vec<_> = outcomes.iter().map(Outcome::latency).collect();
        assert_eq!(latencies, [0, 15, 0, 30, 0].map(Duration::from_millis));
    }

    #[test]
    fn trace_is_reproducible_with_requested_rate_and_skew() -> Result<(), Failure> {
        let length = Duration::from_secs(100);
        let trace = Trace::generate(100, length, 0)?;
        assert_eq!(trace, Trace::generate(100, length, 0)?);
        assert!((9_500..10_500).contains(&trace.0.len()));
        let hottest = trace.0.iter().filter(|arrival| arrival.key == 0);
        assert!((850..1_100).contains(&hottest.count()));
        Ok(())
    }
}
