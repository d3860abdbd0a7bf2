//! Configuration that only applies to the built-in `tokio-postgres` client.

use std::env;

use redlock_core::{ConfigError, Error};
use tokio_postgres::Config;

use super::{PostgresConfig, Source};
use crate::tokio_client::{Parameters, ServerSettings, invalid};

/// These methods require the `postgres` feature in `redlocks`.
impl PostgresConfig {
    /// Parses a URL such as `postgres://user:password@host:5432/database` the way `psql` does.
    ///
    /// Anything the URL omits is taken from environment variables such as `PGHOST`, `PGPASSWORD`
    /// and `PGSSLMODE`, from `~/.pgpass`, and from the certificates in `~/.postgresql`. Use
    /// `sslmode=verify-full` to encrypt the connection and verify the server's identity.
    ///
    /// Each new connection rereads the certificate, key and password files, so you can renew them
    /// without a restart. If they have become unusable, the node logs a
    /// [warning](redlock_core::Warning::Risk) and keeps using their last good contents. Files in
    /// `~/.postgresql` are only used if they exist when you call this method, and the system's
    /// trusted CAs are never reloaded.
    ///
    /// In addition to the common libpq parameters, the URL accepts:
    ///
    /// * `schema=NAME` and `table=NAME`, which select the lock table.
    /// * `pgbouncer=true`, which is equivalent to
    ///   [`without_notifications`](Self::without_notifications).
    ///
    /// # Errors
    ///
    /// Returns [`Error::Config`] if the URL or an environment variable is invalid or uses an
    /// unsupported security setting, such as `sslcrl`. The error message never includes the
    /// password.
    pub fn new(url: impl AsRef<str>) -> Result<Self, Error> {
        let parameters = Parameters::parse(url.as_ref(), |key| env::var_os(key))?;
        let mut config = Self::with_server(ServerSettings::new(&parameters)?);
        if let Some(schema) = parameters.get("schema") {
            config = config.schema(schema);
        }
        if let Some(table) = parameters.get("table") {
            config = config.table(table);
        }
        match parameters.get("pgbouncer") {
            Some("true") => Ok(config.without_notifications()),
            Some("false") | None => Ok(config),
            Some(_) => Err(invalid("pgbouncer must be true or false").into()),
        }
    }

    /// Sets the PEM-encoded CA certificates used to verify the server, overriding `sslrootcert`.
    ///
    /// `sslmode` must be `require` or stricter. Pools have their own TLS settings, so calling this
    /// on a configuration created from a pool causes
    /// [`PostgresNode::new`](crate::PostgresNode::new) to fail.
    ///
    /// These certificates can't be replaced while the node is in use. If your CA may change, set
    /// `sslrootcert` to a file instead, which each new connection rereads.
    pub fn root_certificates(self, pem: impl Into<Vec<u8>>) -> Self {
        self.with_certificates(|server| server.set_root_certificates(pem.into()))
    }

    /// Sets the PEM-encoded certificate chain and private key used for client authentication.
    ///
    /// `sslmode` must be `require` or stricter.
    ///
    /// This certificate can't be renewed, so the node can't reconnect once it has expired. To renew
    /// it without a restart, set `sslcert` and `sslkey` to files instead, which each new connection
    /// rereads.
    pub fn client_certificate(self, chain: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        self.with_certificates(|server| server.set_client_certificate(chain.into(), key.into()))
    }

    fn with_server(server: ServerSettings) -> Self {
        let timeout = server.connect_timeout();
        let config = Self::with_source(Source::Server(Box::new(server)));
        match timeout {
            Some(timeout) => config.connect_timeout(timeout),
            None => config,
        }
    }

    fn with_certificates(mut self, set: impl FnOnce(&mut ServerSettings)) -> Self {
        if let Source::Server(server) = &mut self.source {
            set(server);
        } else {
            let reason = "cannot override a pool's certificates: configure them on the pool itself";
            self.source = Source::Invalid(ConfigError::new(reason));
        }
        self
    }
}

/// Like `tokio-postgres` itself, this conversion doesn't read any environment variables or files.
/// `SslMode::Require` is treated as `sslmode=verify-full`, verifying both the server's certificate
/// and its hostname.
impl From<Config> for PostgresConfig {
    fn from(config: Config) -> Self {
        Self::with_server(config.into())
    }
}
