//! Many processes compete for one resource.

use std::{sync::Arc, thread, time::Duration};

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::{Failure, client::LockClient, clock::Instant, series::Series};

/// Many workers compete for a resource at the same time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Contest {
    resource: String,
    /// The number of tasks in each worker.
    tasks: usize,
    /// How long a task holds the lock.
    hold: Duration,
    from: Instant,
    until: Instant,
}

/// One acquire of a task.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Attempt {
    started: Instant,
    /// When the acquire returned, and when the release was called. `None` if the contest ended
    /// before.
    held: Option<(Instant, Instant)>,
}

impl Contest {
    /// A contest that starts shortly after this call, and lasts for `length`.
    pub(crate) fn new(resource: String, tasks: usize, hold: Duration, length: Duration) -> Self {
        let from = Instant::now().after(START);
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

    /// Runs the tasks of one worker. Each repeatedly acquires, holds and releases the lock until
    /// the contest ends.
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
            let left = self.until.since(started);
            if left.is_zero() {
                return Ok(attempts);
            }
            // If the contest ends, this drops the acquire, which then cleans up in the background.
            let Ok(acquired) = timeout(left, client.acquire(&self.resource)).await else {
                attempts.push(Attempt {
                    started,
                    held: None,
                });
                return Ok(attempts);
            };
            let lock = acquired?;
            let from = Instant::now();
            // In another thread, because a sleep of a millisecond with tokio can take two. A busy
            // loop would take a processor from the waiting processes.
            spawn_blocking(move || thread::sleep(hold)).await?;
            attempts.push(Attempt {
                started,
                held: Some((from, Instant::now())),
            });
            lock.release().await;
        }
    }
}

/// How the lock was distributed in one contest.
#[derive(Debug)]
pub(crate) struct ContestResult {
    /// How long each acquire took, in milliseconds. For those that had not ended, the time until
    /// the end of the contest.
    pub(crate) waits: Series,
    /// The number of acquisitions.
    acquired: usize,
    /// How often there were two holders at the same time.
    pub(crate) overlaps: usize,
}

impl ContestResult {
    /// The result of a contest with these attempts of each process.
    pub(crate) fn of(attempts: &[Vec<Attempt>], end: Instant) -> Self {
        let wait = |attempt: &Attempt| {
            let ended = attempt.held.map_or(end, |(from, _)| from);
            ended.since(attempt.started).as_secs_f64() * 1e3
        };
        let mut holds: Vec<_> = attempts
            .iter()
            .flatten()
            .filter_map(|attempt| attempt.held)
            .collect();
        holds.sort_unstable();
        let pairs = holds.iter().zip(holds.iter().skip(1));
        Self {
            waits: attempts.iter().flatten().map(wait).collect(),
            acquired: holds.len(),
            overlaps: pairs.filter(|(one, next)| next.0 < one.1).count(),
        }
    }

    pub(crate) fn acquired(&self) -> f64 {
        self.acquired as f64
    }
}

/// The contest starts this long after the request is sent, when all processes have received it.
const START: Duration = Duration::from_millis(50);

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
    fn the_result_of_a_contest_follows_from_the_attempts() {
        let one = vec![attempt(0, 1, 2), attempt(2, 3, 4), attempt(4, 5, 6)];
        let other = vec![
            attempt(0, 7, 9),
            Attempt {
                started: Instant::at_millis(9),
                held: None,
            },
        ];
        let result = ContestResult::of(&[one, other], Instant::at_millis(10));
        assert_eq!((result.acquired, result.overlaps), (4, 0));
        assert_eq!(
            (result.waits.median(), result.waits.quantile(1.0)),
            (1.0, 7.0)
        );
    }

    #[test]
    fn two_holders_at_the_same_time_are_detected() {
        let attempts = [vec![attempt(0, 1, 4)], vec![attempt(0, 3, 5)]];
        assert_eq!(
            ContestResult::of(&attempts, Instant::at_millis(10)).overlaps,
            1
        );
    }
}
