//! Tests a client's local FIFO wait queue and its fairness to other clients, against in-memory
//! nodes.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, future::join_all};
use redlock_testkit::{Fault, RequestKind};
use redlocks::{Error, Redlock};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::{Instant, sleep};

use crate::support::{MS, Nodes, SECOND};

#[tokio::test(start_paused = true)]
async fn local_queue_is_fifo_and_sends_no_extra_requests() {
    const TASKS: usize = 1000;
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let order = Arc::new(Mutex::new(Vec::new()));
    let tasks = (0..TASKS).map(|task| {
        let redlock = redlock.clone();
        let order = Arc::clone(&order);
        async move {
            let guard = redlock.lock("r").timeout(60 * SECOND).await.unwrap();
            order.lock().unwrap().push(task);
            sleep(MS).await;
            assert!(guard.release().await.is_released());
        }
    });
    // `join_all` polls the tasks in order, which determines their places in the queue.
    join_all(tasks).await;
    assert_eq!(*order.lock().unwrap(), (0..TASKS).collect::<Vec<_>>());
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    let calls = nodes.memory(0).calls();
    assert_eq!(
        (calls.acquire, calls.release),
        (1000, 1000),
        "contention must cause no additional requests"
    );
    assert_eq!(
        (calls.subscribe, calls.leave_queue),
        (0, 0),
        "local waiters must not need subscriptions"
    );
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_waiter_leaves_the_queue() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    let order = Arc::new(Mutex::new(Vec::new()));
    let wait = |name: usize| {
        let redlock = redlock.clone();
        let order = Arc::clone(&order);
        async move {
            let guard = redlock.lock("r").timeout(10 * SECOND).await.unwrap();
            order.lock().unwrap().push(name);
            guard.release().await;
        }
    };
    let mut waiting: Vec<_> = (0..5).map(|name| Some(tokio::spawn(wait(name)))).collect();
    sleep(MS).await;
    for cancelled in [0, 2, 4] {
        waiting[cancelled].take().unwrap().abort();
    }
    sleep(MS).await;
    guard.release().await;
    for task in waiting.into_iter().flatten() {
        task.await.unwrap();
    }
    assert_eq!(*order.lock().unwrap(), [1, 3]);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_local_waiter_does_not_delay_other_clients() {
    let nodes = Nodes::new(3);
    let local = nodes.redlock();
    let remote = nodes.redlock();
    let guard = local.lock("r").await.unwrap();
    let lock = local.lock("r");
    let mut next = lock.clone().timeout(10 * SECOND).into_future().boxed();
    assert!((&mut next).now_or_never().is_none());
    let waiting = tokio::spawn(async move { remote.lock("r").timeout(10 * SECOND).await });
    sleep(10 * MS).await;
    assert!(guard.release().await.is_released());
    // `next` has been handed the local lock but hasn't been polled since.
    drop(next);
    let start = Instant::now();
    drop(waiting.await.unwrap().unwrap());
    assert!(start.elapsed() < 10 * MS, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn fair_handoff_serves_remote_waiter_before_local_tasks() {
    let nodes = Nodes::new(3);
    let local = nodes.redlock();
    let remote = nodes.redlock();
    let holders = Arc::new(Mutex::new(Vec::new()));
    let guard = local.lock("r").await.unwrap();
    let acquire = |redlock: &Redlock, name: &'static str| {
        let redlock = redlock.clone();
        let holders = Arc::clone(&holders);
        tokio::spawn(async move {
            let guard = redlock.lock("r").timeout(60 * SECOND).await.unwrap();
            holders.lock().unwrap().push(name);
            sleep(MS).await;
            guard.release().await;
        })
    };
    let mut tasks: Vec<_> = (0..8).map(|_| acquire(&local, "here")).collect();
    tasks.push(acquire(&remote, "there"));
    sleep(10 * MS).await;
    nodes.memory(0).reset_calls();
    guard.release().await;
    join_all(tasks).await;
    let holders = holders.lock().unwrap().clone();
    let position = holders.iter().position(|name| *name == "there").unwrap();
    assert_eq!(position, 0, "{holders:?}");
}

#[tokio::test(start_paused = true)]
async fn client_acquiring_in_a_loop_does_not_starve_others() {
    let nodes = Nodes::new(3);
    let local = nodes.redlock();
    let remote = nodes.redlock();
    let count = Arc::new(AtomicUsize::new(0));
    let guard = local.lock("r").await.unwrap();
    let waiting = tokio::spawn(async move {
        for _ in 0..10 {
            let guard = remote.lock("r").timeout(10 * SECOND).await.unwrap();
            sleep(MS).await;
            guard.release().await;
        }
    });
    let looping = tokio::spawn({
        let count = Arc::clone(&count);
        async move {
            sleep(5 * MS).await;
            guard.release().await;
            loop {
                let guard = local.lock("r").timeout(10 * SECOND).await.unwrap();
                count.fetch_add(1, Ordering::Relaxed);
                sleep(MS).await;
                guard.release().await;
            }
        }
    });
    waiting.await.unwrap();
    looping.abort();
    let count = count.load(Ordering::Relaxed);
    assert!(
        (5..=20).contains(&count),
        "the looping client acquired {count} times to the other client's 10"
    );
}

/// With two nodes, an attempt waits for both replies. The first refusal decides the attempt, but it
/// takes both to show that a single client holds the lock.
#[tokio::test(start_paused = true)]
async fn two_node_attempt_awaits_both_replies_to_identify_holder() {
    let nodes = Nodes::new(2);
    for (node, delay) in nodes.0.iter().zip([4 * MS, 5 * MS]) {
        node.set_rule(move |_, _| Fault::DelayReply(delay));
    }
    let local = nodes.redlock();
    let remote = nodes.redlock();
    let guard = local.lock("r").ttl(20 * SECOND).await.unwrap();
    let waiting = tokio::spawn(async move { remote.lock("r").timeout(10 * SECOND).await });
    sleep(4 * SECOND).await;
    assert_eq!(
        nodes.memory(0).calls().acquire,
        4,
        "the waiter must not poll when it knows the holder"
    );
    guard.release().await;
    drop(waiting.await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn timeout_applies_while_queued() {
    let nodes = Nodes::new(3);
    let redlock = nodes.builder().anonymous().build().unwrap();
    let _guard = redlock.lock("r").ttl(60 * SECOND).await.unwrap();
    nodes.memory(0).reset_calls();
    let start = Instant::now();
    let error = redlock.lock("r").timeout(2 * SECOND).await.unwrap_err();
    assert!(start.elapsed() <= 2 * SECOND && start.elapsed() >= 1900 * MS);
    assert!(matches!(error, Error::TimedOut { .. }));
    let message = "could not acquire \"r\" within 2s: queued behind other holders or waiters";
    assert_eq!(error.to_string(), message);

    assert_eq!(nodes.memory(0).calls().acquire, 0);
    let error = redlock.lock("r").timeout(Duration::ZERO).await.unwrap_err();
    assert!(
        error.to_string().contains("held by another client on a, b"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn leaked_guard_blocks_queue_only_until_expiry() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    std::mem::forget(redlock.lock("r").await.unwrap());
    let start = Instant::now();
    let next = redlock.lock("r").timeout(5 * SECOND).await.unwrap();
    assert!(start.elapsed() <= 1005 * MS, "{:?}", start.elapsed());
    next.release().await;
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn lease_release_wakes_local_waiters() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let lease = redlock.lock("r").await.unwrap().into_lease();
    let waiting = tokio::spawn({
        let redlock = redlock.clone();
        async move { redlock.lock("r").timeout(5 * SECOND).await }
    });
    sleep(10 * MS).await;
    let start = Instant::now();
    redlock.release(&lease).await;
    drop(waiting.await.unwrap().unwrap());
    assert!(start.elapsed() < 10 * MS, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn cancelled_release_still_wakes_the_next_waiter() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    for polls in 0..2 {
        let guard = redlock.lock("r").await.unwrap();
        let waiting = tokio::spawn({
            let redlock = redlock.clone();
            async move { redlock.lock("r").timeout(900 * MS).await }
        });
        sleep(MS).await;
        for node in 0..3 {
            nodes.script(node, RequestKind::Release, Fault::DelayReply(20 * MS));
        }
        let mut release = Box::pin(guard.release());
        for _ in 0..polls {
            assert!((&mut release).now_or_never().is_none());
        }
        drop(release);
        waiting.await.unwrap().unwrap().release().await;
        nodes.assert_clean(&redlock).await;
    }
}

#[tokio::test(start_paused = true)]
async fn reentrant_acquire_bypasses_queue() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let owner = redlock.lock("r").reentrant();
    let outer = owner.acquire().await.unwrap();
    let other = tokio::spawn({
        let redlock = redlock.clone();
        async move { redlock.lock("r").timeout(900 * MS).await }
    });
    sleep(MS).await;
    let inner = owner.acquire().now_or_never().unwrap().unwrap();
    assert_eq!(inner.depth(), 2);
    drop(outer);
    sleep(100 * MS).await;
    assert!(!other.is_finished());
    drop(inner);
    assert!(other.await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn tasks_sharing_reentrant_lock_acquire_together() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    let owner = redlock.lock("r").reentrant();
    let tasks: Vec<_> = (0..5)
        .map(|_| {
            let owner = owner.clone();
            tokio::spawn(async move { owner.acquire().await.unwrap() })
        })
        .collect();
    let last = tokio::spawn({
        let redlock = redlock.clone();
        async move { redlock.lock("r").timeout(5 * SECOND).await.unwrap() }
    });
    sleep(10 * MS).await;
    guard.release().await;
    let guards: Vec<_> = join_all(tasks)
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect();
    assert_eq!(guards[0].depth(), 5);
    drop(guards);
    assert!(last.await.unwrap().is_valid());
}

#[tokio::test(start_paused = true)]
async fn clients_retry_promptly_after_split_vote() {
    let nodes = Nodes::new(3);
    let redlocks: Vec<_> = (0..6).map(|_| nodes.redlock()).collect();
    for node in 0..3_usize {
        for (client, _) in redlocks.iter().enumerate() {
            // Each client reaches a different node first.
            let delay = if client % 3 == node {
                Duration::ZERO
            } else {
                MS
            };
            nodes.script(node, RequestKind::Acquire, Fault::DelayRequest(delay));
        }
    }
    let start = Instant::now();
    let tasks = redlocks.iter().map(|redlock| async move {
        let guard = redlock.lock("r").timeout(5 * SECOND).await.unwrap();
        guard.release().await;
    });
    join_all(tasks).await;
    assert!(start.elapsed() < 500 * MS, "{:?}", start.elapsed());
    nodes.assert_clean(&redlocks[0]).await;
}
