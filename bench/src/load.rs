//! The uncontended workload, in which every task locks its own resource.

use std::{
    process,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::try_join_all;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use tokio::{task::yield_now, time::timeout};

use crate::{Failure, client::LockClient};

/// A workload whose tasks run lock/unlock cycles back to back.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Load {
    pub(crate) tasks: usize,
    /// The unmeasured ramp-up period, which lets the tasks drift out of lockstep.
    pub(crate) ramp: Duration,
    /// The length of the measurement window.
    pub(crate) window: Duration,
}

/// The results of running a [`Load`]. The serialized field names must stay compatible with older
/// `--baseline` builds.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LoadResult {
    /// The latency of each cycle that started within the window.
    #[serde(rename = "pairs")]
    pub(crate) latencies: Vec<Duration>,
    /// The number of cycles that completed within the window.
    #[serde(rename = "ended")]
    pub(crate) completed: u32,
    /// The total number of successful cycles, including those outside the window.
    #[serde(rename = "all")]
    pub(crate) total: u32,
    /// The number of failed acquisitions and unconfirmed releases.
    pub(crate) failed: u32,
    /// The number of tasks still running [`STUCK_TIMEOUT`] after the window closed.
    pub(crate) stuck: u32,
    /// The process's CPU time across all cycles, including background work.
    pub(crate) cpu: Duration,
}

impl Load {
    pub(crate) async fn run(self, client: &Arc<dyn LockClient>) -> Result<LoadResult, Failure> {
        let before = cpu_time();
        let from = Instant::now() + self.ramp;
        let window = (from, from + self.window);
        let tasks = (0..self.tasks).map(|task| {
            let client = Arc::clone(client);
            let resource = self.resource(task);
            tokio::spawn(async move {
                let mut result = LoadResult::default();
                let cycles = run_task(client.as_ref(), &resource, window, &mut result);
                let finished = timeout(self.ramp + self.window + STUCK_TIMEOUT, cycles).await;
                result.stuck = u32::from(finished.is_err());
                result
            })
        });
        let mut sum = LoadResult::default();
        for result in try_join_all(tasks).await? {
            sum.latencies.extend(result.latencies);
            sum.completed += result.completed;
            sum.total += result.total;
            sum.failed += result.failed;
            sum.stuck += result.stuck;
        }
        // Background work may never finish while a server is unresponsive.
        let _ = timeout(STUCK_TIMEOUT, client.flush()).await;
        sum.cpu = cpu_time().saturating_sub(before);
        Ok(sum)
    }

    /// Returns a resource name unique to this process and task. Some clients leak keys on a
    /// minority of servers, which would slow down the next client if names were shared.
    fn resource(self, task: usize) -> String {
        format!("{:07}:{}:{task}", process::id(), self.tasks)
    }
}

/// Runs lock/unlock cycles on `resource` until the window closes.
async fn run_task(
    client: &dyn LockClient,
    resource: &str,
    (from, until): (Instant, Instant),
    result: &mut LoadResult,
) {
    let mut start = Instant::now();
    while start < until {
        let released = client.cycle(resource).await.unwrap_or(false);
        let end = Instant::now();
        if released {
            result.total += 1;
            result.completed += u32::from(from <= end && end < until);
            if from <= start {
                result.latencies.push(end - start);
            }
        } else {
            result.failed += 1;
            // The call may have failed without yielding, so give other tasks a chance to run.
            yield_now().await;
        }
        start = end;
    }
}

/// Returns the CPU time used by all threads in this process.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    // The clock counts up from zero, so neither field is negative.
    Duration::new(
        time.tv_sec.unsigned_abs(),
        time.tv_nsec.unsigned_abs() as u32,
    )
}

/// How long a task may overrun the window before it counts as stuck.
const STUCK_TIMEOUT: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{client::ClientKind, worker::runtime};

    #[test]
    fn load_counts_cycles_within_measurement_window() {
        let ms = Duration::from_millis;
        let load = Load {
            tasks: 1,
            ramp: ms(2_000),
            window: ms(2_000),
        };
        let runtime = runtime(std::num::NonZeroUsize::MIN).unwrap();
        let result = runtime.block_on(async {
            let client = ClientKind::RedlocksMemory
                .connect(&["one".to_owned()])
                .await
                .unwrap();
            load.run(&client.into()).await.unwrap()
        });
        let LoadResult {
            latencies,
            completed,
            total,
            failed,
            stuck,
            cpu,
        } = result;
        assert!(
            0 < completed && completed < total && latencies.len() < total as usize,
            "{completed} of {total} cycles completed within the window"
        );
        // Only the last cycle can extend past the end of the window.
        let (_, within_window) = latencies.split_last().unwrap();
        assert!(within_window.iter().sum::<Duration>() <= load.window);
        assert_eq!((failed, stuck), (0, 0));
        assert!(cpu > Duration::ZERO);
    }
}
