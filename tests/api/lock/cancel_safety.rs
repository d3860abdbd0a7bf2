//! Tests cancel safety against in-memory nodes: dropping a future at any await point must not leak
//! a key.
//!
//! The simulation tests cover the same property for plain locks.

use std::{
    future::Future,
    task::{Context, Poll, Waker},
};

use crate::support::{MS, Nodes, SECOND};
use futures::FutureExt;
use redlock_testkit::{CacheFault, Fault, MemoryCache, RequestKind};
use tokio::time::sleep;

/// Drops the future after every possible number of polls, asserting each time that no key leaks.
/// Returns the number of polls it takes to complete.
async fn assert_cancel_safe<T, F: Future<Output = T>>(
    mut setup: impl AsyncFnMut() -> (Nodes, redlocks::Redlock),
    run: impl Fn(redlocks::Redlock) -> F,
) -> usize {
    for polls in 0.. {
        let (nodes, redlock) = setup().await;
        let mut future = Box::pin(run(redlock.clone()));
        let mut done = false;
        for _ in 0..polls {
            let mut context = Context::from_waker(Waker::noop());
            if let Poll::Ready(result) = future.as_mut().poll(&mut context) {
                drop(result);
                done = true;
                break;
            }
            // Let at most one reply arrive.
            sleep(MS).await;
        }
        drop(future);
        nodes.assert_clean(&redlock).await;
        if done {
            return polls;
        }
    }
    unreachable!("the future never completes")
}

/// Returns three nodes with different latencies of a few milliseconds, and a client for them.
async fn slow_nodes() -> (Nodes, redlocks::Redlock) {
    let nodes = Nodes::new(3);
    for (node, delay) in [(0, 3 * MS), (1, 5 * MS), (2, 9 * MS)] {
        nodes.0[node].set_rule(move |operation, _| match operation {
            RequestKind::Acquire => Fault::DelayReply(delay),
            _ => Fault::DelayRequest(delay),
        });
    }
    let redlock = nodes.redlock();
    (nodes, redlock)
}

#[tokio::test(start_paused = true)]
async fn get_or_compute_is_cancel_safe() {
    let polls = assert_cancel_safe(slow_nodes, async |redlock: redlocks::Redlock| {
        let cache = MemoryCache::on_tokio();
        cache.fault_reads(CacheFault::Delay(2 * MS));
        cache.fault_writes(CacheFault::Delay(2 * MS));
        let request = redlock.get_or_compute(&cache, "r", SECOND);
        let result = request.run(async || {
            sleep(5 * MS).await;
            Ok::<_, &str>(String::from("value"))
        });
        result.await.unwrap();
    });
    assert!(polls.await > 10);
}

#[tokio::test(start_paused = true)]
async fn contended_get_or_compute_is_cancel_safe() {
    let polls = assert_cancel_safe(slow_nodes, async |redlock: redlocks::Redlock| {
        let cache = MemoryCache::on_tokio();
        let get = || {
            redlock.get_or_compute(&cache, "r", SECOND).run(async || {
                sleep(20 * MS).await;
                Ok::<_, &str>(String::from("value"))
            })
        };
        let (one, two, three) = tokio::join!(get(), get(), get());
        assert_eq!([one, two, three].map(Result::unwrap), ["value"; 3]);
        assert_eq!(cache.writes(), 1);
    });
    assert!(polls.await > 20);
}

#[tokio::test(start_paused = true)]
async fn lock_all_is_cancel_safe() {
    let occupied = async || {
        let (nodes, redlock) = slow_nodes().await;
        // Hold one resource, so that the call is also cancelled while it waits.
        nodes.occupy([0, 2], "b", 30 * MS).await;
        (nodes, redlock)
    };
    let polls = assert_cancel_safe(occupied, async |redlock: redlocks::Redlock| {
        let lock = redlock.lock_all(["a", "b", "c"]);
        let guard = lock.clone().timeout(500 * MS).await.unwrap();
        guard.extend(SECOND).await.unwrap();
        guard.release().await
    });
    assert!(polls.await > 20);
}

#[tokio::test(start_paused = true)]
async fn lease_operations_are_cancel_safe() {
    let polls = assert_cancel_safe(slow_nodes, async |redlock: redlocks::Redlock| {
        let lease = redlock.lock("r").await.unwrap().into_lease();
        // Unlike a guard, a lease isn't released on drop, so the test has to release it.
        let release_on_drop = ReleaseOnDrop {
            redlock: redlock.clone(),
            lease: lease.clone(),
        };
        let lease = redlock.adopt(&lease).await.unwrap().into_lease();
        let lease = redlock.extend(&lease, SECOND).await.unwrap();
        redlock.release(&lease).await;
        drop(release_on_drop);
    });
    assert!(polls.await > 10);
}

/// Releases a lease when it is dropped.
struct ReleaseOnDrop {
    redlock: redlocks::Redlock,
    lease: redlocks::Lease,
}

impl Drop for ReleaseOnDrop {
    fn drop(&mut self) {
        // After the first poll, the background task finishes the release.
        let _ = self.redlock.release(&self.lease).now_or_never();
    }
}
