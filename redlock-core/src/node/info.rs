use std::{sync::Arc, time::Duration};

use crate::types::Ttl;

/// Facts about a node: its optional features, its limits, and what it knows about its store.
///
/// ```
/// # mod redlocks { pub use redlock_core::{self as node, *}; }
/// use redlocks::node::{Capability, NodeInfo, ServerId};
///
/// let info = NodeInfo::new().with(Capability::Fencing).with_server_id(Some(ServerId::new(7)));
/// assert!(info.supports(Capability::Fencing));
/// assert!(!info.supports(Capability::Admin));
/// ```
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct NodeInfo {
    /// One bit for each capability.
    capabilities: u32,
    server_id: Option<ServerId>,
    max_ttl: Option<Ttl>,
    volatile_uptime: Option<Duration>,
    may_evict: bool,
    delays_writes: bool,
    untrusted_role: Option<Arc<str>>,
    borrows_connection: bool,
}

impl NodeInfo {
    /// Describes a node that has no optional features and no limits, and knows nothing about its
    /// store.
    pub const fn new() -> Self {
        Self {
            capabilities: 0,
            server_id: None,
            max_ttl: None,
            volatile_uptime: None,
            may_evict: false,
            delays_writes: false,
            untrusted_role: None,
            borrows_connection: false,
        }
    }

    /// Adds an optional feature.
    pub const fn with(mut self, capability: Capability) -> Self {
        self.capabilities |= capability.bit();
        self
    }

    /// Removes an optional feature, for a node that wraps another one.
    pub const fn without(mut self, capability: Capability) -> Self {
        self.capabilities &= !capability.bit();
        self
    }

    /// Sets the [`server_id`](Self::server_id).
    pub const fn with_server_id(mut self, server_id: Option<ServerId>) -> Self {
        self.server_id = server_id;
        self
    }

    /// Sets the [`max_ttl`](Self::max_ttl).
    pub const fn with_max_ttl(mut self, max_ttl: Option<Ttl>) -> Self {
        self.max_ttl = max_ttl;
        self
    }

    /// Sets the [`volatile_uptime`](Self::volatile_uptime).
    pub const fn with_volatile_uptime(mut self, uptime: Option<Duration>) -> Self {
        self.volatile_uptime = uptime;
        self
    }

    /// Records that the store [may evict](Self::may_evict) locks.
    pub const fn with_eviction(mut self) -> Self {
        self.may_evict = true;
        self
    }

    /// Records that the store [delays writes](Self::delays_writes).
    pub const fn with_delayed_writes(mut self) -> Self {
        self.delays_writes = true;
        self
    }

    /// Sets the advice about an [`untrusted_role`](Self::untrusted_role).
    pub fn with_untrusted_role(mut self, advice: Option<Arc<str>>) -> Self {
        self.untrusted_role = advice;
        self
    }

    /// Records that the node [borrows its connection](Self::borrows_connection).
    pub const fn with_borrowed_connection(mut self) -> Self {
        self.borrows_connection = true;
        self
    }

    /// Whether the node has an optional feature. It only receives requests that it supports.
    #[must_use]
    pub const fn supports(&self, capability: Capability) -> bool {
        self.capabilities & capability.bit() != 0
    }

    /// Identifies the store behind the node, if that is known.
    ///
    /// Two nodes with the same identity are rejected, because one store would have two votes.
    pub const fn server_id(&self) -> Option<ServerId> {
        self.server_id
    }

    /// The longest TTL that the node accepts, if it has a limit.
    pub const fn max_ttl(&self) -> Option<Ttl> {
        self.max_ttl
    }

    /// How long the store has been running, if it forgets locks when it restarts. `None` if it does
    /// not, or if that is not known.
    ///
    /// Only used for a [warning](crate::Warning::VolatileServer).
    pub const fn volatile_uptime(&self) -> Option<Duration> {
        self.volatile_uptime
    }

    /// Whether the store is known to delete held locks when its memory is full.
    ///
    /// Only used for a [warning](crate::Warning::EvictingServer).
    #[must_use]
    pub const fn may_evict(&self) -> bool {
        self.may_evict
    }

    /// Whether the store is known to confirm a lock before it is on the disk.
    ///
    /// Only used for a [warning](crate::Warning::DelayedWrites).
    #[must_use]
    pub const fn delays_writes(&self) -> bool {
        self.delays_writes
    }

    /// Advice for an administrator, if an ordinary role can change code that the node runs as a
    /// superuser.
    ///
    /// Only used for a [warning](crate::Warning::UntrustedRole).
    #[must_use]
    pub fn untrusted_role(&self) -> Option<&str> {
        self.untrusted_role.as_deref()
    }

    /// Whether the node uses a connection that ends with the program's runtime.
    ///
    /// Such a node gets no releases from [`Runtime::finish`](crate::Runtime::finish). They could not
    /// succeed, and polling a timer of a runtime that has ended panics.
    #[must_use]
    pub const fn borrows_connection(&self) -> bool {
        self.borrows_connection
    }
}

/// An optional feature of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Capability {
    /// Requests for [several resources](crate::Redlock::lock_all), which are locked together or not
    /// at all.
    MultiLock,
    /// [Fencing tokens](crate::Lock::fenced): [`Acquire`](super::Operation::Acquire) with a fence,
    /// and [`RaiseFence`](super::Operation::RaiseFence).
    Fencing,
    /// Notifying waiters: [`subscribe`](super::LockNode::subscribe), and a release that notifies
    /// subscribers.
    Notifications,
    /// Serving waiters in order: [queues](super::LockNode#queues),
    /// [`leave_queue`](super::LockNode::leave_queue) and
    /// [`queue_length`](super::LockNode::queue_length). Waiters that cannot subscribe use it only
    /// once they starve.
    Queue,
    /// Listing and removing locks: [`list`](super::LockNode::list) and
    /// [`reset`](super::LockNode::reset).
    Admin,
    /// Neither the node nor its client library ever carries out a request twice. A refused release
    /// then [proves](crate::Release::check) that the key was gone.
    AtMostOnce,
}

impl Capability {
    const fn bit(self) -> u32 {
        1 << self as u32
    }
}

/// Identifies a store: for Redis, the `run_id` of the server process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ServerId(u128);

impl ServerId {
    /// Creates an ID from a value that is unique to the store, such as a random number.
    #[must_use]
    pub const fn new(bits: u128) -> Self {
        Self(bits)
    }
}
