//! The interface to lock stores: [`LockNode`], the requests that it receives, and its errors.

mod error;
mod info;
mod key_prefix;

use std::{any::Any, fmt, sync::Arc, time::Duration};

use async_trait::async_trait;
use auto_impl::auto_impl;
use futures::{
    future::{BoxFuture, try_join_all},
    stream::BoxStream,
};

pub(crate) use self::key_prefix::{PrefixedNode, check_prefix};
pub use self::{
    error::NodeError,
    info::{Capability, NodeInfo, ServerId},
};
use crate::types::{
    Fence, KeyState, Notification, Resource, ResourceSet, Ticket, Token, Ttl, Vote,
};

/// An independent lock store that has one vote in the quorum, such as a Redis server or a database
/// table.
///
/// Only three methods are required. The others belong to optional features: implement them, and
/// report the feature in [`info`](Self::info).
///
/// ```
/// use std::{collections::HashMap, sync::Mutex};
///
/// use redlock_core::{
///     KeyState, LockNode, NodeError, Operation, Reply, Request, Resource, Token, Vote, async_trait,
/// };
///
/// /// Locks that never expire.
/// #[derive(Debug, Default)]
/// struct MapNode(Mutex<HashMap<Resource, Token>>);
///
/// #[async_trait]
/// impl LockNode for MapNode {
///     fn label(&self) -> &str {
///         "map"
///     }
///
///     async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
///         let mut locks = self.0.lock().expect("no other holder panics");
///         let (resource, token) = (request.resource(), &request.token);
///         let vote = match (request.operation, locks.get(resource)) {
///             (_, Some(holder)) if holder != token => Vote::held_by_another(None),
///             (Operation::Acquire { .. }, _) => {
///                 locks.insert(resource.clone(), token.clone());
///                 Vote::granted()
///             }
///             (_, None) => Vote::not_held(),
///             (Operation::Extend { .. }, Some(_)) => Vote::granted(),
///             (Operation::Release { .. }, Some(_)) => {
///                 locks.remove(resource);
///                 Vote::granted()
///             }
///             _ => return Err(NodeError::unsupported(self.label())),
///         };
///         Ok(vote.into())
///     }
///
///     async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
///         let locks = self.0.lock().expect("no other holder panics");
///         Ok(match locks.get(resource) {
///             Some(holder) => KeyState::Held { token: holder.clone(), remaining: None },
///             None => KeyState::Free,
///         })
///     }
/// }
/// ```
///
/// # Contract
///
/// Mutual exclusion depends on these rules. The conformance suite of `redlock-testkit` tests all of
/// them, except the one about repeated resets.
///
/// * Each request is carried out **atomically**.
/// * Repeating a request, as some client libraries do, is safe. Avoid it if you can: a repeated
///   acquire may leave a key behind for one TTL. A repeated [`reset`](Self::reset) must not delete
///   the next holder's lock.
/// * [`Operation`] defines what a node does and answers. Any answer about the lock is a
///   [`Vote`]. A [`NodeError`] means that there is no answer to count.
/// * A node never overwrites or deletes a key that was not set by a lock, even if it has the name
///   of a resource.
/// * The TTL is exact to the millisecond: the key exists for at least that long.
/// * **Dropping the future** of a call leaves the connection usable and the outcome unknown. If a
///   call has returned an answer, later calls with the same token are carried out after it.
/// * Tokens are arbitrary bytes and names are arbitrary text. Neither is ever inserted into a
///   script.
///
/// A call may take any amount of time. The lock has its own node timeout, and continues without
/// this node.
#[expect(
    unused_variables,
    reason = "the default methods ignore their arguments"
)]
#[async_trait]
#[auto_impl(Arc)]
pub trait LockNode: Any + fmt::Debug + Send + Sync {
    /// The name of this node in errors and logs. It never changes, and contains no password.
    fn label(&self) -> &str;

    /// Carries out one request.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the node did not answer, or could not carry out the request.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the node may have carried out the request, or may still do so.
    async fn call(&self, request: &Request) -> Result<Reply, NodeError>;

    /// Returns the holder of the resource on this node. Changes nothing.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the node did not answer.
    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError>;

