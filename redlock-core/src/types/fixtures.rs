//! Shared fixtures for unit tests.

use std::time::Duration;

use super::{Delivery, Failure, FailureKind, Moment, NodeResponse, Ttl, Vote};

pub(crate) const MS: Duration = Duration::from_millis(1);

pub(crate) const GRANTED: NodeResponse = NodeResponse::Vote(Vote::granted());
pub(crate) const HELD_BY_ANOTHER: NodeResponse = NodeResponse::Vote(Vote::held_by_another(None));
pub(crate) const NOT_HELD: NodeResponse = NodeResponse::Vote(Vote::not_held());
/// The request failed, and the node may have executed it.
pub(crate) const FAILED: NodeResponse = failed(Delivery::Unknown);
/// The request failed before it reached the node.
pub(crate) const NOT_SENT: NodeResponse = failed(Delivery::NotSent);

pub(crate) const fn failed(delivery: Delivery) -> NodeResponse {
    NodeResponse::Failed(Failure {
        kind: FailureKind::Closed,
        delivery,
    })
}

/// Returns the moment `millis` milliseconds into the test, which starts after the clock's origin.
pub(crate) fn at(millis: u64) -> Moment {
    Moment::from_duration(Duration::from_secs(5) + Duration::from_millis(millis))
}

pub(crate) fn ttl(millis: u64) -> Ttl {
    Ttl::try_new(Duration::from_millis(millis)).unwrap()
}
