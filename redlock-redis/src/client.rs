//! What an adapter implements for its client library: [`Client`], [`Connection`] and [`Subscriber`].

use std::{future::Future, io, net::SocketAddr, time::Duration};

use futures::future::{BoxFuture, select_ok};
use tokio::net::lookup_host;

use crate::{ClientError, Command, ServerUrl, UrlError};

/// Connects to one server, or to one cluster.
pub trait Client: Clone + Send + Sync + 'static {
    /// A connection for commands.
    type Connection: Connection;
    /// A connection for published messages.
    type Subscriber: Subscriber;

    /// Creates a client for the server at this URL.
    ///
    /// # Errors
    ///
    /// [`UrlError`] if the client library does not support the URL.
    fn from_url(url: &ServerUrl) -> Result<Self, UrlError>;

    /// The label of a node for this server: its address and database, without the user.
    fn label(&self) -> String;

    /// Connects and logs in.
    fn connect(
        &self,
        timeout: Duration,
    ) -> impl Future<Output = Result<Opened<Self::Connection>, ClientError>> + Send;

    /// The server's password, which is needed to redact it from error messages.
    fn password(&self) -> Option<&str> {
        None
    }

    /// Opens a connection that receives published messages.
    fn subscriber(
        &self,
        timeout: Duration,
    ) -> impl Future<Output = Result<Self::Subscriber, ClientError>> + Send;

    /// Returns a client for another address, with the same user, password and TLS settings.
    #[must_use]
    fn with_address(&self, host: &str, port: u16) -> Self;

    /// Whether this is a cluster. Its client replaces lost connections by itself.
    fn is_cluster(&self) -> bool {
        false
    }

    /// Whether [`subscriber`](Self::subscriber) works.
    fn can_subscribe(&self) -> bool {
        true
    }

    /// Closes idle connections. Called after another connection has failed or has reached the wrong server.
    fn discard_idle(&self) {}

    /// How long a connection can be idle before it is closed. `None` keeps it open.
    fn idle_timeout(&self) -> Option<Duration> {
        None
    }
}

/// A new connection.
pub struct Opened<C> {
    /// The connection.
    pub connection: C,
    /// Drives the connection, and completes when the connection ends. Dropping this future closes the connection.
    pub task: BoxFuture<'static, ()>,
}

/// Tries all addresses of a host at once, because one that does not answer would delay the others.
///
/// # Errors
///
/// The error of the name lookup, or of the address that failed last.
pub async fn open_any<S, F: Future<Output = io::Result<S>>>(
    host: &str,
    port: u16,
    open: impl Fn(SocketAddr) -> F,
) -> io::Result<S> {
    let attempts: Vec<_> = lookup_host((host, port)).await?.map(open).map(Box::pin).collect();
    if attempts.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the host has no address"));
    }
    Ok(select_ok(attempts).await?.0)
}

/// A connection that several tasks share.
pub trait Connection: Clone + Send + Sync + 'static {
    /// Sends a command, at most once, and waits for the answer.
    ///
    /// The command is queued by this call or when the future is first polled, and is sent before
    /// any command that is queued later.
    ///
    /// After the command's [timeout](Command::timeout), the result is [`ClientError::TimedOut`]. The connection stays open,
    /// because commands on a new one could overtake those already sent.
    fn send(
        &self,
        command: Command<'_>,
    ) -> impl Future<Output = Result<Value, ClientError>> + Send + use<Self>;

    /// Whether the connection has ended. Implement this if [`Opened::task`] does not always complete when it ends.
    fn is_closed(&self) -> bool {
        false
    }
}

/// A connection that receives published messages.
pub trait Subscriber: Send + 'static {
    /// Subscribes to channels. Returns the server's answer for each of them.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if the connection is lost.
    fn subscribe(
        &mut self,
        channels: &[String],
    ) -> impl Future<Output = Result<Vec<Result<(), ClientError>>, ClientError>> + Send;

    /// Unsubscribes from channels.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if the connection is lost.
    fn unsubscribe(
        &mut self,
        channels: &[String],
    ) -> impl Future<Output = Result<(), ClientError>> + Send;

    /// Checks that the server responds. An error reply counts as a response.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if the connection is lost.
    fn ping(&mut self) -> impl Future<Output = Result<(), ClientError>> + Send;

    /// Waits for the next event. Dropping the future loses no event.
    fn next(&mut self) -> impl Future<Output = SubscriberEvent> + Send;
}

/// What a [`Subscriber`] receives.
#[derive(Clone, Debug, PartialEq, Eq)]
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

/// The answer to a command. `Debug` omits strings, because they may be tokens.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
pub enum Value {
    /// No value, for example because the key does not exist.
    Nil,
    /// The status `OK`.
    Okay,
    /// An integer.
    Int(i64),
    /// A string.
    Bytes(#[debug(skip)] Vec<u8>),
    /// An array.
    Array(Vec<Self>),
    /// Any other type.
    Other,
}

impl Value {
    /// The text, if this is a string in UTF-8.
    #[must_use]
    pub fn into_text(self) -> Option<String> {
        let Self::Bytes(bytes) = self else { return None };
        String::from_utf8(bytes).ok()
    }

    pub(crate) fn into_array(self) -> Option<Vec<Self>> {
        let Self::Array(values) = self else { return None };
        Some(values)
    }
}
