//! Resetting a lock while its holder renews it: the key does not come back, and holders in the same
//! process are notified.

use std::time::Duration;

use futures::StreamExt;
use redlock_testkit::{Fault, RequestKind};
use redlocks::{
    Error, Guard, LossReason, Redlock, Renewal,
    node::{Delivery, FailureKind},
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::support::{MS, Nodes, SECOND};

const DOWN: Fault = Fault::Fail {
    kind: FailureKind::Unreachable,
    delivery: Delivery::NotSent,
};

/// Extends the lock until it is lost. Returns the number of extensions.
async fn extend_until_lost(guard: &Guard) -> u32 {
    let mut extended = 0;
    while guard.extend(8 * SECOND).await.is_ok() {
        extended += 1;
        sleep(100 * MS).await;
    }
    extended
}

/// The nodes delete the key at different times, and the holder restores it in between.
#[tokio::test(start_paused = true)]
async fn reset_all_also_removes_a_lock_that_is_being_renewed() {
    for (lists, releases) in [
        ([500, 1000], [0, 0]),
        ([0, 0], [300, 700]),
        ([500, 1000], [700, 300]),
    ] {
        let nodes = Nodes::new(3);
        let builder = nodes.builder().ttl(8 * SECOND).node_timeout(2 * SECOND);
        let holder = builder.renewal(Renewal::off()).build().unwrap();
        let operator = nodes.builder().node_timeout(2 * SECOND).build().unwrap();
        let guard = holder.lock("order:1").await.unwrap();
        assert!(holder.flush(FLUSH_TIMEOUT).await);
        for node in [0, 1] {
            nodes.script(
                node + 1,
                RequestKind::List,
                Fault::DelayRequest(lists[node] * MS),
            );
            let delay = Fault::DelayRequest(releases[node] * MS);
            nodes.script(node + 1, RequestKind::Release, delay);
        }
        let resetting = async {
            sleep(50 * MS).await;
            operator
                .reset_all("order:")
                .unwrap()
                .collect::<Vec<_>>()
                .await
        };
        let (results, lost) =
            futures::join!(resetting, timeout(5 * SECOND, extend_until_lost(&guard)));
        assert!(
            lost.is_ok(),
            "the lock is still held, {lists:?} {releases:?}"
        );
        assert!(!guard.is_valid());
        let mut labels: Vec<_> = results
            .iter()
            .map(|results| results.as_ref().unwrap().label().to_owned())
            .collect();
        labels.sort_unstable();
        // A node on which the key was restored is listed again.
        labels.dedup();
        assert_eq!(labels, ["a", "b", "c"]);
        assert!(holder.flush(FLUSH_TIMEOUT).await);
        assert_eq!(nodes.count_keys(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_hanging_node_does_not_delay_reset_all() {
    let nodes = Nodes::new(3);
    let redlock = nodes
        .builder()
        .ttl(60 * SECOND)
        .node_timeout(50 * MS)
        .build()
        .unwrap();
    let mut guards = Vec::new();
    for number in 0..100 {
        guards.push(redlock.lock(format!("order:{number}")).await.unwrap());
    }
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    nodes.memory(2).hang();
    let start = Instant::now();
    let results: Vec<_> = redlock.reset_all("order:").unwrap().collect().await;
    // Waiting for this node once for each lock would take 5 s.
    assert!(start.elapsed() < SECOND, "{:?}", start.elapsed());
    let errors = results
        .iter()
        .filter_map(|results| results.as_ref().err())
        .count();
    assert_eq!(results.len() - errors, 200);
    assert!((1..=3).contains(&errors), "{errors} errors");
    assert_eq!(
        nodes.memory(0).keys().len() + nodes.memory(1).keys().len(),
        0
    );
    assert!(
        guards.iter().all(|guard| !guard.is_valid()),
        "holders of this process must be notified"
    );
    nodes.memory(2).resume();
}

/// Only the tokens that were listed are removed.
#[tokio::test(start_paused = true)]
async fn reset_all_does_not_remove_the_next_holder() {
    let nodes = Nodes::new(3);
    let holder = nodes
        .builder()
        .ttl(60 * SECOND)
        .node_timeout(2 * SECOND)
        .build()
        .unwrap();
    let _guard = holder.lock("order:1").await.unwrap();
    assert!(holder.flush(FLUSH_TIMEOUT).await);
    // The last node's reply names the old holder, but arrives after a new holder has acquired the
    // lock.
    nodes.script(2, RequestKind::List, Fault::DelayReply(SECOND));
    let operator = nodes.builder().node_timeout(2 * SECOND).build().unwrap();
    let next = async {
        sleep(100 * MS).await;
        nodes
            .redlock()
            .lock("order:1")
            .ttl(60 * SECOND)
            .await
            .unwrap()
    };
    let (results, next) = futures::join!(
        operator.reset_all("order:").unwrap().collect::<Vec<_>>(),
        next
    );
    assert_eq!(results.len(), 3, "{results:?}");
    assert_eq!(nodes.tokens("order:1"), vec![Some(next.token().clone()); 3]);
}

async fn reset(redlock: &Redlock, all: bool) {
    if all {
        let results: Vec<_> = redlock.reset_all("r").unwrap().collect().await;
        assert_eq!(results.iter().filter(|results| results.is_ok()).count(), 3);
    } else {
        assert_eq!(redlock.reset("r").await.unwrap().removed(), 3);
    }
}

/// Starts a task that waits for the lock.
async fn start_waiter(redlock: &Redlock) -> JoinHandle<Result<Guard, Error>> {
    let redlock = redlock.clone();
    let waiting = tokio::spawn(async move { redlock.lock("r").timeout(50 * SECOND).await });
    sleep(100 * MS).await;
    waiting
}

/// Without a notification, the holder would notice only after 20 s, and the waiter after 5 s.
#[tokio::test(start_paused = true)]
async fn a_reset_notifies_the_holder_and_the_waiter_of_the_same_redlock() {
    for (all, renewal) in [
        (false, Renewal::every(20 * SECOND)),
        (true, Renewal::every(20 * SECOND)),
        (false, Renewal::off()),
    ] {
        let nodes = Nodes::new(3);
        let builder = nodes.builder().ttl(60 * SECOND).node_timeout(50 * MS);
        let redlock = builder.renewal(renewal).build().unwrap();
        let guard = redlock.lock("r").await.unwrap();
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        let waiting = start_waiter(&redlock).await;
        let start = Instant::now();
        reset(&redlock, all).await;
        assert!(!guard.is_valid());
        assert_eq!(guard.lost().await, LossReason::QuorumLost);
        let next = waiting.await.unwrap().unwrap();
        assert!(start.elapsed() < SECOND, "{:?}", start.elapsed());
        assert!(next.is_valid());
        assert_eq!(nodes.tokens("r"), vec![Some(next.token().clone()); 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_reset_the_next_waiter_waits_neither_for_the_grace_nor_for_the_minimum_hold() {
    for (grace, min_hold) in [(8 * SECOND, Duration::ZERO), (Duration::ZERO, 40 * SECOND)] {
        let nodes = Nodes::new(3);
        let builder = nodes.builder().ttl(60 * SECOND).node_timeout(50 * MS);
        let redlock = builder.grace(grace).build().unwrap();
        let guard = redlock.lock("r").min_hold(min_hold).await.unwrap();
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        let waiting = start_waiter(&redlock).await;
        let start = Instant::now();
        reset(&redlock, false).await;
        assert_eq!(guard.lost().await, LossReason::QuorumLost);
        let next = waiting.await.unwrap().unwrap();
        assert!(start.elapsed() < SECOND, "{:?}", start.elapsed());
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        assert!(next.is_valid());
        assert_eq!(nodes.tokens("r"), vec![Some(next.token().clone()); 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn resetting_one_resource_ends_a_lock_on_several() {
    let nodes = Nodes::new(3);
    let redlock = nodes
        .builder()
        .ttl(60 * SECOND)
        .node_timeout(50 * MS)
        .build()
        .unwrap();
    let both = redlock.lock_all(["a", "b"]).await.unwrap();
    let other = redlock.lock("c").await.unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(redlock.reset("b").await.unwrap().removed(), 3);
    assert!(!both.is_valid());
    assert!(other.is_valid(), "the reset must not affect other locks");
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert!(
        nodes.tokens("a").iter().all(Option::is_none),
        "the other resource must be released"
    );
}

/// A majority still has the key.
#[tokio::test(start_paused = true)]
async fn a_reset_on_a_minority_does_not_end_the_lock() {
    let nodes = Nodes::new(3);
    let redlock = nodes
        .builder()
        .ttl(60 * SECOND)
        .node_timeout(50 * MS)
        .build()
        .unwrap();
    let guard = redlock.lock("r").await.unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    for node in 0..2 {
        nodes.script(node, RequestKind::Reset, DOWN);
    }
    let reset = redlock.reset("r").await.unwrap();
    assert_eq!((reset.removed(), reset.is_complete()), (1, false));
    assert!(guard.is_valid());
    sleep(25 * SECOND).await;
    assert_eq!(
        nodes.tokens("r"),
        vec![Some(guard.token().clone()); 3],
        "the key must be restored"
    );
}