    /// Returns the holder of each resource, in their order. This need not be atomic.
    ///
    /// A semaphore uses it to find a free permit. The default calls [`inspect`](Self::inspect) for
    /// all resources at the same time.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the node did not answer.
    async fn inspect_all(&self, resources: &ResourceSet) -> Result<Vec<KeyState>, NodeError> {
        try_join_all(resources.iter().map(|resource| self.inspect(resource))).await
    }

    /// Opens a connection to the store. Returns `None` if the node is already connected, or needs
    /// no connection.
    ///
    /// Before the first request for a lock, a majority of the nodes is connected. This does not
    /// count against the node timeout, so the future must have a time limit of its own. A node that
    /// connects within [`call`](Self::call) need not implement this, but then its first answers may
    /// come too late.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if there is no connection. Requests then report it too.
    fn connect(&self) -> Option<BoxFuture<'_, Result<(), NodeError>>> {
        None
    }

    /// Returns a node for the same store that shares no connection or task with this one. It must
    /// not connect before its first request.
    ///
    /// While the program's runtime is blocked, a thread of the `Redlock` renews locks through that
    /// node, on a tokio runtime of its own. Without it, a long synchronous step can cost a lock.
    fn duplicate(&self) -> Option<Arc<dyn LockNode>> {
        None
    }

    /// Returns the optional features and the limits of this node, and what it knows about its
    /// store.
    ///
    /// This is called for each lock, so it must not send a request.
    fn info(&self) -> NodeInfo {
        NodeInfo::new()
    }

    /// Subscribes to the [notifications](Notification) of a resource
    /// ([`Capability::Notifications`]). Returns when no later notification can be missed.
    ///
    /// * The stream ends when the connection ends. The caller then subscribes again.
    /// * If the reader is too slow, the oldest notifications are dropped.
    /// * Dropping the stream ends the subscription.
    ///
    /// `ticket_id` is the [ID](Ticket::id) of the subscriber's ticket, if it may take one. A node
    /// can ignore it, and send each notification to all subscribers. Or it can make a busy lock
    /// cheaper: during a [quiet period](Notification::QUIET_PERIOD), a notification that names a
    /// ticket goes only to the subscriber with that ID.
    ///
    /// Notifications only make waiting faster. A lost one delays the waiter, and an unneeded one
    /// costs an attempt.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the node did not answer, or if the client has no permission to subscribe.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, there is no subscription.
    async fn subscribe(
        &self,
        resource: &Resource,
        ticket_id: Option<u32>,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        Err(NodeError::unsupported(self.label()))
    }

    /// Removes a ticket from the [queues](Request::ticket) of these resources
    /// ([`Capability::Queue`]). If one is reserved for this ticket, it is passed on as by a release
    /// that notifies.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the node did not answer.
    async fn leave_queue(&self, resources: &ResourceSet, ticket: Ticket) -> Result<(), NodeError> {
        Err(NodeError::unsupported(self.label()))
    }

    /// Returns the number of tickets in the [queue](Request::ticket) of a resource
    /// ([`Capability::Queue`]), without the one that has the reservation. Changes nothing.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the node did not answer.
    async fn queue_length(&self, resource: &Resource) -> Result<usize, NodeError> {
        Err(NodeError::unsupported(self.label()))
    }

    /// Returns a page of the locks with names that begin with `prefix`, in any order
    /// ([`Capability::Admin`]). `from` is where the previous page [ended](LockPage::next).
    ///
    /// * One call does a bounded amount of work, however many keys there are. A page can be empty
    ///   although others follow.
    /// * A lock that exists from before the first page until after the last one is returned at
    ///   least once.
    /// * Reservations are included, because a busy lock is reserved for much of the time.
    /// * Keys that were not set by a lock are left out, as far as the node can distinguish them.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the node did not answer.
    async fn list(&self, prefix: &str, from: Option<&Cursor>) -> Result<LockPage, NodeError> {
        Err(NodeError::unsupported(self.label()))
    }

    /// Deletes the lock of a resource, regardless of the holder, and notifies all subscribers
    /// ([`Capability::Admin`]). Also deletes its queue and its reservation. Returns the token of
    /// the holder.
    ///
    /// If the client library may send a request twice, read the token first, and delete the key
    /// only if it still has that token. Otherwise the second request could delete the next holder's
    /// lock.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the node did not answer, or the key was not set by a lock.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the outcome is unknown.
    async fn reset(&self, resource: &Resource) -> Result<Option<Token>, NodeError> {
        Err(NodeError::unsupported(self.label()))
    }
}

