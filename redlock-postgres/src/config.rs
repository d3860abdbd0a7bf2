//! The settings of a node.

use std::time::Duration;

use redlock_core::ConfigError;
use tokio_postgres::Config;

use crate::{table::Table, tokio_client::url::Url};

/// The settings of a [`PostgresNode`](crate::PostgresNode).
///
/// Create it from a [URL](Self::new), or with `From` from a [`tokio_postgres::Config`].
///
/// | setting | default |
/// |---|---|
/// | [`schema`](Self::schema), [`table`](Self::table) | `redlocks`, `locks` |
/// | [`connect_timeout`](Self::connect_timeout) | 3 s |
/// | [`response_timeout`](Self::response_timeout) | 1 s |
/// | [`strict`](Self::strict) | off |
#[derive(Clone, derive_more::Debug)]
#[debug("PostgresConfig {{ schema: {schema:?}, table: {table:?}, .. }}")]
#[must_use]
pub struct PostgresConfig {
    pub(crate) server: Config,
    /// Opens the connection for notifications. Without it, waiters poll.
    pub(crate) listener: Option<Config>,
    pub(crate) schema: String,
    pub(crate) table: String,
    pub(crate) connect_timeout: Duration,
    pub(crate) response_timeout: Duration,
    pub(crate) is_strict: bool,
    pub(crate) certificates: Certificates,
}

/// The checked settings that do not depend on the client library.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) table: Table,
    pub(crate) connect_timeout: Duration,
    pub(crate) response_timeout: Duration,
    pub(crate) is_strict: bool,
}

/// Certificates and keys in the PEM format.
#[derive(Clone, Default)]
pub(crate) struct Certificates {
    pub(crate) roots: Option<Vec<u8>>,
    /// The certificate chain of the client, and its private key.
    pub(crate) client: Option<(Vec<u8>, Vec<u8>)>,
}

impl PostgresConfig {
    /// Reads a URL such as `postgres://user:password@host:5432/database`.
    ///
    /// It can have the [parameters of `tokio-postgres`](Config), and these:
    ///
    /// * `schema=NAME` and `table=NAME`.
    /// * `pgbouncer=true` is the same as [`without_notifications`](Self::without_notifications).
    /// * `sslmode=require`, `verify-ca` or `verify-full` select TLS. All three verify the
    ///   certificate and the name of the server. Without them, the node does not use TLS.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] if the URL is invalid. The message does not show the password.
    pub fn new(url: &str) -> Result<Self, ConfigError> {
        let url = Url::parse(url)?;
        let mut config = Self::from(url.config);
        if let Some(schema) = url.schema {
            config = config.schema(schema);
        }
        if let Some(table) = url.table {
            config = config.table(table);
        }
        if url.is_pooled {
            config = config.without_notifications();
        }
        Ok(config)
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

    /// Makes waiters poll, in no particular order. Use this behind a pooler in transaction mode,
    /// such as PgBouncer, where `LISTEN` does not work.
    pub fn without_notifications(mut self) -> Self {
        self.listener = None;
        self
    }

    /// Receives notifications on a connection with these settings, which must lead to the same
    /// database without a pooler.
    pub fn subscribe_with(mut self, config: Config) -> Self {
        self.listener = Some(config);
        self
    }

    /// How long connecting may take.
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
    /// off. By default, it only causes a [warning](redlock_core::Warning::DelayedWrites). The
    /// node reads these settings when it connects.
    pub const fn strict(mut self) -> Self {
        self.is_strict = true;
        self
    }

    /// Verifies the server with these certificates in the PEM format, instead of those of the
    /// system.
    pub fn root_certificates(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.certificates.roots = Some(pem.into());
        self
    }

    /// Shows this certificate to the server. It and its private key are in the PEM format.
    pub fn client_certificate(
        mut self,
        chain: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Self {
        self.certificates.client = Some((chain.into(), key.into()));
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
        })
    }
}

impl From<Config> for PostgresConfig {
    fn from(config: Config) -> Self {
        Self {
            server: config.clone(),
            listener: Some(config),
            schema: "redlocks".to_owned(),
            table: "locks".to_owned(),
            connect_timeout: Duration::from_secs(3),
            response_timeout: Duration::from_secs(1),
            is_strict: false,
            certificates: Certificates::default(),
        }
    }
}
