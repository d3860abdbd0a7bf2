//! The events that a history records: holds, grants, updates and writes.

use std::sync::Arc;

use redlock_core::{Moment, Resource};

/// A time span in which a client held a valid guard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hold {
    pub(super) client: Arc<str>,
    pub(super) resource: Resource,
    pub(super) from: Moment,
    pub(super) to: Moment,
    pub(super) fence: Option<u64>,
}

/// A lock that was acquired with a fencing token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant {
    pub(super) client: Arc<str>,
    pub(super) resource: Resource,
    pub(super) fence: u64,
    pub(super) requested: Moment,
    pub(super) granted: Moment,
}

/// An update of a counter that only a lock protects: the client read a number and wrote the next
/// one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Update {
    pub(super) client: Arc<str>,
    pub(super) resource: Resource,
    pub(super) read: u64,
    pub(super) outcome: Outcome,
}

/// A write to a resource that rejects fencing tokens older than the newest one it has seen.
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
    /// It happened.
    Done,
    /// It did not happen.
    Refused,
    /// It may have happened: the reply was lost, or the client crashed.
    Unknown,
}

#[derive(Debug, Default)]
pub(super) struct Events {
    pub(super) holds: Vec<Hold>,
    pub(super) grants: Vec<Grant>,
    pub(super) updates: Vec<Update>,
    pub(super) writes: Vec<Write>,
    /// The label of the node, and the resource.
    pub(super) orphans: Vec<(Arc<str>, Resource)>,
}

impl Hold {
    /// Creates a record that the client held the resource from `from` to `to`, both included.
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

    /// Adds the fencing token of the lock.
    #[must_use]
    pub fn fenced(self, fence: u64) -> Self {
        Self {
            fence: Some(fence),
            ..self
        }
    }
}

impl Grant {
    /// Creates a record that the client requested the lock no earlier than `requested`, and held it
    /// with this fence at `granted`.
    ///
    /// Do not record attempts with an unknown outcome. At most, they leave gaps between fences.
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
    /// Creates a record that the client read this number and wrote the next one.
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
    /// Creates a record that the client sent this fencing token with the write.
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
