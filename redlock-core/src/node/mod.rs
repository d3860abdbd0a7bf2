//! The interface to lock stores: [`LockNode`], the requests that it receives, and its errors.

mod error;
mod info;
mod key_prefix;
mod messages;

use std::{any::Any, fmt, sync::Arc};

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
    messages::{Cursor, LockEntry, LockPage, Operation, Reply, Request, SubscribeRequest},
};
use crate::types::{KeyState, Notification, Resource, ResourceSet, Ticket, Token};

/// An independent lock store that has one vote in the quorum, such as a Redis server or a database
/// table.
///
/// Only three methods are required. The others belong to optional features: implement them, and
/// report the feature in [`info`](Self::info). For a store with compare-and-swap, the crate
/// `redlock-records` does all of that.
///
/// To stay short, this example ignores the TTL. **A real node must let each lock expire**, or a holder
/// that crashes blocks all others forever. `examples/custom_node.rs` in the repository is complete.
///
/// ```
/// use std::{collections::HashMap, sync::Mutex};
///
/// # mod redlocks { pub use redlock_core::{self as node, *}; }
/// use redlocks::node::{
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
///             Some(holder) => KeyState::held(holder.clone(), None),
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
/// * Each request is executed **atomically**. A store without transactions may change several
///   resources one by one. It then grants only if the token has all of them, and takes back the keys
///   of an acquire that it refuses.
/// * Repeating a request, as some client libraries do, is safe. Avoid it if you can: a repeated
///   acquire may leave a key behind for one TTL. A repeated [`reset`](Self::reset) must not delete
///   the next holder's lock.
/// * [`Operation`] defines what a node does and answers. Any answer about the lock is a
///   [`Vote`](crate::Vote). A [`NodeError`] means that there is no answer to count.
/// * A node never overwrites or deletes a key that was not set by a lock, even if it has the name
///   of a resource.
/// * A key exists for **at least its TTL**. A store that counts in seconds must round it up.
/// * A key belongs to its **token**, not to a connection or session. Any node of the store can
///   extend or release it with that token.
/// * **Dropping the future** of a call leaves the connection usable and the outcome unknown. The
///   store may still execute a dropped acquire, but not after the release that follows it. If the
///   node has given up on a silent connection, the acquire may come later, and stay for one TTL.
/// * Tokens are arbitrary bytes and names are arbitrary text. Neither is ever inserted into a
///   script.
///
/// A call may take any amount of time. The lock has its own node timeout, and continues without
/// this node.
///
/// # Queues
///
/// A node with [`Capability::Queue`] stores a queue of [tickets](Request::ticket) for each resource,
/// and follows these rules:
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
/// * A refused acquire reports the [highest](Reply::last_ticket) and the
///   [lowest](Reply::first_ticket) number in the queues and reservations of its resources.
/// * During a [throttle interval](Notification::THROTTLE_INTERVAL), a notification that names a
///   ticket need only go to the subscriber [with its ID](SubscribeRequest::ticket_id). That makes a
///   busy lock cheaper.
/// * A queue expires about 15 seconds after a ticket was last stored. It keeps the smallest 1,024
///   tickets.
/// * An error about the queue never fails a request. If a queue is lost, only the order
///   suffers.
#[expect(
    unused_variables,
    reason = "the default methods ignore their arguments"
)]
#[async_trait]
#[auto_impl(Arc)]
pub trait LockNode: Any + fmt::Debug + Send + Sync {
    /// The name of this node in errors and logs. It never changes, and contains no password.
    fn label(&self) -> &str;

    /// Executes one request.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the node did not answer, or could not execute the request.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the node may have executed the request, or may still do so.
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
    /// not connect before its first request. Each `Redlock` calls this, so all backups of a node
    /// and of its clones should share one connection, and close it when it is idle.
    ///
    /// While the program's runtime is blocked, a thread renews locks through that node, on a tokio
    /// runtime of its own. All clients share that thread, so the node must never block it. Without
    /// a backup, a long synchronous step can cost a lock.
    ///
    /// A node that never uses the program's runtime can return a clone of itself.
    fn backup(&self) -> Option<Arc<dyn LockNode>> {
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
        request: &SubscribeRequest,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        Err(NodeError::unsupported(self.label()))
    }

    /// Removes a ticket from the [queues](LockNode#queues) of these resources
    /// ([`Capability::Queue`]). If one is reserved for this ticket, it is passed on as by a release
    /// that notifies.
    ///
    /// # Errors
    ///
    /// [`NodeError`] if the node did not answer.
    async fn leave_queue(&self, resources: &ResourceSet, ticket: Ticket) -> Result<(), NodeError> {
        Err(NodeError::unsupported(self.label()))
    }

    /// Returns the number of tickets in the [queue](LockNode#queues) of a resource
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
