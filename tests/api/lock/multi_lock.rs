//! Verifies, against in-memory nodes, that resources locked with `lock_all` are acquired, renewed,
//! lost and released together.

use std::sync::Arc;

use futures::FutureExt;
use redlock_testkit::{Fault, MemoryNode, RequestKind};
use redlocks::{
    Error, Fence, Lease, LossReason, Redlock, ReleaseOutcome, Renewal,
    node::{Capability, Resource},
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::{Instant, sleep};

use super::event_log::EventLog;
use crate::support::{MS, Nodes, SECOND, VALIDITY};

fn names(guard: &redlocks::Guard) -> Vec<&str> {
    guard.resources().iter().map(Resource::as_str).collect()
}

fn resource(name: &str) -> Resource {
    Resource::new(name).unwrap()
}

#[tokio::test(start_paused = true)]
async fn resources_are_locked_together_with_one_call_per_node() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock_all(["b", "a", "b"]).await.unwrap();
    assert_eq!(names(&guard), ["a", "b"]);
    assert_eq!(guard.resource().as_str(), "a");
    assert_eq!(guard.remaining(), VALIDITY);
    let token = Some(guard.token().clone());
    for name in ["a", "b"] {
        assert_eq!(nodes.tokens(name), vec![token.clone(); 3]);
        assert!(redlock.lock(name).try_acquire().await.unwrap().is_none());
    }
    // One acquire for this lock, and one for each of the two attempts above.
    assert_eq!(nodes.memory(0).calls().acquire, 3);
    let error = redlock.lock_all(["c", "b"]).timeout(MS).await.unwrap_err();
    let message = error.to_string();
    assert!(
        message.starts_with(r#"could not acquire {"b", "c"} within 1ms: "#),
        "{message}"
    );
    assert_eq!(nodes.tokens("c"), [None, None, None]);
    assert!(redlock.flush(FLUSH_TIMEOUT).await);

    let released = guard.release().await;
    assert!(released.is_released(), "{released}");
    assert!(
        released.to_string().starts_with(r#"released {"a", "b"}: "#),
        "{released}"
    );
    redlock
        .lock_all(["c", "b"])
        .try_acquire()
        .await
        .unwrap()
        .unwrap()
        .release()
        .await;
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn names_are_not_concatenated() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let first = redlock
        .lock_all(["a", "bc"])
        .try_acquire()
        .await
        .unwrap()
        .unwrap();
    let second = redlock
        .lock_all(["ab", "c"])
        .try_acquire()
        .await
        .unwrap()
        .unwrap();
    assert!(first.is_valid() && second.is_valid());
    assert_eq!(nodes.count_keys(), 12);
}

#[tokio::test(start_paused = true)]
async fn waiting_for_one_resource_leaves_the_others_free() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.occupy(0..3, "b", 300 * MS).await;
    let lock = redlock.lock_all(["a", "b", "c"]);
    assert!(lock.try_acquire().await.unwrap().is_none());
    // The free resources can still be locked in the meantime.
    let mut waiting = Box::pin(lock.clone().timeout(SECOND).into_future());
    assert!(waiting.as_mut().now_or_never().is_none());
    sleep(10 * MS).await;
    assert!(waiting.as_mut().now_or_never().is_none());
    redlock
        .lock("a")
        .try_acquire()
        .await
        .unwrap()
        .unwrap()
        .release()
        .await;
    let guard = waiting.await.unwrap();
    assert_eq!(names(&guard), ["a", "b", "c"]);
    guard.release().await;
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn waiter_is_notified_for_each_resource() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let other = nodes.redlock();
    let mut held = Vec::new();
    for name in ["c", "a"] {
        held.push(other.lock(name).ttl(60 * SECOND).await.unwrap());
    }
    let start = Instant::now();
    let waiting = tokio::spawn({
        let lock = redlock.lock_all(["a", "b", "c"]);
        async move { lock.clone().timeout(30 * SECOND).await }
    });
    for guard in held {
        sleep(SECOND).await;
        guard.release().await;
    }
    let guard = waiting.await.unwrap().unwrap();
    let elapsed = start.elapsed();
    assert!(
        elapsed < 2 * SECOND + 100 * MS,
        "acquiring took {elapsed:?}"
    );
    let mut calls = 0;
    for node in 0..3 {
        calls = calls.max(nodes.memory(node).calls().acquire);
    }
    // The count includes two calls by the other client.
    assert!(calls < 10, "{calls} calls: the waiter was polling");
    drop(guard);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn release_notifies_single_resource_waiters() {
    let nodes = Nodes::new(3);
    let first = nodes.redlock();
    let second = nodes.redlock();
    let guard = first.lock_all(["a", "b"]).ttl(60 * SECOND).await.unwrap();
    let start = Instant::now();
    let waiting = ["a", "b"].map(|name| {
        let lock = second.lock(name);
        tokio::spawn(async move { lock.clone().timeout(30 * SECOND).await.unwrap() })
    });
    sleep(SECOND).await;
    guard.release().await;
    let guards = futures::future::join_all(waiting).await;
    assert!(
        start.elapsed() < SECOND + 100 * MS,
        "acquiring took {:?}",
        start.elapsed()
    );
    drop(guards);
    nodes.assert_clean(&second).await;
}

#[tokio::test(start_paused = true)]
async fn losing_one_resource_loses_the_lock() {
    for evicted in ["a", "b", "c"] {
        let nodes = Nodes::new(3);
        let redlock = nodes.redlock();
        let guard = redlock.lock_all(["a", "b", "c"]).await.unwrap();
        guard.extend(SECOND).await.unwrap();
        for node in 0..2 {
            nodes.memory(node).evict(&resource(evicted));
        }
        let lost = guard.extend(SECOND).await.unwrap_err();
        assert!(
            matches!(
                lost,
                Error::Lost {
                    reason: LossReason::QuorumLost,
                    ..
                }
            ),
            "{lost}"
        );
        assert!(
            lost.to_string().starts_with(r#"lost {"a", "b", "c"}: "#),
            "{lost}"
        );
        assert!(!guard.is_valid());
        // The nodes that refused the extension still hold the other keys, which must be released.
        nodes.assert_clean(&redlock).await;
    }
}

#[tokio::test(start_paused = true)]
async fn losing_different_resources_on_different_nodes_causes_quorum_loss() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let lock = redlock
        .lock_all(["a", "b"])
        .renewal(Renewal::every(200 * MS));
    let guard = lock.clone().await.unwrap();
    nodes.memory(0).evict(&resource("a"));
    nodes.memory(1).evict(&resource("b"));
    assert_eq!(guard.lost().await, LossReason::QuorumLost);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn renewal_restores_resource_lost_on_one_node() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let lock = redlock
        .lock_all(["a", "b"])
        .renewal(Renewal::every(200 * MS));
    let guard = lock.clone().await.unwrap();
    sleep(3 * SECOND).await;
    assert!(guard.is_valid());
    assert_eq!(guard.spare_nodes(), 1);
    nodes.memory(1).evict(&resource("b"));
    sleep(SECOND).await;
    assert_eq!(guard.spare_nodes(), 1, "the key on node b was not restored");
    assert_eq!(nodes.tokens("b")[1].as_ref(), Some(guard.token()));
    // A key that another client has taken isn't restored, and the lock's other keys on that node
    // are released.
    nodes.memory(2).evict(&resource("a"));
    nodes.occupy([2], "a", 60 * SECOND).await;
    sleep(SECOND).await;
    assert!(guard.is_valid());
    assert_eq!(guard.spare_nodes(), 0);
    guard.release().await;
    nodes.assert_clean(&redlock).await;
}

/// Under contention, the resources might never all be free on a node at the same time.
#[tokio::test(start_paused = true)]
async fn holder_without_quorum_restores_resources_one_at_a_time() {
    for (taken, free) in [("x", "y"), ("y", "x")] {
        let nodes = Nodes::new(3);
        let events = Arc::new(EventLog::default());
        let builder = nodes.builder().ttl(SECOND).renewal(Renewal::off());
        let redlock = builder.observer(Arc::clone(&events)).build().unwrap();
        nodes.occupy([2], taken, 60 * SECOND).await;
        let guard = redlock.lock_all(["x", "y"]).await.unwrap();
        nodes.memory(0).crash();
        guard.extend(SECOND).await.unwrap_err();
        sleep(MS).await;
        assert_eq!(nodes.tokens(free)[2].as_ref(), Some(guard.token()));
        assert_eq!(events.count("restored"), 0, "{taken} is still missing");

        nodes.vacate([2], taken).await;
        guard.extend(SECOND).await.unwrap_err();
        sleep(MS).await;
        assert_eq!(events.count("restored"), 1);
        guard.extend(SECOND).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn guard_drop_releases_remaining_keys_after_partial_loss() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock_all(["a", "b", "c"]).await.unwrap();
    nodes.memory(0).evict(&resource("b"));
    nodes.occupy([0], "b", 60 * SECOND).await;
    guard.extend(SECOND).await.unwrap();
    assert_eq!(nodes.count_keys(), 9);
    drop(guard);
    nodes.assert_clean(&redlock).await;
    assert_eq!(nodes.count_keys(), 1, "the other client's key must remain");
}

#[tokio::test(start_paused = true)]
async fn release_reports_a_resource_taken_by_another_client() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock_all(["a", "b"]).await.unwrap();
    for node in 0..2 {
        nodes.memory(node).evict(&resource("b"));
    }
    nodes.occupy(0..2, "b", 60 * SECOND).await;
    let released = guard.release().await;
    assert_eq!(
        released.outcome(),
        ReleaseOutcome::TakenByAnother,
        "{released}"
    );
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn multi_resource_lease_can_be_adopted() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let other = nodes.redlock();
    let lease = redlock.lock_all(["b", "a"]).await.unwrap().into_lease();
    let received = Lease::new(lease.resources(), lease.token().clone(), lease.ttl());
    let guard = other.adopt(&received).await.unwrap();
    assert_eq!(names(&guard), ["a", "b"]);
    let lease = guard.into_lease();
    let lease = other.extend(&lease, 2 * SECOND).await.unwrap();
    assert!(other.release(&lease).await.is_released());
    assert_eq!(nodes.count_keys(), 0);
    // Losing either resource invalidates the lease and releases the other resource.
    let lease = redlock.lock_all(["b", "a"]).await.unwrap().into_lease();
    for node in 0..3 {
        nodes.memory(node).evict(&resource("b"));
    }
    let lost = other.adopt(&lease).await.unwrap_err();
    assert!(
        matches!(
            lost,
            Error::Lost {
                reason: LossReason::QuorumLost,
                ..
            }
        ),
        "{lost}"
    );
    nodes.assert_clean(&other).await;
}

#[tokio::test(start_paused = true)]
async fn multi_lock_waiter_does_not_block_single_resource_lock() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let second = redlock.lock("b").await.unwrap();
    let both = tokio::spawn({
        let lock = redlock.lock_all(["a", "b"]);
        async move { lock.clone().timeout(30 * SECOND).await.unwrap() }
    });
    sleep(50 * MS).await;
    let start = Instant::now();
    let first = redlock.lock("a").timeout(30 * SECOND).await.unwrap();
    assert!(
        start.elapsed() < 100 * MS,
        "waited for {:?}",
        start.elapsed()
    );
    first.release().await;
    second.release().await;
    both.await.unwrap().release().await;
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn lock_all_with_one_resource_is_a_plain_lock() {
    let nodes = Nodes::new(3);
    for node in 0..3 {
        nodes.memory(node).disable(Capability::MultiLock);
    }
    let redlock = nodes.redlock();
    let guard = redlock.lock_all(["a", "a"]).fenced().await.unwrap();
    assert!(guard.fence() > Fence::default());
    assert_eq!(names(&guard), ["a"]);
    // `lock` and `lock_all` with a single resource share a queue.
    let next = tokio::spawn({
        let lock = redlock.lock("a");
        async move { lock.clone().timeout(SECOND).await.unwrap() }
    });
    sleep(MS).await;
    guard.release().await;
    next.await.unwrap().release().await;
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn invalid_resources_are_rejected_before_any_request() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let error = async |lock: redlocks::Lock| {
        let errors = [
            lock.try_acquire().await.unwrap_err(),
            lock.clone().timeout(SECOND).await.unwrap_err(),
            lock.reentrant().acquire().await.unwrap_err(),
        ];
        let [
            Error::Config(error),
            Error::Config(second),
            Error::Config(third),
        ] = errors
        else {
            panic!("{errors:?}");
        };
        assert!(error == second && error == third);
        error.to_string()
    };
    let none: [&str; 0] = [];
    let message = error(redlock.lock_all(none)).await;
    assert_eq!(message, "a lock requires at least one resource");
    assert_eq!(
        error(redlock.lock_all(["a", ""])).await,
        "the resource name must not be empty"
    );
    let fenced = redlock
        .lock_all(["a", "b"])
        .fenced()
        .await
        .unwrap_err()
        .to_string();
    assert!(
        fenced.starts_with("a lock on 2 resources cannot have a fencing token"),
        "{fenced}"
    );
    let acquires = nodes.memory(1).calls().acquire;

    let lease = redlock.lock_all(["a", "b"]).await.unwrap().into_lease();
    nodes.memory(1).disable(Capability::MultiLock);
    let unsupported = error(redlock.lock_all(["a", "b"])).await;
    assert!(
        unsupported.starts_with("b does not support multi-resource locks"),
        "{unsupported}"
    );
    assert_eq!(
        redlock.adopt(&lease).await.unwrap_err().to_string(),
        unsupported
    );
    assert_eq!(
        redlock
            .extend(&lease, SECOND)
            .await
            .unwrap_err()
            .to_string(),
        unsupported
    );
    assert_eq!(
        nodes.memory(1).calls().acquire,
        acquires + 1,
        "rejected locks must not reach the node"
    );
    assert_eq!(nodes.memory(1).calls().extend, 0);
}

#[tokio::test(start_paused = true)]
async fn late_grant_is_released_for_every_resource() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.script(0, RequestKind::Acquire, Fault::DelayRequest(80 * MS));
    nodes.script(1, RequestKind::Acquire, Fault::DropReply);
    let error = redlock
        .lock_all(["a", "b"])
        .try_acquire()
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    nodes.assert_clean(&redlock).await;
    assert_eq!(nodes.count_keys(), 0);
}

#[tokio::test]
async fn error_names_node_without_multi_lock_support() {
    let plain = MemoryNode::named("plain");
    plain.disable(Capability::MultiLock);
    let redlock = Redlock::builder()
        .nodes([MemoryNode::named("a"), plain])
        .ttl(SECOND)
        .build()
        .unwrap();
    let error = redlock.lock_all(["x", "y"]).await.unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("plain does not support multi-resource locks"),
        "{error}"
    );
}
