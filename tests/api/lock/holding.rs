//! Tests a held lock's validity, extension, loss, release and leases against in-memory nodes.

use super::custom_node::CustomNode;
use crate::support::{MS, Nodes, SECOND, VALIDITY, paused_runtime};
use std::{pin::pin, time::Duration};

use futures::{FutureExt, poll};
use redlock_testkit::{Fault, MemoryNode, RequestKind};
use redlocks::{
    Error, Lease, LossReason, ReleaseOutcome,
    node::{Delivery, FailureKind, NodeError, Resource},
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::{Instant, advance, sleep};

#[tokio::test(start_paused = true)]
async fn guard_expires_before_its_keys() {
    let nodes = Nodes::new(3);
    let guard = nodes.redlock().lock("r").await.unwrap();
    sleep(VALIDITY - MS).await;
    assert!(guard.is_valid());
    assert_eq!(guard.remaining(), MS);
    sleep(MS).await;
    assert!(!guard.is_valid());
    assert_eq!(guard.remaining(), Duration::ZERO);
    assert_eq!(nodes.count_keys(), 3);
    assert_eq!(guard.lease().validity(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn loss_signal_reports_expiry_without_being_awaited() {
    let guard = Nodes::new(1).redlock().lock("r").await.unwrap();
    sleep(VALIDITY).await;
    assert_eq!(guard.loss_signal().reason(), Some(LossReason::Expired));
}

/// A loss is normally reported at least 2 ms early, which is more than this lock's whole validity.
#[tokio::test(start_paused = true)]
async fn lock_with_tiny_ttl_is_not_lost_immediately() {
    let redlock = Nodes::new(1).builder().build().unwrap();
    let lock = redlock.lock("r").renewal(redlocks::Renewal::off());
    lock.ttl(4 * MS).await.unwrap().check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn extension_is_measured_from_its_start_and_never_shortens_lock() {
    let nodes = Nodes::new(3);
    let guard = nodes.redlock().lock("r").await.unwrap();
    sleep(500 * MS).await;
    guard.extend(2 * SECOND).await.unwrap();
    let validity = 1978 * MS;
    assert_eq!(guard.remaining(), validity);
    assert_eq!(guard.lease().ttl().get(), 2 * SECOND);
    guard.extend(SECOND).await.unwrap();
    assert_eq!(guard.remaining(), validity);
    for node in 0..3 {
        assert!(nodes.memory(node).keys()[0].remaining > 1990 * MS);
    }
}

#[tokio::test(start_paused = true)]
async fn extending_an_expired_guard_sends_no_request() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    sleep(VALIDITY).await;
    let lost = guard.extend(SECOND).await.unwrap_err();
    assert!(matches!(
        lost,
        Error::Lost {
            reason: LossReason::Expired,
            report: None,
            ..
        }
    ));
    assert_eq!(nodes.memory(0).calls().extend, 0);
    assert_eq!(
        lost.to_string(),
        r#"lost "r": it expired before it was extended"#
    );
    // The keys briefly outlive the guard, so cleanup removes them.
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(nodes.count_keys(), 0);
}

#[tokio::test(start_paused = true)]
async fn failed_extension_leaves_lock_unchanged() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    nodes.memory(0).hang();
    nodes.script(1, RequestKind::Extend, Fault::DropRequest);
    sleep(100 * MS).await;
    let error = guard.extend(SECOND).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert_eq!(guard.remaining(), VALIDITY - 150 * MS);
    assert_eq!(
        nodes.memory(1).calls().release,
        0,
        "a failed extension must not release the lock"
    );
    // The extension can be retried.
    guard.extend(SECOND).await.unwrap();
    assert_eq!(guard.remaining(), VALIDITY);
    nodes.memory(0).resume();
    drop(guard);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn quorum_loss_is_detected_regardless_of_reply_order() {
    for down in 0..5 {
        let nodes = Nodes::new(5);
        let redlock = nodes.redlock();
        let guard = redlock.lock("r").await.unwrap();
        for evicted in [1, 2, 3] {
            nodes.memory((down + evicted) % 5).evict(guard.resource());
        }
        nodes.memory(down).crash();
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
        assert!(!guard.is_valid());
        nodes.memory(down).restart();
        nodes.assert_clean(&redlock).await;
    }
}

#[tokio::test(start_paused = true)]
async fn late_reply_to_failed_extension_reveals_quorum_loss() {
    let nodes = Nodes::new(5);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    for evicted in [1, 2, 3] {
        nodes.memory(evicted).evict(guard.resource());
    }
    nodes.memory(0).crash();
    nodes.script(3, RequestKind::Extend, Fault::DelayReply(10 * MS));
    let error = guard.extend(SECOND).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert!(
        guard.is_valid(),
        "the guard must stay valid while three of five nodes may store the key"
    );
    sleep(11 * MS).await;
    assert!(!guard.is_valid());
    nodes.memory(0).restart();
    nodes.assert_clean(&redlock).await;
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
}

#[tokio::test(start_paused = true)]
async fn shorter_extension_does_not_cut_release_retries_short() {
    for via_guard in [true, false] {
        let nodes = Nodes::new(3);
        let redlock = nodes.redlock();
        let guard = redlock.lock("r").ttl(10 * SECOND).await.unwrap();
        let original_validity = guard.remaining();
        let lease = if via_guard {
            guard.extend(SECOND).await.unwrap();
            guard.into_lease()
        } else {
            redlock.extend(&guard.into_lease(), SECOND).await.unwrap()
        };
        assert_eq!(
            lease.validity(),
            original_validity,
            "an extension must not shorten the lock"
        );
        nodes.0[2].set_rule(|operation, _| match operation {
            RequestKind::Release => Fault::DropRequest,
            _ => Fault::None,
        });
        assert!(redlock.release(&lease).await.is_released());
        sleep(3 * SECOND).await;
        nodes.0[2].heal();
        sleep(2 * SECOND).await;
        assert_eq!(nodes.count_keys(), 0);
    }
}

/// Nodes never shorten a key's TTL, so the lease stays valid even if the future is polled too late.
#[tokio::test(start_paused = true)]
async fn shorter_extension_polled_late_leaves_lease_unchanged() {
    for from_another_process in [false, true] {
        let nodes = Nodes::new(3);
        let redlock = nodes.redlock();
        let lease = redlock
            .lock("r")
            .ttl(60 * SECOND)
            .await
            .unwrap()
            .into_lease();
        let received = Lease::new(lease.resource().clone(), lease.token().clone(), lease.ttl());
        for node in 0..3 {
            nodes.script(node, RequestKind::Extend, Fault::DelayReply(10 * MS));
        }
        {
            let mut extending = pin!(redlock.extend(
                if from_another_process {
                    &received
                } else {
                    &lease
                },
                SECOND
            ));
            assert!(poll!(&mut extending).is_pending());
            advance(2 * SECOND).await;
            if from_another_process {
                let error = extending.await.unwrap_err();
                assert!(
                    matches!(error, Error::TooSlow(_)),
                    "expected `TooSlow` for a lease with unknown expiry: {error}"
                );
            } else {
                let extended = extending.await.unwrap();
                assert_eq!(extended.valid_until(), lease.valid_until());
                assert_eq!(extended.ttl(), lease.ttl());
            }
        }
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        assert_eq!(nodes.count_keys(), 3);
        assert!(redlock.adopt(&received).await.unwrap().is_valid());
    }
}

/// A lease taken after a reported loss can't be adopted. The loss is reported shortly before the
/// guard would expire, which triggers the release of its keys.
#[tokio::test(start_paused = true)]
async fn into_lease_after_reported_loss_returns_lost_lease() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    let start = Instant::now();
    assert_eq!(guard.lost().await, LossReason::Expired);
    assert!(
        start.elapsed() < VALIDITY,
        "the loss must be reported before the lease expires on its own"
    );
    let lease = guard.into_lease();
    assert_eq!(lease.validity(), Duration::ZERO);
    let error = redlock.adopt(&lease).await.unwrap_err();
    assert!(matches!(error, Error::Lost { .. }), "{error}");
    nodes.assert_clean(&redlock).await;
}

/// Nodes keep the key during the grace period, so the lease itself must record that the lock was
/// lost.
#[tokio::test(start_paused = true)]
async fn lost_lease_stays_lost_after_serialization() {
    for extended in [false, true] {
        let nodes = Nodes::new(3);
        let builder = || nodes.builder().ttl(SECOND).grace(5 * SECOND);
        let first = builder().renewal(redlocks::Renewal::off()).build().unwrap();
        let second = builder().build();
        let second = second.unwrap();
        let guard = first.lock("r").await.unwrap();
        guard.lost().await;
        let sent = serde_json::to_string(&guard.into_lease()).unwrap();
        let received: Lease = serde_json::from_str(&sent).unwrap();
        assert_eq!(nodes.count_keys(), 3, "the keys must outlive the guard");
        let error = if extended {
            second.extend(&received, SECOND).await.unwrap_err()
        } else {
            second.adopt(&received).await.unwrap_err()
        };
        assert!(
            matches!(
                error,
                Error::Lost {
                    reason: LossReason::Expired,
                    ..
                }
            ),
            "{error}"
        );
        assert_eq!(nodes.memory(0).calls().extend, 0);
        assert!(
            second.release(&received).await.is_released(),
            "releasing a lost lease must succeed"
        );
        assert_eq!(nodes.count_keys(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn lease_records_loss_reason() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    assert_eq!(guard.lease().loss_reason(), None);
    nodes.memory(0).evict(guard.resource());
    nodes.memory(1).evict(guard.resource());
    guard.extend(SECOND).await.unwrap_err();
    assert_eq!(guard.lease().loss_reason(), Some(LossReason::QuorumLost));
    let lease = guard.into_lease();
    assert_eq!(lease.loss_reason(), Some(LossReason::QuorumLost));
    let error = redlock.adopt(&lease).await.unwrap_err();
    assert!(
        matches!(
            error,
            Error::Lost {
                reason: LossReason::QuorumLost,
                ..
            }
        ),
        "{error}"
    );
    nodes.assert_clean(&redlock).await;
}

/// The error is `Unavailable`, because a missing key doesn't imply that someone else holds the
/// lock.
#[tokio::test(start_paused = true)]
async fn extension_with_no_quorum_reports_unavailable_not_contended() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    nodes.memory(0).evict(guard.resource());
    nodes.memory(1).crash();
    let error = guard.extend(SECOND).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert!(guard.is_valid());
    let error = redlock.adopt(&guard.into_lease()).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn failed_extension_reports_every_node_error() {
    let nodes = Nodes::new(3);
    let guard = nodes.redlock().lock("r").await.unwrap();
    (0..3).for_each(|node| nodes.memory(node).crash());
    let error = guard.extend(SECOND).await.unwrap_err();
    for node in error.report().unwrap().nodes() {
        let kind = node.error().map(NodeError::kind);
        assert_eq!(kind, Some(FailureKind::Unreachable), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn extension_stops_waiting_for_nodes_before_lock_expires() {
    let nodes = Nodes::new(1);
    let guard = nodes.redlock().lock("r").await.unwrap();
    let expiry = Instant::now() + guard.remaining();
    nodes.memory(0).hang();
    sleep(VALIDITY - 30 * MS).await;
    let error = guard.extend(SECOND).await.unwrap_err();
    assert!(matches!(error, Error::Lost { .. }), "{error}");
    assert!(Instant::now() < expiry, "the loss was reported too late");
}

#[tokio::test(start_paused = true)]
async fn extension_granted_after_expiry_loses_lock() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    sleep(VALIDITY - 10 * MS).await;
    for node in 0..3 {
        nodes.script(node, RequestKind::Extend, Fault::DelayReply(20 * MS));
    }
    let lost = guard.extend(SECOND).await.unwrap_err();
    assert!(
        matches!(
            lost,
            Error::Lost {
                reason: LossReason::Expired,
                ..
            }
        ),
        "{lost}"
    );
    assert!(!guard.is_valid());
    nodes.assert_clean(&redlock).await;
    assert_eq!(guard.release().await.outcome(), ReleaseOutcome::Expired);
}

#[tokio::test(start_paused = true)]
async fn quorum_loss_is_reported_before_all_nodes_respond() {
    let nodes = Nodes::new(5);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    for node in [0, 1, 2] {
        nodes.memory(node).evict(&Resource::new("r").unwrap());
    }
    nodes.occupy([2], "r", SECOND).await;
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
    assert!(!guard.is_valid());
    assert_eq!(
        lost.to_string(),
        "lost \"r\": its key no longer exists on a quorum of nodes; 0 of 5 nodes extended, 3 needed; \
         held by another client on c; not held on a, b; no response yet from d, e",
    );
    nodes.vacate([2], "r").await;
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn release_outcome_reflects_lock_state() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();

    let guard = redlock.lock("r").await.unwrap();
    let release = guard.release().await;
    assert!(release.is_released());
    assert!(
        release
            .to_string()
            .starts_with(r#"released "r": 3 of 3 nodes released, 2 needed"#)
    );

    let guard = redlock.lock("r").await.unwrap();
    sleep(2 * SECOND).await;
    let release = guard.release().await;
    assert_eq!(release.outcome(), ReleaseOutcome::Expired);
    assert!(
        release
            .to_string()
            .starts_with(r#""r" had expired: 0 of 3 nodes"#),
        "{release}"
    );

    let guard = redlock.lock("r").await.unwrap();
    sleep(2 * SECOND).await;
    nodes.occupy([0, 1, 2], "r", SECOND).await;
    let release = guard.release().await;
    assert_eq!(release.outcome(), ReleaseOutcome::TakenByAnother);
    assert_eq!(
        nodes.count_keys(),
        3,
        "the other client's keys must be left alone"
    );
    nodes.vacate([0, 1, 2], "r").await;

    let guard = redlock.lock("r").await.unwrap();
    nodes.memory(0).hang();
    nodes.memory(1).hang();
    let release = guard.release().await;
    assert_eq!(release.outcome(), ReleaseOutcome::Unknown);
    assert!(
        release.to_string().contains("a timed out after 50 ms"),
        "{release}"
    );
    nodes.memory(0).resume();
    nodes.memory(1).resume();
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn release_report_distinguishes_failed_and_pending_nodes() {
    let nodes = Nodes::new(5);
    let guard = nodes.redlock().lock("r").await.unwrap();
    nodes.script(0, RequestKind::Release, Fault::DropRequest);
    nodes.script(4, RequestKind::Release, Fault::Hang);
    assert_eq!(
        guard.release().await.to_string(),
        "released \"r\": 3 of 5 nodes released, 3 needed; a closed the connection; \
         no response yet from e"
    );
}

#[tokio::test(start_paused = true)]
async fn another_process_can_extend_adopt_and_release_a_lease() {
    let nodes = Nodes::new(3);
    let first = nodes.redlock();
    let second = nodes.redlock();

    let lease = first.lock("r").await.unwrap().into_lease();
    assert!(first.flush(FLUSH_TIMEOUT).await);
    assert_eq!(
        nodes.count_keys(),
        3,
        "`into_lease` must not release the lock"
    );

    // Another process knows only the resource, the token and the TTL.
    let received = Lease::new(lease.resource().clone(), lease.token().clone(), lease.ttl());
    sleep(300 * MS).await;
    let extended = second.extend(&received, 3 * SECOND).await.unwrap();
    assert_eq!(extended.ttl().get(), 3 * SECOND);
    assert!(nodes.memory(0).keys()[0].remaining > 2 * SECOND);

    let guard = second.adopt(&extended).await.unwrap();
    assert!(guard.is_valid());
    let lease = guard.into_lease();
    assert!(first.release(&lease).await.is_released());
    assert_eq!(nodes.count_keys(), 0);

    let lost = second.adopt(&received).await.unwrap_err();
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
    assert_eq!(
        first.release(&lease).await.outcome(),
        ReleaseOutcome::Expired
    );
}

#[tokio::test(start_paused = true)]
async fn expired_lease_is_not_extended() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let lease = redlock.lock("r").await.unwrap().into_lease();
    sleep(VALIDITY).await;
    let lost = redlock.extend(&lease, SECOND).await.unwrap_err();
    assert!(
        matches!(
            lost,
            Error::Lost {
                reason: LossReason::Expired,
                ..
            }
        ),
        "{lost}"
    );
    assert_eq!(nodes.memory(0).calls().extend, 0);
}

#[test]
fn adopt_without_runtime_sends_no_request() {
    let nodes = Nodes::new(1);
    let guard = paused_runtime().block_on(nodes.redlock().lock("r").into_future());
    let lease = guard.unwrap().into_lease();
    let result = futures::executor::block_on(nodes.redlock().adopt(&lease));
    assert!(matches!(result, Err(Error::NoRuntime(_))), "{result:?}");
    assert_eq!(nodes.memory(0).calls().extend, 0);
}

#[tokio::test(start_paused = true)]
async fn lease_can_be_adopted_after_an_outage() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let lease = redlock.lock("r").await.unwrap().into_lease();
    nodes.memory(0).hang();
    nodes.memory(1).hang();
    let error = redlock.adopt(&lease).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    nodes.memory(0).resume();
    nodes.memory(1).resume();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(nodes.count_keys(), 3);
    assert!(redlock.adopt(&lease).await.unwrap().is_valid());
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn adopting_a_lost_lease_removes_its_keys() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let lease = redlock.lock("r").await.unwrap().into_lease();
    for node in [0, 1] {
        nodes.memory(node).evict(lease.resource());
    }
    redlock.adopt(&lease).await.unwrap_err();
    nodes.assert_clean(&redlock).await;
}

/// A release includes a node that missed the extension, since it may still have the original key.
#[tokio::test(start_paused = true)]
async fn release_includes_node_that_missed_extension() {
    let nodes = Nodes::new(2);
    let memory = MemoryNode::named("inner");
    // Simulate a lost connection: extensions fail after a delay without being sent.
    let reconnecting = CustomNode::new("reconnecting", memory.clone(), |operation, response| {
        if operation != RequestKind::Extend {
            return response;
        }
        async {
            sleep(10 * MS).await;
            let error = NodeError::new("reconnecting", FailureKind::Unreachable);
            Err(error.with_delivery(Delivery::NotSent))
        }
        .boxed()
    });
    let builder = nodes.builder().node(reconnecting);
    let redlock = builder.ttl(SECOND).node_timeout(50 * MS).build().unwrap();

    let lease = redlock.lock("r").await.unwrap().into_lease();
    let guard = redlock.adopt(&lease).await.unwrap();
    assert!(guard.release().await.is_released());
    nodes.assert_clean(&redlock).await;
    assert!(
        memory.keys().is_empty(),
        "key leaked by a release while the extension was in flight"
    );

    let lease = redlock.lock("r").await.unwrap().into_lease();
    nodes.memory(0).evict(lease.resource());
    nodes.script(0, RequestKind::Extend, Fault::DelayReply(20 * MS));
    nodes.script(1, RequestKind::Extend, Fault::DelayReply(20 * MS));
    nodes.memory(1).evict(lease.resource());
    let lost = redlock.adopt(&lease).await.unwrap_err();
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
    nodes.assert_clean(&redlock).await;
    assert!(
        memory.keys().is_empty(),
        "key leaked by a loss after the extension completed"
    );

    let lease = redlock.lock("r").await.unwrap().into_lease();
    nodes.memory(0).evict(lease.resource());
    nodes.memory(1).evict(lease.resource());
    redlock.adopt(&lease).await.unwrap_err();
    nodes.assert_clean(&redlock).await;
    assert!(
        memory.keys().is_empty(),
        "key leaked by a loss while the extension was in flight"
    );
}

#[tokio::test(start_paused = true)]
async fn lock_cannot_be_acquired_twice() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let lock = redlock.lock("r");
    let first = lock.try_acquire().await.unwrap().unwrap();
    assert!(lock.try_acquire().await.unwrap().is_none());
    assert!(first.is_valid());
    first.release().await;
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn try_acquire_waits_for_in_flight_release_after_min_hold() {
    let nodes = Nodes::new(1);
    let redlock = nodes.redlock();
    drop(redlock.lock("r").min_hold(100 * MS).await.unwrap());
    nodes.script(0, RequestKind::Release, Fault::DelayRequest(20 * MS));
    let start = Instant::now();
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_none());
    assert_eq!(start.elapsed(), Duration::ZERO);

    sleep(110 * MS).await;
    assert_eq!(
        nodes.count_keys(),
        1,
        "the release should still be in flight"
    );
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_some());
}
