//! Support for other client libraries: implement [`Connector`] and [`Connection`], and pass the
//! connector to [`PostgresConfig::with_connector`](crate::PostgresConfig::with_connector).
//!
//! The example `other_postgres_client` does this for a pool of `deadpool-postgres`.

use std::{future::pending, time::Duration};

use futures::stream::BoxStream;
use redlock_core::{Delivery, FailureKind, NodeError, async_trait};

/// Opens connections to one database.
#[expect(unused_variables, reason = "the default method ignores its arguments")]
#[async_trait]
pub trait Connector: Send + Sync + 'static {
    /// The name of the node in errors and logs. It contains no password.
    fn label(&self) -> String;

    /// Opens a connection that only the node uses. It must not be in a transaction.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if that fails. Give up on a host after `timeout`: see [`within`].
    async fn connect(&self, timeout: Duration) -> Result<Box<dyn Connection>, ClientError>;

    /// Whether [`listen`](Self::listen) is implemented. Without it, waiters poll.
    fn can_listen(&self) -> bool {
        false
    }

    /// Opens a connection that listens to a channel, and returns the payloads of its notifications.
    /// The stream ends with the connection, and dropping it closes the connection.
    ///
    /// # Errors
    ///
    /// The same errors as [`connect`](Self::connect).
    async fn listen(
        &self,
        channel: &str,
        timeout: Duration,
    ) -> Result<BoxStream<'static, String>, ClientError> {
        Err(ClientError::new(
            FailureKind::Unsupported,
            "the client cannot listen",
        ))
    }
}

/// An open connection. Dropping it closes the connection, even if the server hangs.
///
/// If the node drops the future of a statement, it does not use the connection again.
#[async_trait]
pub trait Connection: Send + 'static {
    /// Runs and commits a statement with one `text` parameter, and returns the one `text` value of
    /// its result.
    ///
    /// A pooler can give each transaction another server process. So either send the statement in
    /// one round trip without a name, or wrap it in a transaction at the level `READ COMMITTED`.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if the statement or its commit fails.
    async fn call(&mut self, sql: &str, parameter: &str) -> Result<String, ClientError>;

    /// Runs several statements as one simple query. Returns the first value of the last row.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if a statement fails.
    async fn script(&mut self, sql: &str) -> Result<Option<String>, ClientError>;

    /// Whether [`call`](Self::call) returns [`ClientError::not_replicated`] if the server warns that
    /// its wait for a synchronous standby was cancelled.
    ///
    /// Most libraries hide warnings. If the server has such a standby, the node then confirms each
    /// grant with a second commit.
    fn sees_warnings(&self) -> bool {
        false
    }

    /// Completes when the connection has ended. The node awaits this while it is idle.
    async fn closed(&mut self) {
        pending().await
    }
}

/// An error of a client library.
#[derive(Clone, Debug, derive_more::Display)]
#[display("{message}")]
pub struct ClientError {
    kind: FailureKind,
    /// The SQLSTATE, if the server has sent the error.
    code: Option<String>,
    message: String,
}

impl std::error::Error for ClientError {}

impl ClientError {
    /// An error that the server has not sent. The message must not contain a password.
    pub fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            code: None,
            message: message.into(),
        }
    }

    /// An error of the server, with its SQLSTATE and its primary message. Leave out the details,
    /// which can contain a token.
    pub fn of_server(code: &str, message: impl Into<String>) -> Self {
        // The first two characters are the class of the error.
        let kind = match code.get(..2) {
            // Login, database, schema, permissions or missing objects.
            Some("28" | "3D" | "3F" | "42") => FailureKind::Misconfigured,
            // For example, the server is a standby, is starting, or has too many connections.
            _ => FailureKind::Rejected,
        };
        Self {
            code: Some(code.to_owned()),
            ..Self::new(kind, message)
        }
    }

    /// The server has reported success, but a failover could undo the commit.
    #[must_use]
    pub fn not_replicated() -> Self {
        let message =
            "the wait for a synchronous standby was cancelled, so the commit does not count";
        Self::new(FailureKind::Rejected, message)
    }

    pub(crate) const fn kind(&self) -> FailureKind {
        self.kind
    }

    pub(crate) fn code(&self) -> Option<&str> {
        self.code.as_deref()
    }

    /// The error for a request that was sent. Even an error of the server can follow the commit.
    pub(crate) fn of_request(&self, label: &str) -> NodeError {
        NodeError::new(label, self.kind).with_source(self.message.clone())
    }

    /// The error for a request that could not be sent.
    pub(crate) fn not_sent(&self, label: &str) -> NodeError {
        self.of_request(label).with_delivery(Delivery::NotSent)
    }
}

/// Awaits a call of the client library for a limited time.
///
/// # Errors
///
/// The error of the call, or a timeout.
pub async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    let timed_out = |_| ClientError::new(FailureKind::TimedOut, format!("no answer in {limit:?}"));
    tokio::time::timeout(limit, call).await.map_err(timed_out)?
}
