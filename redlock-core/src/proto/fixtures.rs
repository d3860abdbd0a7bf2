//! Values and shorthands that the tests of this folder share.

use std::time::Duration;

use super::{
    Attempt, AttemptProgress, Delivery, Drift, Failure, FailureKind, HeldLock, Moment,
    NodeResponse, NodeSet, Quorum, Responses, Timing, Ttl, Vote,
};

pub(super) const MS: Duration = Duration::from_millis(1);

pub(super) const GRANTED: NodeResponse = NodeResponse::Vote(Vote::granted());
pub(super) const HELD_BY_ANOTHER: NodeResponse = NodeResponse::Vote(Vote::held_by_another(None));
pub(super) const NOT_HELD: NodeResponse = NodeResponse::Vote(Vote::not_held());
/// The request failed, and the node may have carried it out.
pub(super) const FAILED: NodeResponse = failed(Delivery::Unknown);
/// The request failed before it reached the node.
pub(super) const NOT_SENT: NodeResponse = failed(Delivery::NotSent);

/// The validity in milliseconds of a lock with a TTL of 1000 ms and the default drift of 1 % plus 2
/// ms.
pub(super) const VALIDITY: u64 = 988;

pub(super) const fn failed(delivery: Delivery) -> NodeResponse {
    NodeResponse::Failed(Failure {
        kind: FailureKind::Closed,
        delivery,
    })
}

/// The moment this many milliseconds after the start of the test, which is not the clock's origin.
pub(super) fn at(millis: u64) -> Moment {
    Moment::at(Duration::from_secs(5) + Duration::from_millis(millis))
}

pub(super) fn ttl(millis: u64) -> Ttl {
    Ttl::new(Duration::from_millis(millis)).unwrap()
}

pub(super) fn quorum(nodes: usize) -> Quorum {
    Quorum::of(nodes).unwrap()
}

pub(super) fn nodes<const N: usize>(nodes: [usize; N]) -> NodeSet {
    nodes.into_iter().collect()
}

/// Builds `Responses` with one node for each given response.
pub(super) fn responses(of: &[NodeResponse]) -> Responses {
    let mut responses = Responses::new(quorum(of.len()));
    for (node, response) in of.iter().enumerate() {
        responses.record(node, *response);
    }
    responses
}

/// A lock on three nodes, requested at `at(0)` with a TTL of 1000 ms. Nodes 0 and 1 have granted
/// it, and node 2 has not answered.
pub(super) fn held_lock() -> HeldLock {
    held_lock_with(Timing::new(Drift::default()))
}

/// [`held_lock`] with another timing.
pub(super) fn held_lock_with(timing: Timing) -> HeldLock {
    let mut attempt = Attempt::start(quorum(3), ttl(1000), timing, at(0));
    attempt.answered(0, GRANTED, at(0));
    match attempt.answered(1, GRANTED, at(0)) {
        AttemptProgress::Granted(lock) => lock,
        other => panic!("{other:?}"),
    }
}
