//! Verifies the memory cost of uncontended locks, held locks and waiters on in-memory nodes. The
//! limits include the nodes' own memory.
//!
//! These tests have their own binary because counting allocations replaces the global allocator.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::{ops::Range, sync::Arc, time::Duration};

use futures::FutureExt;
use redlock_testkit::MemoryNode;
use redlocks::{
    Redlock,
    node::{KeyState, LockNode, NodeError, Reply, Request, Resource, async_trait},
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::runtime::{Builder, Runtime};

#[test]
fn held_lock_uses_under_2_kb_and_release_frees_it() {
    let (tokio, redlock) = setup();
    tokio.block_on(async {
        let _guard = redlock.lock("first").await.unwrap();
        // Start the renewal task now, since it prunes its queue on startup, hiding any leak.
        tokio::task::yield_now().await;
    });
    assert!(tokio.block_on(redlock.flush(FLUSH_TIMEOUT)));
    let mut guards = Vec::with_capacity(COUNT);
    let held = allocation_counter::measure(|| {
        tokio.block_on(async {
            for number in 0..COUNT {
                guards.push(redlock.lock(format!("r{number:06}")).await.unwrap());
            }
            tokio::task::yield_now().await;
        });
    });
    assert!(held.bytes_current < 2_000 * COUNT as i64, "{held:?}");
    let released = allocation_counter::measure(|| {
        tokio.block_on(async {
            drop(guards);
            assert!(redlock.flush(FLUSH_TIMEOUT).await);
        });
    });
    // Only one-time allocations should remain.
    let leaked = held.count_current + released.count_current;
    assert!(leaked <= 20, "{leaked} allocations leaked out of {held:?}");
}

#[test]
fn released_locks_do_not_accumulate_in_renewal_queues() {
    let tokio = paused_runtime();
    let builder = Redlock::builder().node(NodeWithBackup(MemoryNode::named("a")));
    let redlock = builder.ttl(Duration::from_secs(3600)).build().unwrap();
    let cycle = || drop(tokio.block_on(async { redlock.lock("r").await.unwrap().release().await }));
    cycle();
    let cycles = allocation_counter::measure(|| (0..COUNT).for_each(|_| cycle()));
    assert!(cycles.count_current < COUNT as i64 / 2, "{cycles:?}");
}

/// A node whose locks are also scheduled for renewal on the background thread.
#[derive(Debug)]
struct NodeWithBackup(MemoryNode);

#[async_trait]
impl LockNode for NodeWithBackup {
    fn label(&self) -> &str {
        self.0.label()
    }

    fn backup(&self) -> Option<Arc<dyn LockNode>> {
        Some(Arc::new(self.0.clone()))
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        self.0.call(request).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.0.inspect(resource).await
    }
}

#[test]
fn uncontended_lock_cycle_allocates_at_most_20_times() {
    let (tokio, redlock) = setup();
    let cycle = || {
        tokio.block_on(async {
            let lock = redlock.lock("r").timeout(Duration::from_secs(60));
            assert!(lock.await.unwrap().release().await.is_released());
        });
    };
    cycle();
    let cycles = allocation_counter::measure(|| (0..COUNT).for_each(|_| cycle()));
    assert!(cycles.count_total <= 20 * COUNT as u64, "{cycles:?}");

    // Logging at `info` adds no allocations per cycle. No test in this binary may enable `debug`,
    // because tracing's maximum level is process-wide.
    let log = tracing_subscriber::fmt().with_max_level(tracing::Level::INFO);
    let _log = tracing::subscriber::set_default(log.finish());
    let logged = allocation_counter::measure(|| (0..COUNT).for_each(|_| cycle()));
    let limit = cycles.count_total + COUNT as u64;
    assert!(
        logged.count_total < limit,
        "logging added allocations: {logged:?}, up from {cycles:?}"
    );
}

#[test]
fn waiter_uses_under_4_kb() {
    let (tokio, redlock) = setup();
    let guard = tokio.block_on(redlock.lock("r").into_future()).unwrap();
    let mut waiters = Vec::with_capacity(COUNT);
    let waiting = allocation_counter::measure(|| {
        tokio.block_on(async {
            for _ in 0..COUNT {
                let mut waiter = redlock
                    .lock("r")
                    .timeout(Duration::from_secs(60))
                    .into_future();
                assert!(futures::poll!(&mut waiter).is_pending());
                waiters.push(waiter);
            }
        });
    });
    let _inside = tokio.enter();
    drop((waiters, guard));
    assert!(waiting.bytes_current < 4_000 * COUNT as i64, "{waiting:?}");
}

#[test]
fn cancelled_semaphore_tries_do_not_pile_up_while_the_runtime_is_blocked() {
    let (tokio, redlock) = setup();
    let semaphore = redlock.semaphore("s", 1);
    let _held = tokio.block_on(semaphore.acquire()).unwrap();
    // Nothing drives the runtime, so the read that these calls share never starts.
    let _inside = tokio.enter();
    let cancel_try = || assert!(semaphore.try_acquire().now_or_never().is_none());
    cancel_try();
    let cancelled = allocation_counter::measure(|| (0..COUNT).for_each(|_| cancel_try()));
    assert!(cancelled.count_current <= 20, "{cancelled:?}");
}

#[test]
fn memory_backend_does_not_leak_abandoned_locks() {
    let tokio = paused_runtime();
    let redlock = tokio.block_on(async { redlocks::memory::builder().build().unwrap() });
    // The client remembers the fencing tokens of up to 4,096 names.
    tokio.block_on(abandon_locks(&redlock, 0..4096));
    let more = || tokio.block_on(abandon_locks(&redlock, 4096..8192));
    let growth = allocation_counter::measure(more).bytes_current;
    assert!(growth < 100_000, "{growth} bytes");
}

/// Abandons one lock per name, leaving an expiring key, a fence counter and a closed subscription.
async fn abandon_locks(redlock: &Redlock, numbers: Range<u32>) {
    for number in numbers {
        let lock = redlock.lock(format!("order:{number}")).ttl(100 * MS);
        drop(lock.clone().fenced().await.unwrap().into_lease());
        lock.timeout(10 * MS).await.unwrap_err();
    }
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
}

/// Creates a runtime with virtual time. It's single-threaded because allocations are counted per
/// thread.
fn paused_runtime() -> Runtime {
    Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap()
}

/// Creates a runtime and a three-node client.
fn setup() -> (Runtime, Redlock) {
    let tokio = paused_runtime();
    let build = async {
        Redlock::builder()
            .nodes(MemoryNode::cluster(3))
            .build()
            .unwrap()
    };
    let redlock = tokio.block_on(build);
    (tokio, redlock)
}

const COUNT: usize = 1000;
const MS: Duration = Duration::from_millis(1);
