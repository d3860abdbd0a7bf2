//! Notifications wake the waiters of other clients.

use std::sync::Arc;

use redlock_testkit::{Fault, RequestKind};
use redlocks::{
    Error, Renewal, Retry,
    node::{Capability, FailureKind, Resource},
    observe::Observer,
    runtime::{Runtime, TokioRuntime},
};
use tokio::time::{Instant, sleep};

use super::warnings::WarningLog;
use crate::support::{MS, Nodes, SECOND};

fn resource(name: &str) -> Resource {
    Resource::new(name).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_release_wakes_a_waiter_of_another_client() {
    let nodes = Nodes::new(3);
    let here = nodes.redlock();
    let there = nodes.redlock();
    let guard = here.lock("r").await.unwrap();
    let start = Instant::now();
    let waiting = tokio::spawn(async move { there.lock("r").timeout(SECOND).await });
    sleep(300 * MS).await;
    // One acquire by the holder, and three by the waiter: before and after it has subscribed, and
    // after a possible throttle interval.
    assert_eq!(nodes.memory(0).calls().acquire, 4, "the waiter is polling");
    guard.release().await;
    let next = waiting.await.unwrap().unwrap();
    assert!(start.elapsed() < 310 * MS, "{:?}", start.elapsed());
    assert!(
        nodes.memory(0).subscription_count(&resource("r")) == 0,
        "the subscription has not ended"
    );
    next.release().await;
    nodes.assert_clean(&here).await;
}

#[tokio::test(start_paused = true)]
async fn a_dropped_guard_and_a_lost_lock_wake_waiters() {
    let nodes = Nodes::new(3);
    let here = nodes.redlock();
    let there = nodes.redlock();
    let guard = here.lock("r").await.unwrap();
    let waiting = tokio::spawn({
        let there = there.clone();
        async move { there.lock("r").timeout(SECOND).await }
    });
    sleep(10 * MS).await;
    let start = Instant::now();
    drop(guard);
    let guard = waiting.await.unwrap().unwrap();
    assert!(start.elapsed() < 10 * MS, "{:?}", start.elapsed());

    // Two nodes lose the key. The holder notices when it extends the lock, and deletes the key on
    // the third node.
    let waiting = tokio::spawn(async move { here.lock("r").timeout(SECOND).await });
    sleep(10 * MS).await;
    nodes.memory(0).evict(&resource("r"));
    nodes.memory(1).evict(&resource("r"));
    let guard = guard;
    assert!(matches!(
        guard.extend(SECOND).await,
        Err(Error::Lost { .. })
    ));
    let start = Instant::now();
    drop(waiting.await.unwrap().unwrap());
    assert!(start.elapsed() < 10 * MS, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn without_notifications_a_waiter_tries_when_the_lock_expires() {
    let nodes = Nodes::new(3);
    let here = nodes.redlock();
    let there = nodes.redlock();
    for node in 0..3 {
        nodes.memory(node).drop_notifications(u64::MAX);
    }
    let start = Instant::now();
    std::mem::forget(here.lock("r").await.unwrap());
    let guard = there.lock("r").timeout(5 * SECOND).await.unwrap();
    let took = start.elapsed();
    assert!(took >= SECOND && took <= SECOND + 5 * MS, "{took:?}");
    assert_eq!(nodes.memory(0).calls().acquire, 5);
    guard.release().await;

    // The same applies if the notification of a release is lost.
    let guard = here.lock("r").await.unwrap();
    let start = Instant::now();
    let waiting = tokio::spawn(async move { there.lock("r").timeout(5 * SECOND).await });
    sleep(100 * MS).await;
    guard.release().await;
    drop(waiting.await.unwrap().unwrap());
    assert!(start.elapsed() <= SECOND + 5 * MS, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn late_and_repeated_notifications_only_cause_attempts() {
    let nodes = Nodes::new(3);
    let here = nodes.redlock();
    let there = nodes.redlock();
    for node in 0..3 {
        nodes.memory(node).duplicate_notifications(u64::MAX);
    }
    nodes.memory(2).hold_notifications();
    let guard = here.lock("r").await.unwrap();
    let waiting = tokio::spawn({
        let there = there.clone();
        async move { there.lock("r").timeout(SECOND).await }
    });
    sleep(10 * MS).await;
    guard.release().await;
    let guard = waiting.await.unwrap().unwrap();
    let again = tokio::spawn(async move { here.lock("r").timeout(SECOND).await });
    sleep(10 * MS).await;
    nodes.memory(2).deliver_notifications();
    sleep(100 * MS).await;
    assert!(guard.is_valid());
    let attempts = nodes.memory(0).calls().acquire;
    assert!(attempts <= 7, "{attempts} attempts");
    guard.release().await;
    drop(again.await.unwrap().unwrap());
}

/// The waiter missed the release, because it had no subscription at the time.
#[tokio::test(start_paused = true)]
async fn a_waiter_tries_again_after_it_has_resubscribed() {
    let nodes = Nodes::new(3);
    let here = nodes.redlock();
    let there = nodes.redlock();
    let guard = here.lock("r").ttl(30 * SECOND).await.unwrap();
    let waiting = tokio::spawn(async move {
        there
            .lock("r")
            .retry(Retry::fixed(20 * SECOND))
            .timeout(60 * SECOND)
            .await
    });
    sleep(10 * MS).await;
    for node in 0..3 {
        nodes.memory(node).drop_notifications(u64::MAX);
        nodes.memory(node).close_subscriptions();
    }
    let start = Instant::now();
    guard.release().await;
    drop(waiting.await.unwrap().unwrap());
    assert!(start.elapsed() <= 100 * MS, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn without_notifications_the_retry_policy_applies_and_only_a_node_that_could_notify_warns() {
    let nodes = Nodes::new(3);
    nodes.memory(0).disable(Capability::Notifications);
    nodes.memory(1).forbid_notifications();
    let log = Arc::new(WarningLog::default());
    let observer: Arc<dyn Observer> = Arc::<WarningLog>::clone(&log);
    let builder = nodes
        .builder()
        .ttl(SECOND)
        .node_timeout(50 * MS)
        .renewal(Renewal::off());
    let redlock = builder.observer(observer).build().unwrap();
    nodes.occupy([0, 1, 2], "r", 600 * MS).await;
    nodes.occupy([0, 1, 2], "s", 60 * SECOND).await;
    nodes.memory(0).reset_calls();
    let retry = Retry::fixed(100 * MS).jitter(0.0).unwrap();
    let start = Instant::now();
    redlock
        .lock("r")
        .retry(retry)
        .timeout(5 * SECOND)
        .await
        .unwrap()
        .release()
        .await;
    let took = start.elapsed();
    assert!(took >= 600 * MS && took <= 605 * MS, "{took:?}");
    let attempts = nodes.memory(0).calls().acquire;
    assert!(
        (7..=9).contains(&attempts),
        "{attempts} attempts in 600 ms, with pauses of 100 ms"
    );
    redlock
        .lock("s")
        .retry(retry)
        .timeout(SECOND)
        .await
        .unwrap_err();
    let warnings = log.take();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(
        warnings[0].starts_with("b is not sending release notifications, so waits may be longer: "),
        "{warnings:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_hanging_node_does_not_delay_waiters() {
    let nodes = Nodes::new(5);
    let here = nodes.redlock();
    let there = nodes.redlock();
    nodes.memory(3).hang();
    let guard = here.lock("r").await.unwrap();
    let waiting = tokio::spawn(async move { there.lock("r").timeout(SECOND).await });
    sleep(20 * MS).await;
    let start = Instant::now();
    guard.release().await;
    drop(waiting.await.unwrap().unwrap());
    assert!(start.elapsed() < 10 * MS, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn names_with_pattern_characters_wake_only_their_own_waiters() {
    let nodes = Nodes::new(3);
    let here = nodes.redlock();
    let there = nodes.redlock();
    let names = ["a*", "a?", "[ab]", "{a}b", "a{", "a", "ab", "}{", "ü\0\n"];
    let mut guards = Vec::new();
    let mut waiting = Vec::new();
    for name in names {
        guards.push(here.lock(name).await.unwrap());
        let there = there.clone();
        waiting.push(tokio::spawn(async move {
            there.lock(name).timeout(SECOND).await
        }));
    }
    sleep(50 * MS).await;
    nodes.memory(0).reset_calls();
    guards.swap_remove(0).release().await;
    let next = waiting.swap_remove(0).await.unwrap().unwrap();
    assert_eq!(next.resource().as_str(), "a*");
    sleep(50 * MS).await;
    assert_eq!(
        nodes.memory(0).calls().acquire,
        1,
        "the other waiters must not wake up"
    );
}

#[tokio::test(start_paused = true)]
async fn nodes_whose_subscriptions_fail_do_not_delay_waiters() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let failed = Fault::Fail {
        kind: FailureKind::Other,
        delivery: redlocks::node::Delivery::Unknown,
    };
    for _ in 0..20 {
        nodes.script(0, RequestKind::Subscribe, failed);
        nodes.script(1, RequestKind::Subscribe, Fault::Hang);
    }
    nodes.occupy([0, 1, 2], "r", 400 * MS).await;
    let start = TokioRuntime::new().now();
    let retry = Retry::fixed(10 * SECOND);
    let guard = redlock
        .lock("r")
        .retry(retry)
        .timeout(SECOND)
        .await
        .unwrap();
    let took = TokioRuntime::new().now().duration_since(start);
    assert!(took <= 405 * MS, "{took:?}");
    drop(guard);
}
