//! The contended workload, in which many processes compete for one lock.

use std::{sync::Arc, thread, time::Duration};

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{Failure, client::LockClient, clock::Instant, series::Series};

/// A workload that has every worker lock the same resource over the same time window.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ContendedLoad {
    resource: String,
    /// The number of tasks per worker.
    tasks: usize,
    /// How long a task holds the lock.
    hold: Duration,
    from: Instant,
    until: Instant,
}

/// The timestamps of a single acquisition attempt.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Attempt {
    started: Instant,
    /// The start and end of the critical section, or `None` if the task was still waiting at the
    /// deadline.
    held: Option<(Instant, Instant)>,
}

impl ContendedLoad {
    /// Creates a workload that starts after [`START_DELAY`] and runs for `length`.
    pub(crate) fn new(resource: String, tasks: usize, hold: Duration, length: Duration) -> Self {
        let from = Instant::now().after(START_DELAY);
        Self {
            resource,
            tasks,
            hold,
            from,
            until: from.after(length),
        }
    }

    pub(crate) const fn end(&self) -> Instant {
        self.until
    }

    /// Runs one worker's tasks, which acquire, hold and release the lock in a loop until the
    /// deadline.
    pub(crate) async fn run(self, client: &Arc<dyn LockClient>) -> Result<Vec<Attempt>, Failure> {
        sleep(self.from.since(Instant::now())).await;
        let tasks = (0..self.tasks).map(|_| self.run_task(client.as_ref()));
        let attempts = try_join_all(tasks).await?;
        client.flush().await;
        Ok(attempts.concat())
    }

    async fn run_task(&self, client: &dyn LockClient) -> Result<Vec<Attempt>, Failure> {
        let hold = self.hold;
        let mut attempts = Vec::new();
        loop {
            let started = Instant::now();
            let remaining = self.until.since(started);
            if remaining.is_zero() {
                return Ok(attempts);
            }
            // Reaching the deadline cancels the acquisition, which cleans up in the background.
            let Ok(acquired) = timeout(remaining, client.acquire(&self.resource)).await else {
                attempts.push(Attempt {
                    started,
                    held: None,
                });
                return Ok(attempts);
            };
            let lock = acquired?;
            let from = Instant::now();
            // Sleep on a blocking thread, because a 1 ms Tokio sleep can take 2 ms and spinning
            // would take a CPU away from the waiters.
            spawn_blocking(move || thread::sleep(hold)).await?;
            attempts.push(Attempt {
                started,
                held: Some((from, Instant::now())),
            });
            lock.release().await;
        }
    }
}

/// The combined results from all workers that ran a [`ContendedLoad`].
#[derive(Debug)]
pub(crate) struct ContentionResult {
    /// Acquisition latencies in milliseconds. An unfinished acquisition counts as waiting until the
    /// deadline.
    pub(crate) waits: Series,
    /// The number of acquisitions.
    acquired: usize,
    /// The number of mutual exclusion violations.
    pub(crate) overlaps: usize,
}

impl ContentionResult {
    /// Summarizes `attempts`, which contains one list per process.
    pub(crate) fn from_attempts(attempts: &[Vec<Attempt>], end: Instant) -> Self {
        let wait = |attempt: &Attempt| {
            let wait_end = attempt.held.map_or(end, |(from, _)| from);
            wait_end.since(attempt.started).as_secs_f64() * 1e3
        };
        let mut holds: Vec<_> = attempts
            .iter()
            .flatten()
            .filter_map(|attempt| attempt.held)
            .collect();
        holds.sort_unstable();
        let consecutive = holds.iter().zip(holds.iter().skip(1));
        Self {
            waits: attempts.iter().flatten().map(wait).collect(),
            acquired: holds.len(),
            overlaps: consecutive.filter(|(one, next)| next.0 < one.1).count(),
        }
    }

    pub(crate) fn acquired(&self) -> f64 {
        self.acquired as f64
    }
}

/// Gives every worker time to receive the request before the workload starts.
const START_DELAY: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(started: u64, from: u64, until: u64) -> Attempt {
        let at = Instant::at_millis;
        Attempt {
            started: at(started),
            held: Some((at(from), at(until))),
        }
    }

    #[test]
    fn result_reports_acquisitions_and_wait_times() {
        let one = vec![attempt(0, 1, 2), attempt(2, 3, 4), attempt(4, 5, 6)];
        let other = vec![
            attempt(0, 7, 9),
            Attempt {
                started: Instant::at_millis(9),
                held: None,
            },
        ];
        let result = ContentionResult::from_attempts(&[one, other], Instant::at_millis(10));
        assert_eq!((result.acquired, result.overlaps), (4, 0));
        assert_eq!(
            (result.waits.median(), result.waits.quantile(1.0)),
            (1.0, 7.0)
        );
    }

    #[test]
    fn mutual_exclusion_violation_is_detected() {
        let attempts = [vec![attempt(0, 1, 4)], vec![attempt(0, 3, 5)]];
        assert_eq!(
            ContentionResult::from_attempts(&attempts, Instant::at_millis(10)).overlaps,
            1
        );
    }
}
