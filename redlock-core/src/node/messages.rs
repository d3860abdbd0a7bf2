//! What a node receives and returns.

use std::{sync::Arc, time::Duration};

use crate::types::{Fence, Resource, ResourceSet, Ticket, Token, Ttl, Vote};

/// One page of a node's lock listing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct LockPage {
    /// The locks on this page.
    pub locks: Vec<LockEntry>,
    /// Where the next page begins; `None` after the last one.
    pub next: Option<Cursor>,
}

impl LockPage {
    /// Creates a page. `next` is `None` for the last one.
    #[must_use]
    pub const fn new(locks: Vec<LockEntry>, next: Option<Cursor>) -> Self {
        Self { locks, next }
    }
}

/// An opaque position in a lock listing. Only the node that created it can interpret it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Cursor(Arc<[u8]>);

impl Cursor {
    /// Creates a cursor from bytes in a format of the node's choice.
    #[must_use]
    pub fn new(position: impl Into<Arc<[u8]>>) -> Self {
        Self(position.into())
    }

    /// The bytes from which the cursor was created.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// A lock that a node stores.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct LockEntry {
    /// The locked resource.
    pub resource: Resource,
    /// The holder's token. `None` while the lock is reserved for a waiter.
    pub token: Option<Token>,
    /// The time until the key expires, or `None` if it has no known expiry.
    pub remaining: Option<Duration>,
    /// The number of tickets in the queue of the resource; `None` if the node has no queues.
    pub waiting: Option<usize>,
}

impl LockEntry {
    /// Creates the entry of a lock on a node without queues.
    #[must_use]
    pub const fn new(
        resource: Resource,
        token: Option<Token>,
        remaining: Option<Duration>,
    ) -> Self {
        Self {
            resource,
            token,
            remaining,
            waiting: None,
        }
    }

    /// Sets the number of tickets in the queue.
    #[must_use]
    pub const fn with_waiting(mut self, waiting: usize) -> Self {
        self.waiting = Some(waiting);
        self
    }
}

/// A request for the notifications of one resource.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct SubscribeRequest {
    /// The resource.
    pub resource: Resource,
    /// The [ID](Ticket::id) of the subscriber's ticket, if it may take one. A node without
    /// [queues](crate::LockNode#queues) ignores it.
    pub ticket_id: Option<u32>,
}

impl SubscribeRequest {
    /// Creates a request.
    #[must_use]
    pub const fn new(resource: Resource, ticket_id: Option<u32>) -> Self {
        Self {
            resource,
            ticket_id,
        }
    }
}

/// A request to a node about one lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Request {
    /// What is locked. More than one resource only if the node supports
    /// [`MultiLock`](crate::Capability::MultiLock): then the token gets all of them, or none.
    pub resources: ResourceSet,
    /// The token of the holder. Each attempt to acquire a lock has a new one.
    pub token: Token,
    /// What to do.
    pub operation: Operation,
    /// The ticket of a waiting process. A node without [queues](crate::LockNode#queues) ignores it.
    pub ticket: Option<Ticket>,
}

/// What a [`Request`] does, and when the node [refuses](Vote::Refused).
///
/// Match with a wildcard arm that returns [`NodeError::unsupported`](crate::NodeError::unsupported).
/// The fields of the existing variants are final: later versions add data to [`Request`] instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Operation {
    /// Locks the resource for this token.
    ///
    /// Granted if the resource is free, or already locked with this token. In the second case the
    /// expiry does not change: a client library may have sent the request twice.
    Acquire {
        /// The time until the key expires.
        ttl: Ttl,
        /// If set, the node also increments its fencing counter
        /// ([`Fencing`](crate::Capability::Fencing)).
        ///
        /// The node stores a counter for each resource. When it sets the key, the counter becomes
        /// larger than its old value and than this one. The vote [contains](Vote::with_fence) the
        /// counter, even if it is refused or the token already had the lock.
        ///
        /// * The counter never decreases, and outlives the key.
        /// * It also becomes larger than the store's clock in microseconds since 1970. So tokens
        ///   grow even if the counter is missing, or out of date after a failover.
        /// * A value that is more than a day ahead of that clock is ignored.
        fence: Option<Fence>,
    },
    /// Raises the [counter](Self::Acquire::fence) to at least this value, if the token has the
    /// lock. The vote contains the counter after that.
    ///
    /// A value that is more than three days ahead of the node's clock is ignored. So a fencing
    /// token counts only if a majority finds it plausible, whatever one node reports and whatever
    /// the client's clock shows.
    RaiseFence(Fence),
    /// Makes the key exist for at least this long from now. It never shortens the life of a key,
    /// and never creates one.
    ///
    /// A store that counts in seconds must round the remaining time down before it compares it.
    Extend {
        /// The minimum time until the key expires.
        ttl: Ttl,
    },
    /// Deletes the key if it has this token. With several resources, each key with this token is
    /// deleted, and the vote is granted only if all of them had it.
    Release {
        /// Also [notifies](crate::LockNode::subscribe) subscribers, in the same step
        /// ([`Notifications`](crate::Capability::Notifications)). If the node or its permissions do
        /// not allow that, the key is deleted anyway. Only such a release passes the lock on to the
        /// [queue](crate::LockNode#queues).
        notify: bool,
    },
}

/// The answer to a [`Request`]. Create it with `Reply::from(vote)`, and then set the other fields.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Reply {
    /// Whether the node executed the request.
    pub vote: Vote,
    /// If an acquire was refused, the highest [number](Ticket::number) of a waiting ticket.
    pub last_ticket: Option<u64>,
    /// The lowest number. It is needed only if the request has a ticket: a waiter that polls does so
    /// less often while many tickets are ahead of it.
    pub first_ticket: Option<u64>,
    /// If an acquire was refused, the token of the holder. Errors show its name, if it has one.
    pub holder: Option<Token>,
}

impl Request {
    /// Creates a request without a ticket.
    pub fn new(resources: impl Into<ResourceSet>, token: Token, operation: Operation) -> Self {
        Self {
            resources: resources.into(),
            token,
            operation,
            ticket: None,
        }
    }

    /// Adds the ticket of a waiting process.
    #[must_use]
    pub const fn with_ticket(mut self, ticket: Ticket) -> Self {
        self.ticket = Some(ticket);
        self
    }

    /// The resource, or the first one if there are several.
    pub const fn resource(&self) -> &Resource {
        self.resources.first()
    }
}

impl From<Vote> for Reply {
    fn from(vote: Vote) -> Self {
        Self {
            vote,
            last_ticket: None,
            first_ticket: None,
            holder: None,
        }
    }
}
