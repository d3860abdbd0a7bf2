//! Provides a simulated process with its own node list, and the workloads it runs.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use redlock_core::{Error, Guard, Lock, Moment, NoRuntime, Redlock, Renewal};
use redlock_testkit::{SimClient, SimCluster, SimLink, SimRandom, SimRuntime};

use super::{NodeList, TTL, WINDOW, Work, checker::Checker};
use crate::harness::{MS, SECOND};

pub(super) struct Process {
    sim: SimRuntime,
    client: SimClient,
    pub(super) links: Vec<SimLink>,
    pub(super) redlock: Redlock,
}

/// A process whose tasks are running.
pub(super) struct RunningProcess {
    process: Arc<Process>,
    is_stopping: Arc<AtomicBool>,
    tasks: Vec<BoxFuture<'static, Result<(), NoRuntime>>>,
}

/// One iteration of a task, which returns the event to count.
type Call = for<'a> fn(&'a Process, &'a Checker) -> BoxFuture<'a, Result<&'static str, Error>>;

/// The tasks that each process runs, with the maximum delay between calls in milliseconds.
const TASKS: [(Work, u32, Call); 5] = [
    (Work::FencedLocks, 200, |process, checker| {
        process.fenced_lock(0, checker).boxed()
    }),
    // Some of these resources never get locked between one rollout and the next.
    (Work::FencedLocks, 200, |process, checker| {
        let resource = process.sim.random().below(FENCED_RESOURCES);
        process.fenced_lock(resource, checker).boxed()
    }),
    (Work::Leases, 200, |process, checker| {
        process.lease(checker).boxed()
    }),
    (Work::MinimumHolds, 200, |process, checker| {
        process.minimum_hold(checker).boxed()
    }),
    (Work::Jobs, 400, |process, checker| {
        process.job(checker).boxed()
    }),
];

impl Process {
    /// Creates a process with up to 5 ms of extra latency to each node in `list`.
    pub(super) fn new(sim: &SimRuntime, cluster: &SimCluster, list: NodeList) -> Self {
        let all = cluster.links();
        let links: Vec<SimLink> = list.iter().map(|&node| all[node].clone()).collect();
        for link in &links {
            link.extra_latency(sim.random().between(Duration::ZERO, 5 * MS));
        }
        let client = sim.client();
        let redlock = Redlock::builder()
            .nodes(links.clone())
            .runtime(client.to_runtime())
            .random(Arc::new(SimRandom::new(sim.random().next_u64())))
            .ttl(TTL)
            .timeout(60 * SECOND)
            .build()
            .unwrap();
        Self {
            sim: sim.clone(),
            client,
            links,
            redlock,
        }
    }

    pub(super) fn start(self, work: Work, checker: &Arc<Checker>) -> RunningProcess {
        let process = Arc::new(self);
        let is_stopping = Arc::new(AtomicBool::new(false));
        let mut tasks = Vec::new();
        for (kind, max_delay, call) in TASKS {
            if work != Work::All && work != kind {
                continue;
            }
            let task_process = Arc::clone(&process);
            let checker = Arc::clone(checker);
            let is_stopping = Arc::clone(&is_stopping);
            let task = process.client.run(async move {
                while !is_stopping.load(Ordering::Relaxed) {
                    checker.returned(call(&task_process, &checker).await);
                    task_process.sleep_up_to(max_delay * MS).await;
                }
            });
            tasks.push(task.boxed());
        }
        RunningProcess {
            process,
            is_stopping,
            tasks,
        }
    }

    pub(super) async fn lock_each_fenced_resource(&self, checker: &Checker) {
        let calls = (0..FENCED_RESOURCES).map(|resource| self.fenced_lock(resource, checker));
        for result in join_all(calls).await {
            checker.returned(result);
        }
    }

    async fn fenced_lock(&self, resource: u64, checker: &Checker) -> Result<&'static str, Error> {
        let lock = self.redlock.lock(format!("account:{resource}"));
        let guard = lock.fenced().await?;
        checker.acquired(&guard, Moment::ORIGIN);
        checker.issued(guard.resource(), guard.fence());
        let needs_renewal = self.sim.random().chance(0.01);
        let (duration, event) = if needs_renewal {
            (TTL, "fenced lock, renewed")
        } else {
            (10 * MS, "fenced lock")
        };
        guard.while_held(self.client.sleep(duration)).await?;
        guard.release().await;
        Ok(event)
    }

    /// Acquires a lease, which stays valid after the process exits.
    async fn lease(&self, checker: &Checker) -> Result<&'static str, Error> {
        let lock = self.redlock.lock(self.random_resource("lease"));
        let Some(guard) = acquire_with_short_timeout(lock.renewal(Renewal::off())).await? else {
            return Ok("lease, taken");
        };
        checker.acquired(&guard, self.sim.now().saturating_add(guard.remaining()));
        drop(guard.into_lease());
        Ok("lease")
    }

    async fn minimum_hold(&self, checker: &Checker) -> Result<&'static str, Error> {
        let duration = TTL * 9 / 10;
        let kept_until = self.sim.now().saturating_add(duration);
        let lock = self.redlock.lock(self.random_resource("minimum"));
        let Some(guard) = acquire_with_short_timeout(lock.min_hold(duration)).await? else {
            return Ok("minimum hold, taken");
        };
        checker.acquired(&guard, kept_until);
        guard.release().await;
        Ok("minimum hold")
    }

    /// Runs the job for a tick that was due at most one window ago.
    async fn job(&self, checker: &Checker) -> Result<&'static str, Error> {
        let ticks = |duration: Duration| (duration.as_millis() / TICK.as_millis()) as u64;
        let latest = ticks(self.sim.now().since_origin());
        let tick = latest.saturating_sub(self.sim.random().below(ticks(WINDOW)));
        let once = self.redlock.once("report", tick, WINDOW);
        let Some((guard, mark)) = once.acquire().await? else {
            return Ok("job skipped");
        };
        checker.acquired(&guard, Moment::ORIGIN);
        // A job can always rerun if the process crashes before marking it done, so only count
        // marked jobs.
        mark.set().await?;
        checker.job_finished(tick);
        guard.release().await;
        Ok("job")
    }

    fn random_resource(&self, kind: &str) -> String {
        format!("{kind}:{}", self.sim.random().below(3))
    }

    async fn sleep_up_to(&self, max: Duration) {
        let duration = self.sim.random().between(Duration::ZERO, max);
        self.client.sleep(duration).await;
    }
}

impl RunningProcess {
    /// Kills the process immediately, leaving its keys and tickets on the nodes.
    pub(super) fn crash(self) {
        self.process.client.freeze(3600 * SECOND);
        self.process
            .links
            .iter()
            .for_each(SimLink::close_subscriptions);
    }

    /// Stops the process once its in-flight calls return. Background releases are lost.
    pub(super) async fn stop(mut self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        join_all(self.tasks.drain(..)).await;
        self.crash();
    }
}

/// Waits up to 50 ms for the lock, and returns `None` if another process holds it.
async fn acquire_with_short_timeout(lock: Lock) -> Result<Option<Guard>, Error> {
    match lock.timeout(50 * MS).await {
        Ok(guard) => Ok(Some(guard)),
        Err(error) if error.is_contended() => Ok(None),
        Err(error) => Err(error),
    }
}

const FENCED_RESOURCES: u64 = 30;
const TICK: Duration = Duration::from_millis(250);