/// One page of a node's lock listing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct LockPage {
    /// The locks on this page.
    pub locks: Vec<LockEntry>,
    /// Where the next page begins; `None` after the last one.
    pub next: Option<Cursor>,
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
pub struct LockEntry {
    /// The locked resource.
    pub resource: Resource,
    /// The holder's token. `None` while the lock is reserved for a waiter.
    pub token: Option<Token>,
    /// The time until the key expires, or `None` if it has no known expiry.
    pub remaining: Option<Duration>,
    /// The number of tickets in the queue of the resource; 0 if the node has no queues.
    pub waiting: usize,
}

/// A request to a node about one lock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Request {
    /// What is locked. More than one resource only if the node supports
    /// [`MultiLock`](Capability::MultiLock): then all of them are changed together, or none.
    pub resources: ResourceSet,
    /// The token of the holder. Each attempt to acquire a lock has a new one.
    pub token: Token,
    /// What to do.
    pub operation: Operation,
    /// The ticket of a waiting process. A node without [`Capability::Queue`] ignores it.
    ///
    /// A node with that capability stores a queue of tickets for each resource, and follows these
    /// rules:
    ///
    /// * A release that notifies removes the smallest ticket from the queue, reserves the resource
    ///   for it for [`Ticket::reservation`], and names it in the notification. If the release has a
    ///   ticket, that is stored first.
    /// * A reserved resource is refused like a held one, with [`Ticket::fingerprint`] as the
    ///   holder.
    /// * For an acquire with that ticket or a smaller one, a reserved resource is **free**. So the
    ///   node checks its quarantine, increments the fencing counter and sets the key. A displaced
    ///   ticket returns to the queue.
    /// * An acquire that is granted removes its ticket. One that is refused stores it, for each
    ///   resource that is not free. If it already waits for one of those, it is stored again only
    ///   for that one.
    /// * If an acquire with a ticket is granted on a resource that was not reserved, the node
    ///   deletes the queue. A key has expired then, so the waiters that are still alive are about
    ///   to send their tickets again.
    /// * A queue expires about 15 seconds after a ticket was last stored. It keeps the smallest 1,024
    ///   tickets.
    /// * An error about the queue never fails a request. If a queue is lost, only the order
    ///   suffers.
    pub ticket: Option<Ticket>,
}

/// What a [`Request`] does, and when the node [refuses](Vote::Refused).
///
/// Match with a wildcard arm that returns [`NodeError::unsupported`].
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
        /// ([`Fencing`](Capability::Fencing)).
        ///
        /// The node stores a counter for each resource. When it sets the key, the counter becomes
        /// one more than the larger of its old value and this one. The vote
        /// [contains](Vote::with_fence) the counter, even if it is refused or the token already had
        /// the lock.
        ///
        /// * The counter never decreases, and outlives the key.
        /// * Without a counter, the node starts from its clock in microseconds since 1970.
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
    Extend {
        /// The minimum time until the key expires.
        ttl: Ttl,
    },
    /// Deletes the key if it has this token. With several resources, each key with this token is
    /// deleted, and the vote is granted only if all of them had it.
    Release {
        /// Also [notifies](LockNode::subscribe) subscribers, in the same step
        /// ([`Notifications`](Capability::Notifications)). If the node or its permissions do not
        /// allow that, the key is deleted anyway. Only such a release passes the lock on to the
        /// [queue](Request::ticket).
        notify: bool,
    },
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Reply {
    /// Whether the node carried out the request.
    pub vote: Vote,
    /// If an acquire was refused, the highest [number](Ticket::number) in the queues and
    /// reservations of its resources. Otherwise, or if there is none, 0.
    pub last_ticket: u64,
    /// The lowest number there, or 0. It is needed only if the request has a ticket: a waiter that
    /// polls does so less often while many tickets are ahead of it.
    pub first_ticket: u64,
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

    /// The resource, or the first one if there are several.
    pub const fn resource(&self) -> &Resource {
        self.resources.first()
    }
}

impl From<Vote> for Reply {
    fn from(vote: Vote) -> Self {
        Self {
            vote,
            last_ticket: 0,
            first_ticket: 0,
            holder: None,
        }
    }
}
