//! Tests resetting a lock that is being renewed, against in-memory nodes. The key must stay
//! deleted, and holders in the same process must be notified.

use std::time::Duration;

use futures::StreamExt;
use redlock_testkit::{Fault, MockLockNode, RequestKind};
use redlocks::{
    Error, Guard, LossReason, Redlock, Renewal,
    node::{Capability, Delivery, FailureKind, NodeInfo, Token, Vote},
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

/// Extends the lock until it is lost, and returns the number of successful extensions.
async fn extend_until_lost(guard: &Guard) -> u32 {
    let mut extended = 0;
    while guard.extend(8 * SECOND).await.is_ok() {
        extended += 1;
        sleep(100 * MS).await;
    }
    extended
}

/// `reset_all` removes the lock even if the nodes delete the key at different times and the holder
/// restores it in between.
#[tokio::test(start_paused = true)]
async fn reset_all_removes_lock_despite_concurrent_extensions() {
    for (list_delays, release_delays) in [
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
                Fault::DelayRequest(list_delays[node] * MS),
            );
            let delay = Fault::DelayRequest(release_delays[node] * MS);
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
            "the lock is still held, {list_delays:?} {release_delays:?}"
        );
        assert!(!guard.is_valid());
        let mut labels: Vec<_> = results
            .iter()
            .map(|result| result.as_ref().unwrap().label().to_owned())
            .collect();
        labels.sort_unstable();
        // A node appears more than once if its key was restored.
        labels.dedup();
        assert_eq!(labels, ["a", "b", "c"]);
        assert!(holder.flush(FLUSH_TIMEOUT).await);
        assert_eq!(nodes.count_keys(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn reset_is_incomplete_if_the_key_keeps_reappearing() {
    let token = Token::from_bytes(*b"holder").unwrap();
    let mut node = MockLockNode::new();
    node.expect_label().return_const("a".to_owned());
    node.expect_info()
        .return_const(NodeInfo::new().with(Capability::Admin));
    node.expect_reset().return_const(Ok(Some(token)));
    // Every release finds that the key has been restored.
    node.expect_call().returning(|_| Ok(Vote::granted().into()));

    let redlock = Redlock::builder().node(node).build().unwrap();
    let reset = redlock.reset("r").await.unwrap();
    assert!(!reset.is_complete(), "{reset}");
    assert!(reset.to_string().contains("keeps renewing"), "{reset}");
}

#[tokio::test(start_paused = true)]
async fn unresponsive_node_does_not_stall_reset_all() {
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
    // Waiting out the node timeout once per lock would take 5 seconds.
    assert!(start.elapsed() < SECOND, "{:?}", start.elapsed());
    let errors = results
        .iter()
        .filter_map(|result| result.as_ref().err())
        .count();
    assert_eq!(results.len() - errors, 200);
    assert_eq!(errors, 1, "only the first failure should be reported");
    assert_eq!(
        nodes.memory(0).keys().len() + nodes.memory(1).keys().len(),
        0
    );
    assert!(
        guards.iter().all(|guard| !guard.is_valid()),
        "local holders must be notified"
    );
    nodes.memory(2).resume();
}

#[tokio::test(start_paused = true)]
async fn reset_all_reports_a_failed_listing() {
    let nodes = Nodes::new(3);
    nodes.script(1, RequestKind::List, DOWN);
    let results: Vec<_> = nodes.redlock().reset_all("r").unwrap().collect().await;
    assert!(
        matches!(&results[..], [Err(error)] if error.label() == "b"),
        "{results:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn reset_all_stops_skipping_a_node_once_it_recovers() {
    let nodes = Nodes::new(3);
    // Each node lists a different lock, 10 ms after the previous node.
    for (node, resource, millis) in [(0, "r1", 10), (1, "r2", 20), (2, "r3", 30)] {
        nodes.occupy([node], resource, SECOND).await;
        nodes.script(node, RequestKind::List, Fault::DelayReply(millis * MS));
    }
    // The second node fails to delete `r1`, but recovers in time for `r2`.
    nodes.script(1, RequestKind::Release, DOWN);
    let mut results = nodes.redlock().reset_all("r").unwrap();
    results.next().await.unwrap().unwrap();
    results.next().await.unwrap().unwrap_err();

    // A renewal restores `r3` there, too late for the node's own listing.
    nodes.occupy([1], "r3", SECOND).await;
    assert!(results.all(async |result| result.is_ok()).await);
    assert_eq!(nodes.count_keys(), 0);
}

/// `reset_all` only removes the tokens that it listed.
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
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 3);
    } else {
        assert_eq!(redlock.reset("r").await.unwrap().removed(), 3);
    }
}

/// Spawns a task that waits for the lock.
async fn start_waiter(redlock: &Redlock) -> JoinHandle<Result<Guard, Error>> {
    let redlock = redlock.clone();
    let waiting = tokio::spawn(async move { redlock.lock("r").timeout(50 * SECOND).await });
    sleep(100 * MS).await;
    waiting
}

/// A reset notifies the client's own holder and waiter immediately. Without a notification, the
/// holder would take 20 seconds to notice, and the waiter 5 seconds.
#[tokio::test(start_paused = true)]
async fn reset_notifies_local_holder_and_waiter() {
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
async fn late_reply_to_reset_does_not_invalidate_next_local_holder() {
    let nodes = Nodes::new(1);
    let redlock = nodes.redlock();
    nodes.occupy([0], "r", 60 * SECOND).await;
    nodes.script(0, RequestKind::Reset, Fault::DelayReply(20 * MS));
    let (reset, next) = futures::join!(redlock.reset("r"), async {
        sleep(10 * MS).await;
        redlock.lock("r").await.unwrap()
    });
    assert_eq!(reset.unwrap().removed(), 1);
    next.check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn reset_bypasses_grace_period_and_min_hold() {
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
async fn reset_of_one_resource_invalidates_multi_lock() {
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

#[tokio::test(start_paused = true)]
async fn lock_survives_reset_all_if_a_quorum_fails_to_delete_it() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    for node in &nodes.0[..2] {
        node.set_rule(|kind, _| match kind {
            RequestKind::Release => DOWN,
            _ => Fault::None,
        });
    }
    let results: Vec<_> = redlock.reset_all("r").unwrap().collect().await;
    assert_eq!(results.iter().flatten().count(), 1, "{results:?}");
    assert!(guard.is_valid());
}

/// A lock survives a reset that reaches only a minority, because a quorum still has its key.
#[tokio::test(start_paused = true)]
async fn lock_survives_reset_on_minority() {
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
