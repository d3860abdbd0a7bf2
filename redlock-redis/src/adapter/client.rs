//! What an adapter implements for its client library. Only [`Connection`] is required.

use std::{
    future::{Future, pending},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use futures::future::BoxFuture;
use redlock_core::{ConfigError, FailureKind};

use super::{Address, ClientError, Command, NodeUrl, ServerAddress, UrlError, Value};

/// A connection to a server, which many tasks use at the same time.
///
/// This is all that a [`Node`](crate::Node) needs from a client library.
pub trait Connection: Clone + Send + Sync + 'static {
    /// Whether a command is never sent twice, even after a reconnect. This is ignored in a cluster.
    /// See [`Capability::AtMostOnce`](redlock_core::Capability::AtMostOnce).
    const SENDS_ONCE: bool = false;

    /// Sends a command, and returns the reply.
    ///
    /// The node limits the time that this may take. Locks stay safe if commands are repeated or
    /// reordered. But a release that overtakes its acquire leaves a key behind until it expires, so
    /// prefer one connection to a pool.
    ///
    /// # Errors
    ///
    /// [`ClientError::Server`] if the reply is an error. Another [`ClientError`] if there is no
    /// reply.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the connection must stay usable. The command may still be sent.
    /// Many futures can also stay unpolled for long, so they should keep no place in a bounded queue.
    fn send(
        &self,
        command: &Command<'_>,
    ) -> impl Future<Output = Result<Value, ClientError>> + Send;

    /// Whether the connection is known to have ended.
    ///
    /// The node checks this after an idle time, so that a connection that the server has closed
    /// does not cost a request.
    fn is_closed(&self) -> bool {
        false
    }
}

/// Provides the connections of a node: new ones, or one that it borrows from the program.
///
/// Implement this to let a node reconnect by itself, or to notify waiters.
#[async_trait]
pub trait Connector<C>: Send + Sync + 'static {
    /// The name of the node in errors and logs. It contains no password.
    fn label(&self) -> String;

    /// Returns a connection that is logged in.
    ///
    /// The node calls this when it is first used, and again after the connection has failed. It
    /// stops waiting after `timeout`.
    ///
    /// Unless the connection [is borrowed](Self::is_borrowed), the thread that sends late renewals
    /// calls this too, on a tokio runtime of its own.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if the server cannot be reached, or rejects the login.
    async fn connect(&self, timeout: Duration) -> Result<Opened<C>, ClientError>;

    /// Opens a connection that receives published messages. Without one, waiters poll.
    ///
    /// # Errors
    ///
    /// The same as for [`connect`](Self::connect).
    async fn subscriber(
        &self,
        _timeout: Duration,
    ) -> Result<Opened<Box<dyn Subscriber>>, ClientError> {
        Err(ClientError::not_sent(
            FailureKind::Unsupported,
            "the client cannot subscribe",
        ))
    }

    /// Whether [`subscriber`](Self::subscriber) is implemented.
    fn can_subscribe(&self) -> bool {
        false
    }

    /// Whether the program uses the same connection. The node then neither blocks it nor tries to
    /// replace it.
    fn is_borrowed(&self) -> bool {
        false
    }

    /// Returns a connector that shares no connection with this one. Implement this only if the
    /// connector itself keeps connections, for example to find its server. With `None`, the
    /// thread that sends late renewals uses this connector.
    fn backup(&self) -> Option<SharedConnector<C>> {
        None
    }

    /// Whether the connection leads to a cluster. It must then route each [`Command`], and replace
    /// lost connections.
    fn is_cluster(&self) -> bool {
        false
    }

    /// Receives some current masters of the cluster, after each check of it. New connections should
    /// start from these only if no configured server answers, because another cluster may have
    /// their addresses by then.
    fn remember_masters(&self, _masters: Vec<Address>) {}

    /// The address of the server, if the connector opens connections to a single one.
    fn address(&self) -> Option<ServerAddress> {
        None
    }

    /// The server's password, which the node removes from error messages.
    fn password(&self) -> Option<&str> {
        None
    }
}

/// A [`Connector`] of any type.
pub type SharedConnector<C> = Arc<dyn Connector<C>>;

/// A connection from a [`Connector`].
#[derive(derive_more::Debug)]
#[debug("Opened")]
#[non_exhaustive]
pub struct Opened<C> {
    /// The connection. Dropping it and its clones closes it, unless it is borrowed.
    pub connection: C,
    /// Completes when the connection has ended, or must no longer be used.
    pub ended: BoxFuture<'static, ()>,
}

impl<C> Opened<C> {
    /// A connection whose library does not report when it ends.
    pub fn new(connection: C) -> Self {
        Self::until(Box::pin(pending()), connection)
    }

    /// A connection that can be used until `ended` completes.
    pub fn until(ended: BoxFuture<'static, ()>, connection: C) -> Self {
        Self { connection, ended }
    }
}

/// A client, pool or connection that [`Node::new`](crate::Node::new) accepts.
pub trait IntoConnector<C> {
    /// Returns the connector that uses this client.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] if the client's settings cannot be used for locks.
    fn into_connector(self) -> Result<SharedConnector<C>, ConfigError>;
}

impl<C: Connection> IntoConnector<C> for SharedConnector<C> {
    fn into_connector(self) -> Result<Self, ConfigError> {
        Ok(self)
    }
}

impl<C: Connection> IntoConnector<C> for C {
    fn into_connector(self) -> Result<SharedConnector<C>, ConfigError> {
        Ok(Arc::new(Borrowed(self)))
    }
}

/// Returns a new label such as `pool 2`, for a client that does not reveal the address of its
/// server.
#[must_use]
pub fn numbered_label(kind: &str) -> String {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    format!("{kind} {}", NEXT.fetch_add(1, Ordering::Relaxed))
}

/// A kind of connection that [`Node::open`](crate::Node::open) can open from a URL.
pub trait FromUrl: Connection {
    /// Returns a connector for the server, cluster or sentinels at this URL.
    ///
    /// # Errors
    ///
    /// [`UrlError`] if the client library does not support the URL.
    fn connector(url: &NodeUrl) -> Result<SharedConnector<Self>, UrlError>;
}

/// A connection that receives published messages.
#[async_trait]
pub trait Subscriber: Send + 'static {
    /// Subscribes to channels. Returns the server's answer for each of them.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if the connection is lost.
    async fn subscribe(
        &mut self,
        channels: &[String],
    ) -> Result<Vec<Result<(), ClientError>>, ClientError>;

    /// Unsubscribes from channels.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if the connection is lost.
    async fn unsubscribe(&mut self, channels: &[String]) -> Result<(), ClientError>;

    /// Checks that the server responds. An error reply counts as a response.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if the connection is lost.
    async fn ping(&mut self) -> Result<(), ClientError>;

    /// Waits for the next event. Dropping the future loses no event.
    async fn next(&mut self) -> SubscriberEvent;
}

/// What a [`Subscriber`] receives.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SubscriberEvent {
    /// A published message.
    Message {
        /// The name of the channel.
        channel: String,
        /// The message.
        payload: Vec<u8>,
    },
    /// Messages were lost, on any channel.
    Missed,
    /// The connection has ended.
    Closed,
}

/// A connection that the program has opened.
struct Borrowed<C>(C);

#[async_trait]
impl<C: Connection> Connector<C> for Borrowed<C> {
    fn label(&self) -> String {
        numbered_label("connection")
    }

    async fn connect(&self, _timeout: Duration) -> Result<Opened<C>, ClientError> {
        Ok(Opened::new(self.0.clone()))
    }

    fn is_borrowed(&self) -> bool {
        true
    }
}
