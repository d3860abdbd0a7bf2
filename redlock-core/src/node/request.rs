use crate::proto::{Fence, Resource, ResourceSet, Token, Ttl, Vote};

/// A request to a node about one lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Request {
    /// What is locked. More than one resource only if the node supports
    /// [`MultiLock`](super::Capability::MultiLock): then all of them are changed together, or none.
    pub resources: ResourceSet,
    /// The token of the holder. Each attempt to acquire a lock has a new one.
    pub token: Token,
    /// What to do.
    pub operation: Operation,
}

/// What a [`Request`] does, and when the node [refuses](Vote::Refused).
///
/// Match with a wildcard arm that returns [`NodeError::unsupported`](super::NodeError::unsupported).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Operation {
    /// Locks the resource for this token.
    ///
    /// Granted if the resource is free, or already locked with this token. In the second case the expiry does not
    /// change: a client library may have sent the request twice.
    Acquire {
        /// The time until the key expires.
        ttl: Ttl,
        /// If set, the node also increments its fencing counter
        /// ([`Fencing`](super::Capability::Fencing)).
        ///
        /// The node stores a counter for each resource. When it sets the key, the counter becomes one more than the
        /// larger of its old value and this one. The vote [contains](Vote::with_fence) the counter, even if it is
        /// refused or the token already had the lock.
        ///
        /// * The counter never decreases, and outlives the key.
        /// * Without a counter, the node starts from its clock in microseconds since 1970.
        /// * A value that is more than a day ahead of that clock is ignored.
        fence: Option<Fence>,
    },
    /// Raises the [counter](Self::Acquire::fence) to at least this value, if the token has the lock. The vote
    /// contains the counter after that.
    RaiseFence(Fence),
    /// Makes the key exist for at least this long from now. It never shortens the life of a key, and never creates
    /// one.
    Extend {
        /// The minimum time until the key expires.
        ttl: Ttl,
    },
    /// Deletes the key if it has this token. With several resources, each key with this token is
    /// deleted, and the vote is granted only if all of them had it.
    Release {
        /// Also [notifies](super::LockNode::subscribe) subscribers, in the same step
        /// ([`Notifications`](super::Capability::Notifications)). If permissions do not allow that, the key is
        /// deleted anyway.
        notify: bool,
    },
}

/// The answer to a [`Request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Reply {
    /// Whether the node carried out the request.
    pub vote: Vote,
    /// How many subscribers a release has notified; 0 if that is not known.
    pub subscribers: u32,
}

impl Request {
    /// The resource, or the first one if there are several.
    pub const fn resource(&self) -> &Resource {
        self.resources.first()
    }
}

impl From<Vote> for Reply {
    fn from(vote: Vote) -> Self {
        Self { vote, subscribers: 0 }
    }
}
