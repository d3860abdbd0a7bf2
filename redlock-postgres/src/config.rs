//! The settings of a node.

#[cfg(feature = "tokio-postgres")]
mod server;

use std::{sync::Arc, time::Duration};

use redlock_core::ConfigError;

use crate::{client::Connector, table::Table};

/// The settings of a [`PostgresNode`](crate::PostgresNode).
///
/// Create it from a URL with `new`, or with `From` from a `sqlx::PgPool` or a
/// `tokio_postgres::Config`.
///
/// | setting | default |
/// |---|---|
/// | [`schema`](Self::schema), [`table`](Self::table) | `redlocks`, `locks` |
/// | [`connect_timeout`](Self::connect_timeout) | 3 s |
/// | [`response_timeout`](Self::response_timeout) | 2 s |
/// | [`strict`](Self::strict), [`reject_untrusted_roles`](Self::reject_untrusted_roles) | off |
#[derive(Clone, derive_more::Debug)]
#[debug("PostgresConfig {{ schema: {schema:?}, table: {table:?}, .. }}")]
#[must_use]
pub struct PostgresConfig {
    pub(crate) source: Source,
    listening: Listening,
    pub(crate) schema: String,
    pub(crate) table: String,
    pub(crate) connect_timeout: Duration,
    pub(crate) response_timeout: Duration,
    pub(crate) is_strict: bool,
    rejects_untrusted_roles: bool,
}

/// Where connections come from.
#[derive(Clone)]
pub(crate) enum Source {
    /// These settings are checked when the node is created, because they can still change.
    #[cfg(feature = "tokio-postgres")]
    Server(Box<crate::tokio_client::ServerSettings>),
    #[cfg(feature = "tokio-postgres")]
    Invalid(ConfigError),
    Connector(SharedConnector),
}

/// Where the connection for notifications comes from.
#[derive(Clone)]
enum Listening {
    SameSource,
    From(Source),
    Off,
}

pub(crate) type SharedConnector = Arc<dyn Connector>;

/// The checked settings that do not depend on the client library.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) table: Table,
    pub(crate) connect_timeout: Duration,
    pub(crate) response_timeout: Duration,
    pub(crate) is_strict: bool,
    pub(crate) rejects_untrusted_roles: bool,
    /// Whether the user has passed a connection for notifications.
    pub(crate) trusts_listener: bool,
}

impl PostgresConfig {
    /// The default settings for a node that connects with [another client library](crate::client).
    pub fn with_connector(connector: impl Connector) -> Self {
        Self::with_source(Source::Connector(Arc::new(connector)))
    }

    /// The schema of the table. Every role that may create objects in it is trusted.
    pub fn schema(mut self, schema: impl Into<String>) -> Self {
        self.schema = schema.into();
        self
    }

    /// The name of the table. The names of its view and its routines begin with it.
    pub fn table(mut self, table: impl Into<String>) -> Self {
        self.table = table.into();
        self
    }

    /// Makes waiters poll. Behind a pooler, such as PgBouncer, they do so without this setting.
    pub fn without_notifications(mut self) -> Self {
        self.listening = Listening::Off;
        self
    }

    /// Receives notifications on a connection with these settings, which must lead to the same
    /// database.
    ///
    /// This declares that no other client shares the connection's server process, so the node does
    /// not test that. **Never pass a pooler in transaction mode**: its other clients would receive
    /// the notifications, and sqlx would report their commits as failed.
    pub fn subscribe_with(mut self, config: impl Into<Self>) -> Self {
        self.listening = Listening::From(config.into().source);
        self
    }

    /// How long connecting to one host may take.
    pub const fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// How long the server may take to answer a request. If another transaction has locked the row,
    /// an acquire is refused after a twentieth of this time.
    pub const fn response_timeout(mut self, timeout: Duration) -> Self {
        self.response_timeout = timeout;
        self
    }

    /// Rejects a server that can lose locks in a crash, because `synchronous_commit` or `fsync` is
    /// off. By default, it only causes a [warning](redlock_core::Warning::Risk). The
    /// node reads these settings when it connects. If `synchronous_commit` is turned off later, a
    /// strict node turns it on for its own commits.
    pub const fn strict(mut self) -> Self {
        self.is_strict = true;
        self
    }

    /// Refuses to work as a superuser if an ordinary role can change the routines or triggers of
    /// the table. By default, that only causes a [warning](redlock_core::Warning::Risk).
    /// The node checks this when it connects.
    pub const fn reject_untrusted_roles(mut self) -> Self {
        self.rejects_untrusted_roles = true;
        self
    }

    pub(crate) fn settings(&self) -> Result<Settings, ConfigError> {
        if self.connect_timeout.is_zero() || self.response_timeout.is_zero() {
            return Err(ConfigError::new(
                "a timeout of the node is zero: use a longer one",
            ));
        }
        Ok(Settings {
            table: Table::new(self.schema.clone(), self.table.clone())?,
            connect_timeout: self.connect_timeout,
            response_timeout: self.response_timeout,
            is_strict: self.is_strict,
            rejects_untrusted_roles: self.rejects_untrusted_roles,
            trusts_listener: matches!(self.listening, Listening::From(_)),
        })
    }

    pub(crate) fn with_source(source: Source) -> Self {
        Self {
            source,
            listening: Listening::SameSource,
            schema: "redlocks".to_owned(),
            table: "locks".to_owned(),
            connect_timeout: Duration::from_secs(3),
            response_timeout: Duration::from_secs(2),
            is_strict: false,
            rejects_untrusted_roles: false,
        }
    }

    /// The connector for requests, and the one for notifications if there are any.
    pub(crate) fn connectors(
        &self,
    ) -> Result<(SharedConnector, Option<SharedConnector>), ConfigError> {
        let requests = self.source.connector()?;
        let notifications = match &self.listening {
            Listening::SameSource => Some(Arc::clone(&requests)),
            Listening::From(source) => Some(source.connector()?),
            Listening::Off => None,
        };
        Ok((
            requests,
            notifications.filter(|connector| connector.can_listen()),
        ))
    }
}

impl Source {
    fn connector(&self) -> Result<SharedConnector, ConfigError> {
        match self {
            #[cfg(feature = "tokio-postgres")]
            Self::Server(settings) => Ok(Arc::new(settings.connector()?)),
            #[cfg(feature = "tokio-postgres")]
            Self::Invalid(error) => Err(error.clone()),
            Self::Connector(connector) => Ok(Arc::clone(connector)),
        }
    }
}
