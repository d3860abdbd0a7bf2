//! Verifies what `Redlock::check` reports and when it retries, against in-memory nodes.

use std::{sync::Arc, time::Duration};

use redlock_testkit::{Fault, MockLockNode, RequestKind};
use redlocks::{
    Error, Redlock, Retry,
    node::{Delivery, FailureKind, KeyState, NodeInfo},
};
use tokio::time::{Instant, timeout};

use super::{config_errors::with_alias, warnings::WarningLog};
use crate::support::{Nodes, SECOND};

#[tokio::test(start_paused = true)]
async fn check_tries_a_failing_minority_up_to_three_times() {
    for (kind, failures, usable, elapsed) in [
        (FailureKind::Unreachable, 0, 3, Duration::ZERO),
        (FailureKind::Unreachable, 1, 3, SECOND),
        (FailureKind::Unreachable, 3, 2, 2 * SECOND),
        (FailureKind::Misconfigured, 1, 2, Duration::ZERO),
    ] {
        let nodes = Nodes::new(3);
        fail_inspections(&nodes, 0, kind, failures);
        let start = Instant::now();
        let result = timeout(60 * SECOND, redlock(&nodes).check()).await;
        let report = result.expect("the check kept retrying").unwrap();
        assert_eq!(
            (report.granted(), start.elapsed()),
            (usable, elapsed),
            "{failures} times {kind:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn check_follows_the_retry_policy_with_no_quorum() {
    for (kind, elapsed) in [
        (FailureKind::Unreachable, 9 * SECOND),
        (FailureKind::Misconfigured, Duration::ZERO),
    ] {
        let nodes = Nodes::new(3);
        (0..2).for_each(|node| fail_inspections(&nodes, node, kind, 10));
        let start = Instant::now();
        let error = redlock(&nodes).check().await.unwrap_err();
        let Error::Unavailable(report) = error else {
            panic!("{error}")
        };
        assert_eq!(report.nodes()[0].error().unwrap().kind(), kind);
        assert_eq!(start.elapsed(), elapsed);
    }
}

#[tokio::test(start_paused = true)]
async fn check_rejects_a_duplicate_server() {
    let error = with_alias().build().unwrap().check().await.unwrap_err();
    assert!(matches!(error, Error::Config(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn check_warns_about_unsafe_server_settings() {
    let info = NodeInfo::new().with_risk("eviction", "may evict locks");
    let mut node = MockLockNode::new();
    node.expect_label().return_const("a".to_owned());
    node.expect_info().return_const(info);
    node.expect_inspect().return_const(Ok(KeyState::Free));
    let warnings = Arc::<WarningLog>::default();
    let builder = Redlock::builder()
        .node(node)
        .observer(Arc::clone(&warnings));

    builder.build().unwrap().check().await.unwrap();
    assert_eq!(warnings.take(), ["a may evict locks"]);
}

/// Returns a client that makes up to ten attempts, exactly one second apart.
fn redlock(nodes: &Nodes) -> Redlock {
    let retry = Retry::fixed(SECOND).jitter(0.0).unwrap();
    nodes.builder().retry(retry).build().unwrap()
}

fn fail_inspections(nodes: &Nodes, node: usize, kind: FailureKind, count: usize) {
    let delivery = Delivery::NotSent;
    let faults = vec![Fault::Fail { kind, delivery }; count];
    nodes.0[node].script(RequestKind::Inspect, faults);
}
