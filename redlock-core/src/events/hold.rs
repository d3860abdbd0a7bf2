use std::time::Duration;

use crate::{
    node::NodeError,
    proto::{Fingerprint, LossReason, ReleaseOutcome, ResourceSet, Responses},
};

/// A lock was extended: [`Observer::extended`](super::Observer::extended).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Extended<'a> {
    /// The locked resources.
    pub resources: &'a ResourceSet,
    /// The hash of the lock's token.
    pub token: Fingerprint,
    /// The source of the extension.
    pub by: ExtendSource,
    /// How much validity was left when a majority confirmed the extension.
    pub margin: Duration,
    /// How long the lock is held without another renewal.
    pub validity: Duration,
    /// The responses received from the nodes so far.
    pub responses: &'a Responses,
}

/// An extension has failed: [`Observer::not_extended`](super::Observer::not_extended).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ExtendFailed<'a> {
    /// The locked resources.
    pub resources: &'a ResourceSet,
    /// The hash of the lock's token.
    pub token: Fingerprint,
    /// The source of the extension.
    pub by: ExtendSource,
    /// How much longer the lock is held.
    pub margin: Duration,
    /// The responses received from the nodes so far.
    pub responses: &'a Responses,
}

/// The source of an extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ExtendSource {
    /// The renewal in the background.
    Renewal,
    /// The holder, by calling `extend`.
    Holder,
}

/// A node has the key of a held lock again: [`Observer::healed`](super::Observer::healed).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct KeyRestored<'a> {
    /// The locked resources.
    pub resources: &'a ResourceSet,
    /// The hash of the lock's token.
    pub token: Fingerprint,
    /// The label of the node.
    pub label: &'a str,
}

/// A lock was lost: [`Observer::lost`](super::Observer::lost).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Lost<'a> {
    /// The resources that were locked.
    pub resources: &'a ResourceSet,
    /// The hash of the lock's token.
    pub token: Fingerprint,
    /// Why it was lost.
    pub reason: LossReason,
    /// How long it was held.
    pub held: Duration,
    /// How much validity was left when the holder was notified; zero if it was notified too late.
    pub margin: Duration,
}

/// A guard was released, dropped, or turned into a lease: [`Observer::released`](super::Observer::released),
/// [`Observer::handed_on`](super::Observer::handed_on).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Released<'a> {
    /// The resources that were locked.
    pub resources: &'a ResourceSet,
    /// The hash of the lock's token.
    pub token: Fingerprint,
    /// How long this guard held the lock.
    pub held: Duration,
    /// How much validity was left.
    pub margin: Duration,
}

/// The nodes have answered a release: [`Observer::freed`](super::Observer::freed).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ReleaseFinished<'a> {
    /// The resources that were locked.
    pub resources: &'a ResourceSet,
    /// The hash of the lock's token.
    pub token: Fingerprint,
    /// The outcome of the release.
    pub outcome: ReleaseOutcome,
    /// The responses received from the nodes so far.
    pub responses: &'a Responses,
}

/// A request to a node has failed: [`Observer::node_failed`](super::Observer::node_failed).
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct NodeFailed<'a> {
    /// The resources of the request; `None` if it was for a [list](crate::Redlock::list).
    pub resources: Option<&'a ResourceSet>,
    /// The node, the problem and its cause.
    pub error: &'a NodeError,
}

impl ExtendSource {
    /// The name of the variant in snake case, for logs and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Renewal => "renewal",
            Self::Holder => "holder",
        }
    }
}
