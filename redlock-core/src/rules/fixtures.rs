//! Shared fixtures for the protocol rules' unit tests.

use super::{Attempt, AttemptProgress, Drift, HeldLock, NodeSet, Quorum, Responses, Timing};
use crate::types::NodeResponse;
pub(super) use crate::types::fixtures::{
    FAILED, GRANTED, HELD_BY_ANOTHER, MS, NOT_HELD, NOT_SENT, at, ttl,
};

/// The validity, in milliseconds, for a 1000 ms TTL and the default drift allowance (1% + 2 ms).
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

/// Returns a three-node lock requested at `at(0)` with a 1000 ms TTL. Nodes 0 and 1 have granted
/// it, and node 2 hasn't responded.
pub(super) fn held_lock() -> HeldLock {
    held_lock_with(Timing::new(Drift::default()))
}

/// Returns a [`held_lock`] with custom timing.
pub(super) fn held_lock_with(timing: Timing) -> HeldLock {
    let mut attempt = Attempt::start(quorum(3), ttl(1000), timing, at(0));
    attempt.on_response(0, GRANTED, at(0));
    match attempt.on_response(1, GRANTED, at(0)) {
        AttemptProgress::Granted(lock) => lock,
        other => panic!("{other:?}"),
    }
}
