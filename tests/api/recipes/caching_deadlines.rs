//! Verifies that a cached value recovers from a brief fault while callers keep arriving and being
//! cancelled at their deadlines. Runs on in-memory nodes with an in-memory cache.

use std::{
    cell::RefCell,
    future::pending,
    ops::Range,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::join_all;
use redlock_testkit::{MemoryCache, SimRandom};
use redlocks::{Redlock, cache::ComputeError};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::caching::{RESOURCE, Setup};
use crate::support::{MS, Nodes, SECOND};

#[tokio::test(start_paused = true)]
async fn callers_with_equal_deadlines_recover_after_slow_computation() {
    for (processes, seed) in cases() {
        let service = Service::new(processes, seed);
        service.call(DEADLINE, DEADLINE + SECOND);
        sleep(10 * MS).await;
        let served_at = service.run_until_served(SECOND).await;
        service.assert_served(served_at, DEADLINE..DEADLINE + 3 * SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn callers_with_equal_deadlines_recover_after_crashed_holder() {
    for (processes, seed) in cases() {
        let service = Service::new(processes, seed);
        let ttl = 8 * SECOND;
        service.nodes.occupy([0, 1, 2], RESOURCE, ttl).await;
        let served_at = service.run_until_served(SECOND).await;
        service.assert_served(served_at, ttl..ttl + DEADLINE);
    }
}

/// Staggered starts make the processes' oldest callers reach their deadlines one after another.
#[tokio::test(start_paused = true)]
async fn processes_that_start_at_different_times_recover() {
    for seed in 0..3 {
        let mut service = Service::new(4, seed);
        service.start_interval = DEADLINE / 4;
        service.call(DEADLINE, DEADLINE + SECOND);
        sleep(10 * MS).await;
        let served_at = service.run_until_served(3 * SECOND).await;
        service.assert_served(served_at, DEADLINE..4 * DEADLINE);
    }
}

/// Every computation fails, so each caller eventually computes, in an order that isn't FIFO.
#[tokio::test(start_paused = true)]
async fn caller_that_yields_keeps_its_place() {
    let setup = Setup::new();
    let order = &RefCell::new(Vec::new());
    let calls = (0..30).map(|caller| {
        setup.request().run(async move || {
            order.borrow_mut().push(caller);
            sleep(10 * MS).await;
            Err::<String, _>("no")
        })
    });
    for result in join_all(calls).await {
        assert!(matches!(result, Err(ComputeError::Compute("no"))));
    }
    let order = order.take();
    assert!(!order.is_sorted(), "no caller yielded");
    for (turn, caller) in order.iter().enumerate() {
        let waiting = &order[turn..];
        let ends = [waiting.iter().min(), waiting.iter().max()];
        assert!(ends.contains(&Some(caller)), "turn {turn} of {order:?}");
    }
    let attempts = setup.nodes.memory(0).calls().acquire;
    assert_eq!(attempts, 30, "yielding must not cost an attempt");
    setup.assert_clean().await;
}

#[tokio::test(start_paused = true)]
async fn newest_caller_keeps_its_own_settings() {
    let setup = &Setup::new();
    let calls = (0..30).map(|caller| {
        let owner = format!("caller{caller}");
        let request = setup.request().configure_lock(|lock| lock.owner(&owner));
        request.run(async move || {
            sleep(10 * MS).await;
            let tokens = setup.nodes.tokens(RESOURCE).into_iter().flatten();
            let own = tokens.filter(|token| token.owner() == Some(&owner));
            Err::<String, _>(own.count())
        })
    });
    for result in join_all(calls).await {
        assert!(
            matches!(result, Err(ComputeError::Compute(2..))),
            "{result:?}"
        );
    }
    setup.assert_clean().await;
}

/// The newest caller is never polled again, so it must not keep a lock that is yielded to it.
#[tokio::test(start_paused = true)]
async fn unpolled_newest_caller_is_skipped() {
    let setup = Setup::new();
    let fail = async || {
        sleep(10 * MS).await;
        Err::<String, _>("no")
    };
    let mut older = pin!(join_all((0..30).map(|_| setup.request().run(fail))));
    assert!(timeout(MS, &mut older).await.is_err());
    let mut newest = Box::pin(setup.request().run(fail));
    assert!(timeout(MS, &mut newest).await.is_err());

    let started = Instant::now();
    for result in older.await {
        assert!(matches!(result, Err(ComputeError::Compute("no"))));
    }
    // The computations take 300 ms, and skipping a task takes up to half of the TTL.
    assert!(
        (500 * MS..SECOND).contains(&started.elapsed()),
        "{:?}",
        started.elapsed()
    );
    drop(newest);
    setup.assert_clean().await;
}

/// No caller is left to skip the newest one, so the lock expires before it's polled again.
#[tokio::test(start_paused = true)]
async fn yielded_lock_that_has_expired_is_acquired_again() {
    let setup = Setup::new();
    let other = setup.nodes.redlock();
    let count_keys = async || Err::<String, _>(setup.nodes.count_keys());
    let mut yields = 0;
    for _ in 0..20 {
        let computing = other.get_or_compute(&setup.cache, "k", SECOND);
        let mut computing = Box::pin(computing.run(pending::<Result<String, ()>>));
        let mut oldest = Box::pin(setup.request().run(count_keys));
        let mut newest = Box::pin(setup.request().run(count_keys));
        assert!(timeout(10 * MS, &mut computing).await.is_err());
        assert!(timeout(10 * MS, &mut oldest).await.is_err());
        assert!(timeout(10 * MS, &mut newest).await.is_err());

        drop(computing);
        yields += u32::from(timeout(100 * MS, oldest).await.is_err());
        sleep(2 * SECOND).await;
        let result = newest.await;
        assert!(
            matches!(result, Err(ComputeError::Compute(2..))),
            "{result:?}"
        );
    }
    assert!(yields > 0);
}

/// Newer callers keep arriving, and only the patient one has enough time.
#[tokio::test(start_paused = true)]
async fn patient_caller_finishes_computation_that_outlasts_other_deadlines() {
    for (processes, seed) in cases() {
        let service = Service::new(processes, seed);
        let computation = DEADLINE + SECOND;
        let (served_at, patient) = tokio::join!(service.run_until_served(computation), async {
            sleep(SECOND).await;
            service.call(GIVE_UP_AFTER, computation).await.unwrap()
        });
        assert!(patient, "{}: the patient caller failed", service.case);
        service.assert_served(served_at, computation..GIVE_UP_AFTER);
    }
}

/// Returns each combination of a process count and a seed.
fn cases() -> impl Iterator<Item = (usize, u64)> {
    [1, 4]
        .into_iter()
        .flat_map(|processes| (0..3).map(move |seed| (processes, seed)))
}

/// Processes with default settings whose handlers all need the same cached value.
struct Service {
    case: String,
    nodes: Nodes,
    cache: MemoryCache,
    processes: Vec<Redlock>,
    /// How long after the previous process each one receives its first call.
    start_interval: Duration,
    random: SimRandom,
    started: Instant,
    first_served: Arc<OnceLock<Instant>>,
}

impl Service {
    fn new(processes: usize, seed: u64) -> Self {
        let Setup { nodes, cache, .. } = Setup::new();
        let build = |_| nodes.builder().build().unwrap();
        Self {
            case: format!("{processes} processes, seed {seed}"),
            processes: (0..processes).map(build).collect(),
            nodes,
            cache,
            start_interval: MS,
            random: SimRandom::new(seed),
            started: Instant::now(),
            first_served: Arc::default(),
        }
    }

    /// Spawns a handler in a random process. It returns `true` if it got the value in time.
    fn call(&self, deadline: Duration, computation: Duration) -> JoinHandle<bool> {
        let intervals = self.started.elapsed().div_duration_f64(self.start_interval);
        let running = self.processes.len().min(1 + intervals as usize);
        let process = self.random.below(running as u64);
        let redlock = self.processes[process as usize].clone();
        let cache = self.cache.clone();
        let first_served = Arc::clone(&self.first_served);
        tokio::spawn(async move {
            let request = redlock.get_or_compute(&cache, "k", GIVE_UP_AFTER);
            let value = request.timeout(GIVE_UP_AFTER).run(async move || {
                sleep(computation).await;
                Ok::<_, &str>(String::new())
            });
            let is_served = matches!(timeout(deadline, value).await, Ok(Ok(_)));
            if is_served {
                first_served.get_or_init(Instant::now);
            }
            is_served
        })
    }

    /// Sends about 40 calls per second, and returns how long it took until any call was served.
    async fn run_until_served(&self, computation: Duration) -> Option<Duration> {
        while self.first_served.get().is_none() && self.started.elapsed() < GIVE_UP_AFTER {
            self.call(DEADLINE, computation);
            sleep(self.random.between(MS, 50 * MS)).await;
        }
        Some(self.first_served.get()?.duration_since(self.started))
    }

    #[track_caller]
    fn assert_served(&self, served_at: Option<Duration>, expected: Range<Duration>) {
        assert!(
            served_at.is_some_and(|at| expected.contains(&at)),
            "{}: first call served at {served_at:?}, expected {expected:?}",
            self.case
        );
    }
}

/// How long an ordinary handler may run before it is cancelled.
const DEADLINE: Duration = Duration::from_secs(5);

const GIVE_UP_AFTER: Duration = Duration::from_secs(60);
