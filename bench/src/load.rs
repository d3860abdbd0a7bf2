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

/// Tasks that repeatedly acquire and release, each with its own resource.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Load {
    pub(crate) tasks: usize,
    /// The time before the measurement. By its end, the tasks are no longer synchronized.
    pub(crate) ramp: Duration,
    /// The time of the measurement.
    pub(crate) window: Duration,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LoadResult {
    /// How long each pair took that began in the window.
    pub(crate) pairs: Vec<Duration>,
    /// The number of pairs that ended in the window.
    pub(crate) ended: u32,
    /// The number of all pairs, including those outside of the window.
    pub(crate) all: u32,
    /// Acquires that failed, and releases that were not confirmed.
    pub(crate) failed: u32,
    /// Tasks that had not ended long after the window.
    pub(crate) stuck: u32,
    /// The processor time of this process for all pairs, including background work.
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
                let pairs = run_task(client.as_ref(), &resource, window, &mut result);
                let in_time = timeout(self.ramp + self.window + TIMEOUT, pairs).await;
                result.stuck = u32::from(in_time.is_err());
                result
            })
        });
        let mut sum = LoadResult::default();
        for result in try_join_all(tasks).await? {
            sum.pairs.extend(result.pairs);
            sum.ended += result.ended;
            sum.all += result.all;
            sum.failed += result.failed;
            sum.stuck += result.stuck;
        }
        // While a server hangs, background work may not end.
        let _ = timeout(TIMEOUT, client.flush()).await;
        sum.cpu = cpu_time().saturating_sub(before);
        Ok(sum)
    }

    /// Each process has its own names. Some clients leave keys on a minority of the servers, which
    /// would slow down the next client.
    fn resource(self, task: usize) -> String {
        format!("{:07}:{}:{task}", process::id(), self.tasks)
    }
}

/// Runs one task until the window ends.
async fn run_task(
    client: &dyn LockClient,
    resource: &str,
    (from, until): (Instant, Instant),
    result: &mut LoadResult,
) {
    let mut start = Instant::now();
    while start < until {
        let released = client.pair(resource).await.unwrap_or(false);
        let ended = Instant::now();
        if released {
            result.all += 1;
            result.ended += u32::from(from <= ended && ended < until);
            if from <= start {
                result.pairs.push(ended - start);
            }
        } else {
            result.failed += 1;
            // The call may have failed without waiting.
            yield_now().await;
        }
        start = ended;
    }
}

/// The processor time of this process, including all its threads.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    // It starts at zero, so no part is negative.
    Duration::new(
        time.tv_sec.unsigned_abs(),
        time.tv_nsec.unsigned_abs() as u32,
    )
}

/// A task that has not ended this long after the window is stuck.
const TIMEOUT: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{client::ClientKind, worker::runtime};

    #[test]
    fn a_load_counts_the_pairs_of_its_tasks() {
        let ms = Duration::from_millis;
        let load = Load {
            tasks: 2,
            ramp: ms(20),
            window: ms(100),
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
            pairs,
            ended,
            all,
            failed,
            stuck,
            cpu,
        } = result;
        assert!(
            0 < ended && ended < all && pairs.len() < all as usize,
            "{ended} of {all}"
        );
        assert!(pairs.iter().sum::<Duration>() <= ms(2 * 100 + 100));
        assert_eq!((failed, stuck), (0, 0));
        assert!(cpu > Duration::ZERO);
    }
}
