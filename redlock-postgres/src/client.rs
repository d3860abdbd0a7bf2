//! Support for other client libraries: implement [`Connector`] and [`Connection`], and pass the
//! connector to [`PostgresConfig::with_connector`](crate::PostgresConfig::with_connector).
//!
//! The example `other_postgres_client` does this for a pool of `deadpool-postgres`.

use std::{future::pending, time::Duration};

use redlock_core::{Delivery, FailureKind, NodeError, async_trait};

/// Opens connections to one database.
#[expect(unused_variables, reason = "the default method ignores its arguments")]
#[async_trait]
pub trait Connector: Send + Sync + 'static {
    /// The address and the name of the database, for errors and logs. It contains no password, and
    /// changes only if the connector leads to another database.
    fn label(&self) -> String;

    /// Opens a connection that only the node uses. It must not be in a transaction.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if that fails. Give up on a host after `timeout`: see [`within`].
    async fn connect(&self, timeout: Duration) -> Result<Box<dyn Connection>, ClientError>;

    /// Whether [`connect_listener`](Self::connect_listener) is implemented. Without it, waiters poll.
    fn can_listen(&self) -> bool {
        false
    }

    /// Opens a connection that can receive notifications, with this `application_name` among its
    /// start-up parameters. The node uses that name to find out whether the connection is direct.
    ///
    /// # Errors
    ///
    /// The same errors as [`connect`](Self::connect).
    async fn connect_listener(
        &self,
        application_name: &str,
        timeout: Duration,
    ) -> Result<Box<dyn ListeningConnection>, ClientError> {
        Err(ClientError::new(
            FailureKind::Unsupported,
            "the client cannot listen",
        ))
    }

    /// The current rules of the pool, if there is one. This is called for each request.
    fn pool_rules(&self) -> PoolRules {
        PoolRules::default()
    }

    /// Completes when the pool [is closed](PoolRules::is_closed).
    async fn pool_closed(&self) {
        pending().await
    }
}

/// How long the node may keep a connection that was made from a pool. The default has no limits.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct PoolRules {
    /// The age at which a connection is replaced.
    pub max_lifetime: Option<Duration>,
    /// How long a connection may be unused.
    pub idle_timeout: Option<Duration>,
    /// Identifies the connect options. When it changes, no further statement uses an old connection.
    pub options_id: u64,
    /// Whether the program has closed the pool. The node then only serves locks that are already
    /// held, and marks of scheduled jobs.
    pub is_closed: bool,
}

/// An open connection. Dropping it closes the connection, even if the server hangs.
///
/// If the node drops the future of a statement, it does not use the connection again.
#[async_trait]
pub trait Connection: Send + 'static {
    /// Runs and commits a statement with one `text` parameter, and returns the one `text` value of
    /// its result. It must not repeat the statement after a failure.
    ///
    /// A pooler can give each transaction another server process. So either send the statement in
    /// one round trip without a name, or wrap it in a transaction at the level `READ COMMITTED`.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if the statement or its commit fails. If the library shows the server's
    /// warnings, return [`ClientError::not_replicated`] after one about a synchronous standby.
    async fn call(&mut self, sql: &str, parameter: &str) -> Result<String, ClientError>;

    /// Runs several statements as one simple query. Returns the first value of the last row.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if a statement fails.
    async fn script(&mut self, sql: &str) -> Result<Option<String>, ClientError>;

    /// Completes when the connection has ended. The node awaits this while it is idle.
    async fn closed(&mut self) {
        pending().await
    }
}

/// An open connection for notifications. It never reconnects, and dropping it closes it.
#[async_trait]
pub trait ListeningConnection: Send + 'static {
    /// Like [`Connection::script`]. Notifications that arrive meanwhile must be kept.
    ///
    /// # Errors
    ///
    /// [`ClientError`] if a statement fails.
    async fn script(&mut self, sql: &str) -> Result<Option<String>, ClientError>;

    /// Returns the payload of the next notification, or `None` when the connection has ended.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future must not lose a notification.
    async fn receive(&mut self) -> Option<String>;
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

    pub(crate) fn misconfigured(reason: impl Into<String>) -> Self {
        Self::new(FailureKind::Misconfigured, reason)
    }

    pub(crate) fn invalid_result() -> Self {
        Self::new(FailureKind::Protocol, "the result has an unknown form")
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
