//! Tests background cleanup after late grants, failed releases and hung requests, against in-memory
//! nodes.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    task::{Context, Waker},
    time::Duration,
};

use super::custom_node::CustomNode;
use crate::support::{MS, Nodes, SECOND};
use futures::FutureExt;
use redlock_testkit::{Fault, MemoryNode, RequestKind};
use redlocks::{
    ReleaseOutcome,
    node::{Delivery, FailureKind},
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::{Instant, sleep};

#[tokio::test(start_paused = true)]
async fn release_skips_node_that_acquire_never_reached() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.memory(2).crash();
    let start = Instant::now();
    let release = redlock.lock("r").await.unwrap().release().await;
    assert!(release.is_released());
    drop(redlock.lock("r").await.unwrap());
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert_eq!(nodes.memory(2).calls().total(), 0);
}

#[tokio::test(start_paused = true)]
async fn failed_release_is_retried() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    for node in 0..3 {
        let lost = [Fault::DropRequest, Fault::DropRequest];
        nodes.0[node].script(RequestKind::Release, lost);
    }
    let release = redlock.lock("r").await.unwrap().release().await;
    assert_eq!(release.outcome(), ReleaseOutcome::Unknown);
    assert_eq!(nodes.count_keys(), 3);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn late_grant_is_kept_until_release() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.script(2, RequestKind::Acquire, Fault::DelayRequest(30 * MS));
    let start = Instant::now();
    let guard = redlock.lock("r").await.unwrap();
    assert_eq!(
        start.elapsed(),
        Duration::ZERO,
        "the slow node must not delay the lock"
    );
    assert_eq!(nodes.count_keys(), 2);
    sleep(31 * MS).await;
    assert_eq!(nodes.count_keys(), 3, "the late grant is missing");
    guard.release().await;
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn grant_arriving_after_release_is_cleaned_up() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.script(2, RequestKind::Acquire, Fault::DelayRequest(30 * MS));
    let guard = redlock.lock("r").await.unwrap();
    let start = Instant::now();
    let release = guard.release().await;
    assert_eq!(release.outcome(), ReleaseOutcome::Released);
    assert_eq!(
        start.elapsed(),
        Duration::ZERO,
        "the slow node must not delay the lock"
    );
    assert_eq!(
        nodes.memory(2).calls().release,
        0,
        "the release must not overtake the acquire"
    );
    nodes.assert_clean(&redlock).await;
    assert_eq!(nodes.memory(2).calls().release, 1);
}

#[tokio::test(start_paused = true)]
async fn unresponsive_node_is_cleaned_up_when_it_resumes() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.memory(2).hang();
    let guard = redlock.lock("r").await.unwrap();
    guard.release().await;
    sleep(400 * MS).await;
    nodes.memory(2).resume();
    nodes.assert_clean(&redlock).await;
}

/// Release retries outlast the original TTL, because a key's TTL doesn't start until the node
/// executes the acquire.
#[tokio::test(start_paused = true)]
async fn release_of_late_grant_is_retried_past_original_ttl() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.memory(2).hang();
    redlock.lock("r").await.unwrap().release().await;
    sleep(1990 * MS).await;
    nodes.0[2].script(RequestKind::Release, [Fault::DropRequest; 3]);
    nodes.memory(2).resume();
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn late_grant_cleanup_keeps_retrying_while_key_is_live() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.memory(2).hang();
    redlock.lock("r").await.unwrap().release().await;
    sleep(1990 * MS).await;
    nodes.0[2].set_rule(|_, _| Fault::DropRequest);
    nodes.memory(2).resume();
    sleep(500 * MS).await;
    assert_eq!(
        nodes.count_keys(),
        1,
        "the node should have granted the lock and dropped every release"
    );
    nodes.0[2].set_rule(|_, _| Fault::None);
    sleep(400 * MS).await;
    assert_eq!(
        nodes.count_keys(),
        0,
        "cleanup must keep retrying until the key expires"
    );
}

