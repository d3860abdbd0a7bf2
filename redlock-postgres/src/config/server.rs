//! The settings that exist only for a node that connects by itself.

use std::env;

use redlock_core::{ConfigError, Error};
use tokio_postgres::Config;

use super::{PostgresConfig, Source};
use crate::tokio_client::{Parameters, ServerSettings, invalid};

/// With the feature `postgres` of `redlocks`.
impl PostgresConfig {
    /// Reads a URL such as `postgres://user:password@host:5432/database`, as `psql` does.
    ///
    /// Variables such as `PGHOST`, `PGPASSWORD` and `PGSSLMODE` supply what the URL leaves out. So
    /// do `~/.pgpass` and the certificates in `~/.postgresql`. Use `sslmode=verify-full` to encrypt
    /// the connection and verify the server.
    ///
    /// The URL can have the common parameters of libpq, and these:
    ///
    /// * `schema=NAME` and `table=NAME`.
    /// * `pgbouncer=true` is the same as [`without_notifications`](Self::without_notifications).
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the URL or a variable is invalid, or has an unsupported security setting
    /// such as `sslcrl`. The message does not show the password.
    pub fn new(url: impl AsRef<str>) -> Result<Self, Error> {
        let parameters = Parameters::read(url.as_ref(), |key| env::var_os(key))?;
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

    /// Verifies the server with these certificates in the PEM format, instead of `sslrootcert`. The
    /// `sslmode` must be `require` or stricter. A pool has its own TLS settings, so with one, this
    /// makes [`PostgresNode::new`](crate::PostgresNode::new) fail.
    pub fn root_certificates(self, pem: impl Into<Vec<u8>>) -> Self {
        self.with_certificates(|server| server.set_root_certificates(pem.into()))
    }

    /// Shows this certificate to the server. It and its private key are in the PEM format. The
    /// `sslmode` must be `require` or stricter.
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
            let problem = "certificates were given for a pool: set them in the pool's own settings";
            self.source = Source::Invalid(ConfigError::new(problem));
        }
        self
    }
}

/// Like `tokio-postgres`, this reads no variables and no files. `SslMode::Require` verifies the
/// certificate and the name of the server, as `sslmode=verify-full` does.
impl From<Config> for PostgresConfig {
    fn from(config: Config) -> Self {
        Self::with_server(config.into())
    }
}
