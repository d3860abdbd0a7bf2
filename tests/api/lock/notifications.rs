//! Verifies, against in-memory nodes, that release notifications wake other clients' waiters.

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
async fn release_wakes_waiter_on_another_client() {
    let nodes = Nodes::new(3);
    let local = nodes.redlock();
    let remote = nodes.redlock();
    let guard = local.lock("r").await.unwrap();
    let start = Instant::now();
    let waiting = tokio::spawn(async move { remote.lock("r").timeout(SECOND).await });
    sleep(300 * MS).await;
    // The holder sends one acquire and the waiter sends three: before subscribing, after
    // subscribing, and once any throttle interval would have elapsed.
    assert_eq!(nodes.memory(0).calls().acquire, 4, "the waiter is polling");
    guard.release().await;
    let next = waiting.await.unwrap().unwrap();
    assert!(start.elapsed() < 310 * MS, "{:?}", start.elapsed());
    assert!(
        nodes.memory(0).subscription_count(&resource("r")) == 0,
        "the subscription is still open"
    );
    next.release().await;
    nodes.assert_clean(&local).await;
}

#[tokio::test(start_paused = true)]
async fn guard_drop_and_lock_loss_wake_waiters() {
    let nodes = Nodes::new(3);
    let local = nodes.redlock();
    let remote = nodes.redlock();
    let guard = local.lock("r").await.unwrap();
    let waiting = tokio::spawn({
        let remote = remote.clone();
        async move { remote.lock("r").timeout(SECOND).await }
    });
    sleep(10 * MS).await;
    let start = Instant::now();
    drop(guard);
    let guard = waiting.await.unwrap().unwrap();
    assert!(start.elapsed() < 10 * MS, "{:?}", start.elapsed());

    // Two nodes lose the key. The holder notices when it extends the lock, and deletes the key on
    // the third node.
    let waiting = tokio::spawn(async move { local.lock("r").timeout(SECOND).await });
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
async fn waiter_retries_at_expiry_without_notification() {
    let nodes = Nodes::new(3);
    let local = nodes.redlock();
    let remote = nodes.redlock();
    for node in 0..3 {
        nodes.memory(node).drop_notifications(u64::MAX);
    }
    let start = Instant::now();
    std::mem::forget(local.lock("r").await.unwrap());
    let guard = remote.lock("r").timeout(5 * SECOND).await.unwrap();
    let elapsed = start.elapsed();
    assert!(
        elapsed >= SECOND && elapsed <= SECOND + 5 * MS,
        "{elapsed:?}"
    );
    assert_eq!(nodes.memory(0).calls().acquire, 5);
    guard.release().await;

    // The same fallback covers a lost release notification.
    let guard = local.lock("r").await.unwrap();
    let start = Instant::now();
    let waiting = tokio::spawn(async move { remote.lock("r").timeout(5 * SECOND).await });
    sleep(100 * MS).await;
    guard.release().await;
    drop(waiting.await.unwrap().unwrap());
    assert!(start.elapsed() <= SECOND + 5 * MS, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn late_and_duplicate_notifications_are_harmless() {
    let nodes = Nodes::new(3);
    let local = nodes.redlock();
    let remote = nodes.redlock();
    for node in 0..3 {
        nodes.memory(node).duplicate_notifications(u64::MAX);
    }
    nodes.memory(2).hold_notifications();
    let guard = local.lock("r").await.unwrap();
    let waiting = tokio::spawn({
        let remote = remote.clone();
        async move { remote.lock("r").timeout(SECOND).await }
    });
    sleep(10 * MS).await;
    guard.release().await;
    let guard = waiting.await.unwrap().unwrap();
    let next_waiter = tokio::spawn(async move { local.lock("r").timeout(SECOND).await });
    sleep(10 * MS).await;
    nodes.memory(2).deliver_notifications();
    sleep(100 * MS).await;
    assert!(guard.is_valid());
    let attempts = nodes.memory(0).calls().acquire;
    assert!(attempts <= 7, "{attempts} attempts");
    guard.release().await;
    drop(next_waiter.await.unwrap().unwrap());
}

/// A waiter retries after resubscribing, so it catches a release it missed while unsubscribed.
#[tokio::test(start_paused = true)]
async fn waiter_retries_after_resubscribing() {
    let nodes = Nodes::new(3);
    let local = nodes.redlock();
    let remote = nodes.redlock();
    let guard = local.lock("r").ttl(30 * SECOND).await.unwrap();
    let waiting = tokio::spawn(async move {
        remote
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
async fn waiter_falls_back_to_polling_and_warns_only_if_notifications_are_forbidden() {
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
    let elapsed = start.elapsed();
    assert!(elapsed >= 600 * MS && elapsed <= 605 * MS, "{elapsed:?}");
    let attempts = nodes.memory(0).calls().acquire;
    assert!(
        (7..=9).contains(&attempts),
        "{attempts} attempts in 600 ms with a 100 ms retry delay"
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
async fn unresponsive_node_does_not_delay_waiters() {
    let nodes = Nodes::new(5);
    let local = nodes.redlock();
    let remote = nodes.redlock();
    nodes.memory(3).hang();
    let guard = local.lock("r").await.unwrap();
    let waiting = tokio::spawn(async move { remote.lock("r").timeout(SECOND).await });
    sleep(20 * MS).await;
    let start = Instant::now();
    guard.release().await;
    drop(waiting.await.unwrap().unwrap());
    assert!(start.elapsed() < 10 * MS, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn names_with_glob_characters_wake_only_their_own_waiters() {
    let nodes = Nodes::new(3);
    let local = nodes.redlock();
    let remote = nodes.redlock();
    let names = ["a*", "a?", "[ab]", "{a}b", "a{", "a", "ab", "}{", "ü\0\n"];
    let mut guards = Vec::new();
    let mut waiting = Vec::new();
    for name in names {
        guards.push(local.lock(name).await.unwrap());
        let remote = remote.clone();
        waiting.push(tokio::spawn(async move {
            remote.lock(name).timeout(SECOND).await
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
async fn failed_subscriptions_do_not_delay_waiters() {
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
    let elapsed = TokioRuntime::new().now().duration_since(start);
    assert!(elapsed <= 405 * MS, "{elapsed:?}");
    drop(guard);
}
