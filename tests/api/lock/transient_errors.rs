//! Verifies which errors `Error::is_transient` considers retryable, against in-memory nodes.

use std::time::Duration;

use redlock_testkit::Fault;
use redlocks::{
    Error,
    node::{Delivery, FailureKind},
};
use tokio::time::sleep;

use crate::support::{Nodes, SECOND};

#[tokio::test(start_paused = true)]
async fn no_quorum_is_transient_unless_caused_by_misconfiguration() {
    use FailureKind::{Misconfigured, Unreachable};
    for (kinds, is_transient) in [
        ([Unreachable, Unreachable, Unreachable], true),
        ([Misconfigured, Unreachable, Unreachable], true),
        ([Misconfigured, Unreachable, Misconfigured], false),
    ] {
        let nodes = Nodes::new(3);
        for (node, kind) in kinds.into_iter().enumerate() {
            fail_all_requests(&nodes, node, kind);
        }
        let lock = nodes.redlock().lock("r");
        for error in [
            lock.try_acquire().await.unwrap_err(),
            lock.clone().timeout(SECOND).await.unwrap_err(),
            lock.await.unwrap_err(),
        ] {
            assert_eq!(error.is_transient(), is_transient, "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_behind_another_holder_is_transient() {
    let nodes = Nodes::new(1);
    nodes.occupy([0], "r", 60 * SECOND).await;
    for timeout in [Duration::ZERO, SECOND] {
        let error = nodes
            .redlock()
            .lock("r")
            .timeout(timeout)
            .await
            .unwrap_err();
        assert!(matches!(error, Error::TimedOut { .. }), "{error}");
        assert!(error.is_transient());
    }
}

#[tokio::test(start_paused = true)]
async fn misconfiguration_is_not_reported_as_timeout() {
    let nodes = Nodes::new(1);
    let redlock = nodes.redlock();
    fail_all_requests(&nodes, 0, FailureKind::Misconfigured);
    for timeout in [Duration::ZERO, SECOND] {
        let error = redlock.lock("r").timeout(timeout).await.unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_name_and_lost_lock_are_not_transient() {
    let redlock = Nodes::new(1).redlock();
    assert!(!redlock.lock("").await.unwrap_err().is_transient());

    let guard = redlock.lock("r").await.unwrap();
    sleep(2 * SECOND).await;
    assert!(!guard.extend(SECOND).await.unwrap_err().is_transient());
}

fn fail_all_requests(nodes: &Nodes, node: usize, kind: FailureKind) {
    let delivery = Delivery::NotSent;
    nodes.0[node].set_rule(move |_, _| Fault::Fail { kind, delivery });
}
