//! The costs of locks in this process: allocations, clock readings, and the memory of held locks and waiters.
//!
//! Unlike times, these numbers do not depend on the machine. Counts must match exactly. Sizes may be up to 20 % larger,
//! because they depend on the compiler.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use redlock_testkit::{Fault, FaultyNode, MemoryNode, RequestKind};
use redlocks::{
    Redlock, RedlockBuilder,
    observe::Observer,
    runtime::{Moment, NoRuntime, Runtime, TokioRuntime},
};
use tokio::runtime;

/// Counts clock readings and timers.
#[derive(Debug, Default)]
struct CountingRuntime {
    runtime: TokioRuntime,
    readings: AtomicU64,
    timers: AtomicU64,
}

impl Runtime for CountingRuntime {
    fn now(&self) -> Moment {
        self.readings.fetch_add(1, Ordering::Relaxed);
        self.runtime.now()
    }

    fn sleep_until(&self, deadline: Moment) -> BoxFuture<'static, ()> {
        self.timers.fetch_add(1, Ordering::Relaxed);
        self.runtime.sleep_until(deadline)
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) -> Result<(), NoRuntime> {
        self.runtime.spawn(task)
    }
}

/// The average cost of a round.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Cost {
    allocations: u64,
    bytes: u64,
    readings: u64,
}

impl Cost {
    /// Whether the counts are equal, and the size is at most 20 % larger.
    fn matches(self, expected: Self) -> bool {
        let Self { allocations, bytes, readings } = expected;
        self.allocations == allocations
            && self.readings == readings
            && self.bytes <= bytes + bytes / 5
    }
}

/// A runtime on this thread, with virtual time.
fn runtime() -> runtime::Runtime {
    runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
}

/// Measures the average cost of a round with this number of nodes.
fn cost(
    nodes: usize,
    settings: impl Fn(RedlockBuilder) -> RedlockBuilder,
    round: impl AsyncFn(&Redlock),
) -> Cost {
    let tokio = runtime();
    let clock = Arc::new(CountingRuntime::default());
    let redlock = tokio.block_on(async {
        let runtime = Arc::<CountingRuntime>::clone(&clock);
        let builder = Redlock::builder().nodes(MemoryNode::cluster(nodes)).runtime(runtime);
        settings(builder).build().unwrap()
    });
    let rounds = |times| {
        tokio.block_on(async {
            for _ in 0..times {
                round(&redlock).await;
                redlock.settled().await;
            }
        });
    };
    // The first rounds include allocations that happen only once.
    rounds(ROUNDS);
    let before = clock.readings.load(Ordering::Relaxed);
    let counted = allocation_counter::measure(|| rounds(ROUNDS));
    let readings = clock.readings.load(Ordering::Relaxed) - before;
    Cost {
        allocations: counted.count_total / ROUNDS,
        bytes: counted.bytes_total / ROUNDS,
        readings: readings / ROUNDS,
    }
}

async fn acquire_and_release(redlock: &Redlock) {
    redlock.lock("r").await.unwrap().release().await;
}

async fn acquire_and_drop(redlock: &Redlock) {
    drop(redlock.lock("r").await.unwrap());
}

async fn acquire_while_held(redlock: &Redlock) {
    let guard = redlock.lock("r").await.unwrap();
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_none());
    guard.release().await;
}

async fn acquire_and_extend(redlock: &Redlock) {
    let mut guard = redlock.lock("r").await.unwrap();
    guard.extend(Duration::from_secs(20)).await.unwrap();
    guard.release().await;
}

/// The default settings.
fn with_defaults(builder: RedlockBuilder) -> RedlockBuilder {
    builder
}

/// An observer that ignores all events.
#[derive(Debug)]
struct EmptyObserver;

impl Observer for EmptyObserver {}

fn with_observer(builder: RedlockBuilder) -> RedlockBuilder {
    builder.observer(EmptyObserver)
}

/// Each node gets two requests, and allocates a future for each. The other allocations are the name of the resource, the
/// future of the caller, the queue permit, the ID of the lock, the state of the guard, and the two fan-outs.
#[test]
fn the_cost_of_an_acquire_and_a_release_is_unchanged() {
    for (nodes, allocations, bytes, readings) in
        [(1, 9, 4_300, 3), (3, 13, 5_000, 4), (5, 17, 5_700, 5)]
    {
        let expected = Cost { allocations, bytes, readings };
        let cost_of = |nodes, settings: fn(RedlockBuilder) -> RedlockBuilder| {
            cost(nodes, settings, acquire_and_release)
        };
        let measured = cost_of(nodes, with_defaults);
        assert!(measured.matches(expected), "{nodes} nodes: {measured:?}, expected {expected:?}");
        // The measurement must detect the extra cost of an observer, and of an additional node.
        let observed = cost_of(nodes, with_observer);
        assert!(!observed.matches(expected), "{nodes} nodes: {observed:?}");
        let larger = cost_of(nodes + 1, with_defaults);
        assert!(!larger.matches(expected), "{nodes} + 1 nodes: {larger:?}");
    }
}

#[test]
fn the_costs_of_other_calls_are_unchanged() {
    let check = |cost: Cost, allocations, bytes, readings| {
        let expected = Cost { allocations, bytes, readings };
        assert!(cost.matches(expected), "{cost:?}, expected {expected:?}");
    };
    // Three of these are for waiting until the background task has released the lock.
    check(cost(3, with_defaults, acquire_and_drop), 21, 7_000, 5);
    check(cost(3, with_defaults, acquire_while_held), 23, 5_660, 8);
    check(cost(3, with_defaults, acquire_and_extend), 17, 6_000, 9);
}

