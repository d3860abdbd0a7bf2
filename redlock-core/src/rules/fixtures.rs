//! Values and shorthands that this module's tests share.

use super::{Attempt, AttemptProgress, Drift, HeldLock, NodeSet, Quorum, Responses, Timing};
use crate::types::NodeResponse;
pub(super) use crate::types::fixtures::{
    FAILED, GRANTED, HELD_BY_ANOTHER, MS, NOT_HELD, NOT_SENT, at, ttl,
};

/// The validity in milliseconds of a lock with a TTL of 1000 ms and the default drift of 1 % plus 2
/// ms.
pub(super) const VALIDITY: u64 = 988;

pub(super) fn quorum(nodes: usize) -> Quorum {
    Quorum::new(nodes).unwrap()
}

pub(super) fn nodes<const N: usize>(nodes: [usize; N]) -> NodeSet {
    nodes.into_iter().collect()
}

/// Builds `Responses` with one node for each given response.
pub(super) fn responses(per_node: &[NodeResponse]) -> Responses {
    let mut responses = Responses::new(quorum(per_node.len()));
    for (node, response) in per_node.iter().enumerate() {
        responses.record(node, *response);
    }
    responses
}

/// A lock on three nodes, requested at `at(0)` with a TTL of 1000 ms. Nodes 0 and 1 have granted
/// it, and node 2 has not responded.
pub(super) fn held_lock() -> HeldLock {
    held_lock_with(Timing::new(Drift::default()))
}

/// [`held_lock`] with another timing.
pub(super) fn held_lock_with(timing: Timing) -> HeldLock {
    let mut attempt = Attempt::start(quorum(3), ttl(1000), timing, at(0));
    attempt.on_response(0, GRANTED, at(0));
    match attempt.on_response(1, GRANTED, at(0)) {
        AttemptProgress::Granted(lock) => lock,
        other => panic!("{other:?}"),
    }
}