#[tokio::test(start_paused = true)]
async fn release_is_retried_within_short_ttl() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.0[2].script(RequestKind::Release, [Fault::DropRequest; 2]);
    let lock = nodes.builder().build().unwrap().lock("r").ttl(40 * MS);
    let guard = lock.clone().await.unwrap();
    let start = Instant::now();
    guard.release().await;
    while nodes.count_keys() > 0 {
        sleep(MS).await;
    }
    assert!(
        start.elapsed() < 30 * MS,
        "the key may have expired: {:?}",
        start.elapsed()
    );
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn hung_acquire_is_abandoned_after_final_release() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.script(2, RequestKind::Acquire, Fault::HangAfter);
    nodes.script(2, RequestKind::Release, Fault::DelayRequest(10 * MS));
    let guard = redlock.lock("r").await.unwrap();
    guard.release().await;
    let start = Instant::now();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert!(start.elapsed() < 3 * SECOND, "{:?}", start.elapsed());
    assert_eq!(
        nodes.memory(2).calls().release,
        1,
        "expected a final release before the call is abandoned"
    );
    assert_eq!(nodes.count_keys(), 0);
}

/// An acquire that is still unsent when cleanup gives up, after about two seconds, must be
/// cancelled. Nothing would release its key.
#[tokio::test(start_paused = true)]
async fn delayed_acquire_is_not_sent_after_final_release() {
    for millis in (1900..2300).step_by(20) {
        let nodes = Nodes::new(3);
        let redlock = nodes.redlock();
        nodes.script(2, RequestKind::Acquire, Fault::DelayRequest(millis * MS));
        redlock.lock("r").await.unwrap().release().await;
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        assert_eq!(nodes.count_keys(), 0, "delayed by {millis} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn final_release_is_retried_with_backoff() {
    // Only a busy loop could get through 20 failures within the node timeout.
    for (failures, delivered) in [(2, 1), (20, 0)] {
        let nodes = Nodes::new(3);
        let redlock = nodes.redlock();
        nodes.script(2, RequestKind::Acquire, Fault::Hang);
        nodes.0[2].script(RequestKind::Release, vec![Fault::DropRequest; failures]);
        redlock.lock("r").await.unwrap().release().await;
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        assert_eq!(nodes.memory(2).calls().release, delivered);
    }
}

#[tokio::test(start_paused = true)]
async fn flush_honors_timeout_during_min_hold() {
    let nodes = Nodes::new(3);
    let redlock = nodes.builder().build().unwrap();
    let hour = 3600 * SECOND;
    let lock = redlock.lock("r").ttl(hour).min_hold(hour);
    assert_eq!(lock.try_run(async |_| ()).await.unwrap(), Some(()));
    let start = Instant::now();

    assert!(!redlock.flush(2 * SECOND).await);
    assert_eq!(start.elapsed(), 2 * SECOND);
    assert_eq!(nodes.count_keys(), 3);

    assert!(redlock.flush(Duration::MAX).await);
    assert!(start.elapsed() >= hour - SECOND);
    assert!(redlock.flush(Duration::ZERO).await);
}

#[tokio::test(start_paused = true)]
async fn extending_a_lost_lock_does_not_delay_flush() {
    let redlock = Nodes::new(1).builder().grace(5 * SECOND).build().unwrap();
    let guard = redlock.lock("r").max_hold(SECOND).await.unwrap();
    guard.lost().await;
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    guard.extend(SECOND).await.unwrap_err();
    assert!(redlock.flush(MS).await, "the grace period started again");
}

#[tokio::test(start_paused = true)]
async fn flush_honors_timeout_with_unresponsive_node() {
    let nodes = Nodes::new(3);
    let redlock = nodes.builder().build().unwrap();
    let guard = redlock.lock("r").await.unwrap();
    nodes.0[2].set_rule(|_, _| Fault::Hang);
    drop(guard);
    let start = Instant::now();

    assert!(!redlock.flush(2 * SECOND).await);
    assert_eq!(start.elapsed(), 2 * SECOND);
    assert_eq!(nodes.count_keys(), 1);
}

#[tokio::test(start_paused = true)]
async fn flush_does_not_wait_for_later_locks() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.0[2].set_rule(|operation, _| match operation {
        RequestKind::Acquire => Fault::DelayReply(30 * MS),
        _ => Fault::None,
    });
    let busy = async {
        loop {
            // The slow node only replies after the next acquire, so the background task never
            // idles.
            redlock.lock("busy").await.unwrap().release().await;
            sleep(10 * MS).await;
        }
    };
    let flushed = async {
        sleep(25 * MS).await;
        redlock.lock("r").await.unwrap().release().await;
        let start = Instant::now();
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        start.elapsed()
    };
    let elapsed = tokio::select! {
        () = busy => unreachable!("the loop never ends"),
        elapsed = flushed => elapsed,
        () = sleep(SECOND) => panic!("flush is stuck, but no call takes longer than 30 ms"),
    };
    assert_eq!(elapsed, 30 * MS);
}

#[tokio::test(start_paused = true)]
async fn waker_invoked_by_cleanup_can_reenter_client() {
    struct DropGuard(std::sync::Mutex<Option<redlocks::Guard>>);

    impl std::task::Wake for DropGuard {
        fn wake(self: Arc<Self>) {
            drop(self.0.lock().unwrap().take());
        }
    }

    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("later").await.unwrap();
    let waker = Waker::from(Arc::new(DropGuard(std::sync::Mutex::new(Some(guard)))));
    drop(redlock.lock("r").await.unwrap());
    let mut flushed = Box::pin(redlock.flush(FLUSH_TIMEOUT));
    assert!(
        flushed
            .as_mut()
            .poll(&mut Context::from_waker(&waker))
            .is_pending()
    );
    sleep(MS).await;
    assert_eq!(flushed.now_or_never(), Some(true));
    nodes.assert_clean(&redlock).await;
}

/// Counts a call as pending until dropped.
struct PendingCall(Arc<AtomicU32>);

impl PendingCall {
    fn new(count: &Arc<AtomicU32>) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(count))
    }
}

