//! The events that a history records: holds, grants, updates and writes.

use std::sync::Arc;

use redlock_core::{Moment, Resource};

/// An interval during which a client held a valid guard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    pub(super) client: Arc<str>,
    pub(super) resource: Resource,
    pub(super) from: Moment,
    pub(super) to: Moment,
    pub(super) fence: Option<u64>,
}

/// An acquisition that issued a fencing token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    pub(super) client: Arc<str>,
    pub(super) resource: Resource,
    pub(super) fence: u64,
    pub(super) requested: Moment,
    pub(super) granted: Moment,
}

/// A read-modify-write increment of a counter that is protected only by the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    pub(super) client: Arc<str>,
    pub(super) resource: Resource,
    pub(super) read: u64,
    pub(super) outcome: Outcome,
}

/// A write to a resource that rejects stale fencing tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub(super) client: Arc<str>,
    pub(super) resource: Resource,
    pub(super) fence: u64,
    pub(super) outcome: Outcome,
}

/// The outcome of an update or a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The operation took effect.
    Done,
    /// The operation had no effect.
    Refused,
    /// The operation may have taken effect, but the reply was lost or the client crashed.
    Unknown,
}

#[derive(Debug, Default)]
pub(super) struct Events {
    pub(super) holds: Vec<Hold>,
    pub(super) grants: Vec<Grant>,
    pub(super) updates: Vec<Update>,
    pub(super) writes: Vec<Write>,
    /// The node label and resource for each orphaned key.
    pub(super) orphans: Vec<(Arc<str>, Resource)>,
}

impl Hold {
    /// Creates a hold covering `from..=to`.
    #[must_use]
    pub fn new(client: impl Into<Arc<str>>, resource: Resource, from: Moment, to: Moment) -> Self {
        Self {
            client: client.into(),
            resource,
            from,
            to: to.max(from),
            fence: None,
        }
    }

    /// Sets the hold's fencing token.
    #[must_use]
    pub fn fenced(self, fence: u64) -> Self {
        Self {
            fence: Some(fence),
            ..self
        }
    }
}

impl Grant {
    /// Creates a grant for a lock that was requested no earlier than `requested` and held with
    /// `fence` at `granted`.
    ///
    /// Don't record attempts with an unknown outcome. At worst, they leave gaps between fences.
    #[must_use]
    pub fn new(
        client: impl Into<Arc<str>>,
        resource: Resource,
        fence: u64,
        requested: Moment,
        granted: Moment,
    ) -> Self {
        Self {
            client: client.into(),
            resource,
            fence,
            requested,
            granted: granted.max(requested),
        }
    }
}

impl Update {
    /// Creates an update in which the client read `read` and wrote `read + 1`.
    #[must_use]
    pub fn new(
        client: impl Into<Arc<str>>,
        resource: Resource,
        read: u64,
        outcome: Outcome,
    ) -> Self {
        Self {
            client: client.into(),
            resource,
            read,
            outcome,
        }
    }
}

impl Write {
    /// Creates a write that carried the fencing token `fence`.
    #[must_use]
    pub fn new(
        client: impl Into<Arc<str>>,
        resource: Resource,
        fence: u64,
        outcome: Outcome,
    ) -> Self {
        Self {
            client: client.into(),
            resource,
            fence,
            outcome,
        }
    }
}
