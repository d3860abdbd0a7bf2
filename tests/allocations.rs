//! Bounds on the memory of free locks, held locks and waiters, including that of the nodes.
//!
//! These tests are a program of their own, because counting replaces the global allocator.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

use std::{ops::Range, time::Duration};

use redlock_testkit::MemoryNode;
use redlocks::Redlock;
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::runtime::{Builder, Runtime};

#[test]
fn a_held_lock_needs_less_than_2_kb_and_its_release_frees_them() {
    let (tokio, redlock) = setup();
    let mut guards = Vec::with_capacity(MANY);
    let held = allocation_counter::measure(|| {
        tokio.block_on(async {
            for number in 0..MANY {
                guards.push(redlock.lock(format!("r{number:06}")).await.unwrap());
            }
        });
    });
    assert!(held.bytes_current < 2_000 * MANY as i64, "{held:?}");
    let released = allocation_counter::measure(|| {
        tokio.block_on(async {
            drop(guards);
            assert!(redlock.flush(FLUSH_TIMEOUT).await);
        });
    });
    // All allocations are freed, except those that happen only once.
    let left = held.count_current + released.count_current;
    assert!(left <= 20, "{left} allocations are left of {held:?}");
}

#[test]
fn a_free_lock_and_its_release_need_at_most_20_allocations() {
    let (tokio, redlock) = setup();
    let pair = || {
        tokio.block_on(async {
            let lock = redlock.lock("r").timeout(Duration::from_secs(60));
            assert!(lock.await.unwrap().release().await.is_released());
        });
    };
    pair();
    let pairs = allocation_counter::measure(|| (0..MANY).for_each(|_| pair()));
    assert!(pairs.count_total <= 20 * MANY as u64, "{pairs:?}");

    // Logging at `info` adds no allocations per cycle. No test in this binary may enable `debug`,
    // because tracing's maximum level is process-wide.
    let log = tracing_subscriber::fmt().with_max_level(tracing::Level::INFO);
    let _log = tracing::subscriber::set_default(log.finish());
    let logged = allocation_counter::measure(|| (0..MANY).for_each(|_| pair()));
    let limit = pairs.count_total + MANY as u64;
    assert!(logged.count_total < limit, "{logged:?} and {pairs:?}");
}

#[test]
fn a_waiter_needs_less_than_4_kb() {
    let (tokio, redlock) = setup();
    let guard = tokio.block_on(redlock.lock("r").into_future()).unwrap();
    let mut waiters = Vec::with_capacity(MANY);
    let waiting = allocation_counter::measure(|| {
        tokio.block_on(async {
            for _ in 0..MANY {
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
    assert!(waiting.bytes_current < 4_000 * MANY as i64, "{waiting:?}");
}

#[test]
fn locks_in_memory_do_not_grow_with_the_number_of_names() {
    let tokio = paused_runtime();
    let redlock = tokio.block_on(async { redlocks::memory::builder().build().unwrap() });
    // The client remembers the fencing tokens of up to 4,096 names.
    tokio.block_on(abandon_locks(&redlock, 0..4096));
    let more = || tokio.block_on(abandon_locks(&redlock, 4096..8192));
    let grown = allocation_counter::measure(more).bytes_current;
    assert!(grown < 100_000, "{grown} bytes");
}

/// Each name leaves behind a key that expires, a fence counter, and a subscription that has ended.
async fn abandon_locks(redlock: &Redlock, numbers: Range<u32>) {
    for number in numbers {
        let lock = redlock.lock(format!("order:{number}")).ttl(100 * MS);
        drop(lock.clone().fenced().await.unwrap().into_lease());
        lock.timeout(10 * MS).await.unwrap_err();
    }
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
}

/// A runtime with virtual time. It runs on this thread, because allocations are counted per thread.
fn paused_runtime() -> Runtime {
    Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap()
}

/// A runtime, and a `Redlock` with three nodes.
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

const MANY: usize = 1000;
const MS: Duration = Duration::from_millis(1);