impl Drop for PendingCall {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn pending_calls_to_unresponsive_node_are_bounded() {
    let nodes = Nodes::new(2);
    let waiting = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&waiting);
    let unresponsive = CustomNode::new("c", MemoryNode::named("inner"), move |_, _| {
        let call = PendingCall::new(&count);
        async move {
            let _call = call;
            std::future::pending().await
        }
        .boxed()
    });
    let redlock = nodes
        .builder()
        .node(unresponsive)
        .ttl(600 * SECOND)
        .build()
        .unwrap();
    for index in 0..15_000 {
        let guard = redlock
            .lock(format!("r{index}"))
            .try_acquire()
            .await
            .unwrap()
            .unwrap();
        // Release half of the guards explicitly and drop the rest.
        if index % 2 == 0 {
            guard.release().await;
        }
        if index % 100 == 0 {
            sleep(10 * MS).await;
        }
    }
    // Cleanups over the limit are abandoned after three node timeouts.
    sleep(7 * SECOND).await;
    let waiting = waiting.load(Ordering::Relaxed);
    assert!(waiting <= 10_001, "{waiting} calls are pending");
    assert_eq!(nodes.count_keys(), 0);

    // Releases on the healthy nodes are still retried.
    nodes.script(0, RequestKind::Release, Fault::DropRequest);
    nodes.script(1, RequestKind::Acquire, Fault::DelayReply(50 * MS));
    nodes.script(1, RequestKind::Release, Fault::DropRequest);
    redlock
        .lock("last")
        .try_acquire()
        .await
        .unwrap()
        .unwrap()
        .release()
        .await;
    sleep(2 * SECOND).await;
    assert_eq!(nodes.count_keys(), 0);
}

