//! What the node needs from a client library.

use std::{future::pending, time::Duration};

use futures::stream::BoxStream;
use redlock_core::{Delivery, FailureKind, NodeError, async_trait};

/// Opens connections to one database.
#[async_trait]
pub(crate) trait Connector: Send + Sync + 'static {
    /// The name of the node in errors and logs. It contains no password.
    fn label(&self) -> String;

    /// Opens a connection that only the node uses.
    async fn connect(&self) -> Result<Box<dyn Connection>, ClientError>;

    /// Opens a connection that listens to a channel, and returns the payloads of its notifications.
    /// The stream ends with the connection, and dropping it closes the connection.
    async fn listen(&self, channel: &str) -> Result<BoxStream<'static, String>, ClientError>;
}

/// An open connection. Dropping it closes the connection, even if the server hangs.
///
/// If the node drops the future of a statement, it does not use the connection again.
#[async_trait]
pub(crate) trait Connection: Send + 'static {
    /// Runs and commits a statement with one `text` parameter, and returns the one `text` value of
    /// its result. It must prepare nothing that outlives the transaction, because of poolers.
    ///
    /// If the server warns that the wait for a synchronous standby was cancelled, the result must
    /// be [`ClientError::not_replicated`].
    async fn call(&mut self, sql: &str, parameter: &str) -> Result<String, ClientError>;

    /// Runs several statements as one simple query. Returns the first value of the last row.
    async fn script(&mut self, sql: &str) -> Result<Option<String>, ClientError>;

    /// Completes when the connection has ended. The node awaits this while it is idle.
    async fn closed(&mut self) {
        pending().await
    }
}

/// An error of a client library.
#[derive(Clone, Debug, derive_more::Display)]
#[display("{message}")]
pub(crate) struct ClientError {
    kind: FailureKind,
    /// The SQLSTATE, if the server has sent the error.
    code: Option<String>,
    message: String,
}

impl ClientError {
    /// An error that the server has not sent. The message must not contain a password.
    pub(crate) fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            code: None,
            message: message.into(),
        }
    }

    /// An error of the server, with its SQLSTATE and its primary message. Leave out the details,
    /// which can contain a token.
    pub(crate) fn of_server(code: &str, message: impl Into<String>) -> Self {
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
    pub(crate) fn not_replicated() -> Self {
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
pub(crate) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    let timed_out = |_| ClientError::new(FailureKind::TimedOut, format!("no answer in {limit:?}"));
    tokio::time::timeout(limit, call).await.map_err(timed_out)?
}
