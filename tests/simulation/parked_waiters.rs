//! Verifies mutual exclusion and progress under simulated faults when clients have so many
//! multi-resource waiters that they park some of them.

use std::{
    collections::HashMap,
    fmt,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    FutureExt,
    future::{Either, join_all, select},
};
use redlock_core::{
    AcquireFailure, Error, Event, EventKind, Lock, LockNode, Moment, NodeError, Observer, Redlock,
    Reply, Request, Resource, Retry,
};
use redlock_testkit::{SimClient, SimCluster, SimLink, SimRandom};
use redlocks_tests::FLUSH_TIMEOUT;

use crate::{
    harness::{
        Checks, Intercepted, Interceptor, Kind, MS, Recorder, SECOND, Scenario, index, seed_count,
    },
    multi_lock::{Persistence, network, schedule_faults},
};

#[test]
#[ignore = "slow"]
fn parked_waiters_are_exclusive_and_all_get_served() {
    let scenario = Scenario {
        workload: run,
        faults: Persistence::On,
        checks: Checks::All,
    };
    let totals = scenario.run(seed_count(100, 2_000));
    for event in [GRANTED_WHILE_PARKED, JOINED_QUEUE, TIMED_OUT_WHILE_PARKED] {
        totals.assert_saw(event);
    }
}

#[test]
#[ignore = "slow"]
fn data_loss_breaks_mutual_exclusion_among_parked_waiters() {
    let scenario = Scenario {
        workload: run,
        faults: Persistence::Off,
        checks: Checks::Only(Kind::TooManyHolders),
    };
    scenario.assert_finds_violation(100);
}

fn run(recorder: &Recorder, persistence: Persistence) {
    let sim = recorder.sim();
    let random = sim.random();
    let ttl = random.between(100 * MS, 300 * MS);
    let cluster = SimCluster::new(sim, [1, 3, 3, 5][index(random, 4)]);
    persistence.configure(&cluster);
    cluster.network(network(random, ttl));
    let clients: Vec<_> = (0..1 + index(random, 2)).map(|_| sim.client()).collect();
    let end = sim.now().saturating_add(ttl * 15);
    schedule_faults(sim, &cluster, &clients, (ttl, end), persistence);

    let mut tasks = Vec::new();
    for client in &clients {
        let calls = Calls::new(recorder);
        let redlock = redlock(&cluster, client, &calls, ttl);
        for _ in 0..60 + index(random, 30) {
            tasks.push(Arc::new(Task {
                client: client.clone(),
                redlock: redlock.clone(),
                recorder: recorder.clone(),
                calls: calls.clone(),
                number: tasks.len(),
                ttl,
            }));
        }
    }
    let flush = || {
        let flushes = tasks.iter().map(|task| task.redlock.flush(FLUSH_TIMEOUT));
        assert!(!sim.block_on(join_all(flushes)).contains(&false));
    };

    run_all(&tasks, |task| task.lock_until(end));
    flush();
    sim.advance(ttl * 2);
    run_all(&tasks, Task::lock_without_retries);
    flush();
    let leftover: usize = cluster.nodes().iter().map(|node| node.keys().len()).sum();
    if leftover > 0 && persistence == Persistence::On {
        recorder.fail(Kind::Leftover, format!("{leftover} keys were left behind"));
    }
}

/// Runs `work` for each task in its own client, and waits until all of them have finished.
fn run_all<F>(tasks: &[Arc<Task>], work: impl Fn(Arc<Task>) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let spawn = |task: &Arc<Task>| {
        let (work, finished) = work(Arc::clone(task)).remote_handle();
        task.client.spawn(work).unwrap();
        finished
    };
    let sim = tasks[0].recorder.sim();
    sim.block_on(join_all(tasks.iter().map(spawn)));
}

fn redlock(cluster: &SimCluster, client: &SimClient, calls: &Calls, ttl: Duration) -> Redlock {
    let nodes = cluster.links().into_iter().map(|link| Intercepted {
        link,
        interceptor: calls.clone(),
    });
    let seed = calls.recorder.sim().random().next_u64();
    Redlock::builder()
        .nodes(nodes)
        .ttl(ttl)
        .node_timeout(ttl / 4)
        .observer(calls.clone())
        .random(Arc::new(SimRandom::new(seed)))
        .runtime(client.to_runtime())
        .build()
        .expect("settings should be valid")
}

struct Task {
    client: SimClient,
    redlock: Redlock,
    recorder: Recorder,
    calls: Calls,
    number: usize,
    ttl: Duration,
}