/// Releases that are only waiting for `min_hold` don't count toward the limit on pending cleanups.
#[tokio::test(start_paused = true)]
async fn deferred_releases_do_not_cut_other_cleanups_short() {
    let nodes = Nodes::new(1);
    let redlock = nodes.builder().ttl(600 * SECOND).build().unwrap();
    for index in 0..10_500 {
        let throttle = redlock.lock(format!("r{index}")).min_hold(600 * SECOND);
        drop(throttle.await.unwrap());
    }
    let guard = redlock.lock("dropped").await.unwrap();
    nodes.script(0, RequestKind::Acquire, Fault::DelayReply(10 * MS));
    assert!(redlock.lock("cancelled").acquire().now_or_never().is_none());
    drop(guard);

    let is_stored = || ["dropped", "cancelled"].map(|name| nodes.tokens(name)[0].is_some());
    nodes.0[0].set_rule(|_, _| Fault::DropRequest);
    sleep(10 * SECOND).await;
    assert_eq!(is_stored(), [true, true]);
    nodes.0[0].heal();
    sleep(10 * SECOND).await;
    assert_eq!(is_stored(), [false, false]);
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn cleanups_only_give_up_while_too_many_are_pending() {
    let nodes = Nodes::new(1);
    let redlock = nodes.builder().ttl(600 * SECOND).build().unwrap();
    let release_during_outage = async |numbers: std::ops::Range<u32>| {
        let mut guards = Vec::new();
        for number in numbers {
            guards.push(redlock.lock(format!("r{number}")).await.unwrap());
        }
        nodes.0[0].set_rule(|_, _| Fault::DropRequest);
        drop(guards);
        sleep(10 * SECOND).await;
        nodes.0[0].heal();
        assert!(redlock.flush(60 * SECOND).await);
    };
    release_during_outage(0..10_500).await;
    let abandoned = nodes.count_keys();
    assert!(abandoned >= 500, "only {abandoned} cleanups gave up");

    release_during_outage(20_000..20_100).await;
    assert_eq!(nodes.count_keys(), abandoned);
}

#[tokio::test(start_paused = true)]
async fn bulk_drop_releases_every_lock() {
    assert_bulk_drop_releases_all(2_000).await;
}

/// Drops more guards than the per-node limit on concurrent cleanups.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn bulk_drop_over_cleanup_limit_releases_every_lock() {
    assert_bulk_drop_releases_all(12_000).await;
}

async fn assert_bulk_drop_releases_all(count: usize) {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let mut guards = vec![];
    for index in 0..count {
        guards.push(
            redlock
                .lock(format!("r{index}"))
                .try_acquire()
                .await
                .unwrap()
                .unwrap(),
        );
    }
    for node in 0..3 {
        nodes.0[node].set_rule(|_, _| Fault::DelayRequest(200 * MS));
    }
    drop(guards);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_attempt_is_cleaned_up_while_one_node_redirects_every_request() {
    let nodes = Nodes::new(5);
    let redlock = nodes.redlock();
    nodes.0[0].set_rule(|_, _| Fault::Fail {
        kind: FailureKind::Resharding,
        delivery: Delivery::Unknown,
    });
    for node in 1..5 {
        nodes.script(node, RequestKind::Acquire, Fault::DelayReply(10 * MS));
    }
    assert!(redlock.lock("r").acquire().now_or_never().is_none());
    assert_eq!(nodes.count_keys(), 4);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn release_is_retried_unless_the_acquire_was_redirected() {
    let failure = |kind| Fault::Fail {
        kind,
        delivery: Delivery::Unknown,
    };
    let redirection = failure(FailureKind::Resharding);
    for (acquire, expected) in [
        (redirection, 1),
        (failure(FailureKind::Closed), 3),
        (Fault::None, 3),
    ] {
        let nodes = Nodes::new(1);
        let redlock = nodes.redlock();
        let releases = Arc::new(AtomicU32::new(0));
        let counter = Arc::clone(&releases);
        // The first two releases are redirected, and the third succeeds.
        nodes.0[0].set_rule(move |kind, _| match kind {
            RequestKind::Acquire => acquire,
            RequestKind::Release if counter.fetch_add(1, Ordering::Relaxed) < 2 => redirection,
            _ => Fault::None,
        });
        drop(redlock.lock("r").try_acquire().await);
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        assert_eq!(releases.load(Ordering::Relaxed), expected, "{acquire:?}");
    }
}
