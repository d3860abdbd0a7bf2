//! A call that is dropped at any of its polls leaves no key on any node.
//!
//! The simulation checks this for the calls of a plain lock.

use std::{
    future::Future,
    task::{Context, Poll, Waker},
};

use crate::support::{MS, Nodes, SECOND};
use futures::FutureExt;
use redlock_testkit::{CacheFault, Fault, MemoryCache, RequestKind};
use tokio::time::sleep;

/// Drops the future after each possible number of polls, and checks the nodes each time. Returns
/// the number of polls that the future needs to complete.
async fn cancel_everywhere<T, F: Future<Output = T>>(
    mut begin: impl AsyncFnMut() -> (Nodes, redlocks::Redlock),
    run: impl Fn(redlocks::Redlock) -> F,
) -> usize {
    for polls in 0.. {
        let (nodes, redlock) = begin().await;
        let mut future = Box::pin(run(redlock.clone()));
        let mut done = false;
        for _ in 0..polls {
            let mut context = Context::from_waker(Waker::noop());
            if let Poll::Ready(result) = future.as_mut().poll(&mut context) {
                drop(result);
                done = true;
                break;
            }
            // Lets at most one reply arrive.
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

/// Three nodes with different latencies of a few milliseconds.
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
async fn dropping_get_or_compute_leaves_no_key() {
    let polls = cancel_everywhere(slow_nodes, async |redlock: redlocks::Redlock| {
        let cache = MemoryCache::on_tokio();
        cache.fault_reads(CacheFault::Delay(2 * MS));
        cache.fault_writes(CacheFault::Delay(2 * MS));
        let request = redlock.get_or_compute(&cache, "r", SECOND);
        let found = request.run(async || {
            sleep(5 * MS).await;
            Ok::<_, &str>(String::from("value"))
        });
        found.await.unwrap();
    });
    assert!(polls.await > 10);
}

#[tokio::test(start_paused = true)]
async fn dropping_a_waiting_get_or_compute_leaves_no_key() {
    let polls = cancel_everywhere(slow_nodes, async |redlock: redlocks::Redlock| {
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
async fn dropping_lock_all_leaves_no_key() {
    let occupied = async || {
        let (nodes, redlock) = slow_nodes().await;
        // Hold one resource, so that the call is also cancelled while it waits.
        nodes.occupy([0, 2], "b", 30 * MS).await;
        (nodes, redlock)
    };
    let polls = cancel_everywhere(occupied, async |redlock: redlocks::Redlock| {
        let lock = redlock.lock_all(["a", "b", "c"]);
        let guard = lock.clone().timeout(500 * MS).await.unwrap();
        guard.extend(SECOND).await.unwrap();
        guard.release().await
    });
    assert!(polls.await > 20);
}

#[tokio::test(start_paused = true)]
async fn dropping_a_call_on_a_lease_leaves_no_key() {
    let polls = cancel_everywhere(slow_nodes, async |redlock: redlocks::Redlock| {
        let lease = redlock.lock("r").await.unwrap().into_lease();
        // Dropping a lease releases nothing, so this test does it.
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