impl Task {
    /// Keeps acquiring locks until `end`. Some calls time out or are cancelled.
    async fn lock_until(self: Arc<Self>, end: Moment) {
        while self.recorder.sim().now() < end {
            let (lock, marker) = self.random_lock();
            let timeout = self.random().between(self.ttl / 4, self.ttl * 10);
            let cancel_after = self.random().between(MS, self.ttl * 30);
            match self.acquire(lock.timeout(timeout), cancel_after).await {
                Some(Ok(())) if self.calls.is_parked(&marker) => {
                    self.recorder.saw(GRANTED_WHILE_PARKED);
                }
                Some(Err(error)) if error.is_contended() && self.calls.is_parked(&marker) => {
                    self.recorder.saw(TIMED_OUT_WHILE_PARKED);
                }
                Some(Ok(()) | Err(Error::TimedOut { .. })) | None => {}
                Some(Err(error)) => return self.recorder.fail(Kind::UnexpectedError, error),
            }
        }
    }

    /// Acquires one last lock after the faults have healed. The retry delay is so long that a
    /// parked waiter only succeeds if it is woken.
    async fn lock_without_retries(self: Arc<Self>) {
        let (lock, _) = self.random_lock();
        let lock = lock.retry(Retry::fixed(3_600 * SECOND).unlimited());
        let result = self.acquire(lock, 60 * SECOND).await;
        if !matches!(result, Some(Ok(()))) {
            let message = format!("task {} made no progress: {result:?}", self.number);
            self.recorder.fail(Kind::NoProgress, message);
        }
    }

    /// Acquires a lock and holds it briefly. Returns `None` if the call is cancelled first.
    async fn acquire(&self, lock: Lock, cancel_after: Duration) -> Option<Result<(), Error>> {
        let cancel = pin!(self.client.sleep(cancel_after));
        let guard = match select(lock.into_future(), cancel).await {
            Either::Left((Ok(guard), _)) => guard,
            Either::Left((Err(error), _)) => return Some(Err(error)),
            Either::Right(_) => return None,
        };
        self.recorder.acquired(self.number, &guard);
        let is_long = self.random().chance(0.1);
        let max_hold = if is_long { self.ttl * 2 } else { self.ttl / 4 };
        let hold = self.random().between(MS, max_hold);
        self.client.sleep(hold).await;
        self.recorder.release(guard).await;
        Some(Ok(()))
    }

    /// Returns a lock on one to three shared resources, and a marker for [`Calls`]. Only half of
    /// the locks include their marker, so that the others can share a task queue.
    fn random_lock(&self) -> (Lock, Resource) {
        let random = self.random();
        let marker = Resource::new(format!("{MARKER}{}", random.next_u64())).unwrap();
        let mut names: Vec<_> = (0..3).map(|_| random.below(50).to_string()).collect();
        if random.chance(0.5) {
            names.push(marker.to_string());
        }
        (self.redlock.lock_all(names), marker)
    }

    fn random(&self) -> &SimRandom {
        self.recorder.sim().random()
    }
}

/// Detects parked waiters from the outside, since any other waiter subscribes after its first
/// refusal. It identifies a call by its *marker*, a resource that no other call needs.
#[derive(Clone)]
struct Calls {
    recorder: Recorder,
    calls: Arc<Mutex<HashMap<Resource, Call>>>,
}

#[derive(Default)]
struct Call {
    refusals: u32,
    has_subscribed: bool,
}

impl Calls {
    fn new(recorder: &Recorder) -> Self {
        Self {
            recorder: recorder.clone(),
            calls: Arc::default(),
        }
    }

    fn is_parked(&self, marker: &Resource) -> bool {
        let calls = self.calls.lock().unwrap();
        calls.get(marker).is_some_and(|call| !call.has_subscribed)
    }
}

impl Observer for Calls {
    fn event(&self, event: &Event<'_>) {
        if let EventKind::AttemptFinished {
            failure: Some(AcquireFailure::Contended),
            ..
        } = event.kind
            && let Some(marker) = event.resources.iter().find(|name| is_marker(name))
        {
            let mut calls = self.calls.lock().unwrap();
            calls.entry(marker.clone()).or_default().refusals += 1;
        }
    }
}

impl Interceptor for Calls {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        link.call(request).await
    }

    fn before_subscribe(&self, resource: &Resource) {
        if let Some(call) = self.calls.lock().unwrap().get_mut(resource) {
            if call.refusals > 1 && !call.has_subscribed {
                self.recorder.saw(JOINED_QUEUE);
            }
            call.has_subscribed = true;
        }
    }
}

impl fmt::Debug for Calls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Calls").finish_non_exhaustive()
    }
}

fn is_marker(resource: &Resource) -> bool {
    resource.as_str().starts_with(MARKER)
}

const MARKER: &str = "call:";

const GRANTED_WHILE_PARKED: &str = "granted after being parked";
const JOINED_QUEUE: &str = "joined the queue after being parked";
const TIMED_OUT_WHILE_PARKED: &str = "timed out while parked";