/// The background task reads the clock whenever it wakes up to renew locks.
#[test]
fn a_short_lock_does_not_wake_the_background_task() {
    let then_yield = async |redlock: &Redlock| {
        acquire_and_release(redlock).await;
        tokio::task::yield_now().await;
    };
    assert_eq!(cost(1, with_defaults, then_yield), cost(1, with_defaults, acquire_and_release));
}

#[test]
fn requests_share_their_timers() {
    let clock = Arc::new(CountingRuntime::default());
    runtime().block_on(async {
        let node = FaultyNode::new(MemoryNode::named("a"), Arc::new(TokioRuntime::new()));
        for kind in [RequestKind::Acquire, RequestKind::Release] {
            node.script(kind, [Fault::DelayReply(Duration::from_millis(1)); 100]);
        }
        let builder = Redlock::builder().node(node).node_timeout(Duration::from_millis(500));
        let redlock = builder.runtime(Arc::clone(&clock)).build().unwrap();
        for _ in 0..100 {
            acquire_and_release(&redlock).await;
        }
    });
    assert_eq!(clock.timers.load(Ordering::Relaxed), 2, "one for the nodes, and one for renewals");
}

#[test]
fn an_observer_has_a_measurable_cost() {
    let (with, without) =
        (cost(3, with_observer, acquire_and_release), cost(3, with_defaults, acquire_and_release));
    assert!(with.allocations > without.allocations, "{with:?}, {without:?}");
    assert!(with.bytes > without.bytes, "{with:?}, {without:?}");
    assert!(with.readings > without.readings, "{with:?}, {without:?}");
}

/// The memory of each of many locks or waiters, including that of the nodes.
#[derive(Clone, Copy, Debug)]
struct Memory {
    /// Allocations per 100 locks or waiters. Some are shared, so the count for one is a fraction.
    allocations: i64,
    bytes: i64,
}

impl Memory {
    fn of_each(measured: &allocation_counter::AllocationInfo) -> Self {
        let allocations = measured.count_current * 100 / MANY as i64;
        Self { allocations, bytes: measured.bytes_current / MANY as i64 }
    }

    /// Whether there are at most 5 % more allocations, and the size is at most 20 % larger.
    fn matches(self, expected: Self) -> bool {
        let Self { allocations, bytes } = expected;
        self.allocations <= allocations + allocations / 20 && self.bytes <= bytes + bytes / 5
    }
}

fn redlock(settings: impl Fn(RedlockBuilder) -> RedlockBuilder) -> Redlock {
    settings(Redlock::builder().nodes(MemoryNode::cluster(3))).build().unwrap()
}

/// Measures the memory of a held lock. It is the same with an observer.
fn held_lock() -> Memory {
    let tokio = runtime();
    let redlock = tokio.block_on(async { redlock(with_defaults) });
    let mut guards = Vec::with_capacity(MANY);
    let measured = allocation_counter::measure(|| {
        tokio.block_on(async {
            for number in 0..MANY {
                guards.push(redlock.lock(format!("r{number:06}")).await.unwrap());
            }
        });
    });
    let memory = Memory::of_each(&measured);
    let left = allocation_counter::measure(|| {
        tokio.block_on(async {
            drop(guards);
            redlock.settled().await;
        });
    });
    // All allocations are freed, except those that happen only once.
    let freed = -left.count_current;
    assert!(freed >= measured.count_current - 20, "only {freed} freed of {measured:?}");
    memory
}

/// Measures the memory of a waiter.
fn waiter(settings: impl Fn(RedlockBuilder) -> RedlockBuilder) -> Memory {
    let tokio = runtime();
    let redlock = tokio.block_on(async { redlock(settings) });
    let guard = tokio.block_on(redlock.lock("r").into_future()).unwrap();
    let mut waiting = Vec::with_capacity(MANY);
    let measured = allocation_counter::measure(|| {
        tokio.block_on(async {
            for _ in 0..MANY {
                let lock = redlock.lock("r").timeout(Duration::from_secs(60));
                let mut acquired = lock.into_future();
                assert!(futures::poll!(&mut acquired).is_pending());
                waiting.push(acquired);
            }
        });
    });
    let _inside = tokio.enter();
    drop((waiting, guard));
    Memory::of_each(&measured)
}

#[test]
fn differences_are_noticed() {
    let expected = Cost { allocations: 10, bytes: 100, readings: 3 };
    assert!(expected.matches(expected) && Cost { bytes: 120, ..expected }.matches(expected));
    assert!(!Cost { bytes: 121, ..expected }.matches(expected));
    assert!(!Cost { allocations: 11, ..expected }.matches(expected));
    assert!(!Cost { readings: 4, ..expected }.matches(expected));
    // A lower count must be noticed too, so that the expected value is updated.
    assert!(!Cost { allocations: 9, ..expected }.matches(expected));
    let expected = Memory { allocations: 400, bytes: 1_000 };
    assert!(Memory { allocations: 420, bytes: 1_200 }.matches(expected));
    assert!(!Memory { allocations: 421, ..expected }.matches(expected));
    assert!(!Memory { bytes: 1_201, ..expected }.matches(expected));
}

#[test]
fn the_memory_of_a_held_lock_is_unchanged() {
    let expected = Memory { allocations: 464, bytes: 1_348 };
    let memory = held_lock();
    assert!(memory.matches(expected), "{memory:?}, expected {expected:?}");
}

#[test]
fn the_memory_of_a_waiter_is_unchanged() {
    let expected = Memory { allocations: 516, bytes: 3_130 };
    let memory = waiter(with_defaults);
    assert!(memory.matches(expected), "{memory:?}, expected {expected:?}");
    let observed = waiter(with_observer);
    assert!(!observed.matches(expected), "{observed:?}");
}

const ROUNDS: u64 = 100;
const MANY: usize = 1000;
