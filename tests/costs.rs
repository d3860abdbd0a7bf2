//! Bounds on the memory of held locks and waiters, including that of the nodes.

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

use std::time::Duration;

use redlock_testkit::MemoryNode;
use redlocks::Redlock;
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
            redlock.settled().await;
        });
    });
    // All allocations are freed, except those that happen only once.
    let left = held.count_current + released.count_current;
    assert!(left <= 20, "{left} allocations are left of {held:?}");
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

/// Three nodes, and a runtime with virtual time. It runs on this thread, because allocations are
/// counted per thread.
fn setup() -> (Runtime, Redlock) {
    let tokio = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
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
