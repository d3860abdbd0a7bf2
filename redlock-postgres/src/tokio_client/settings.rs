//! The settings of a node that connects by itself.

use redlock_core::ConfigError;
use tokio_postgres::Config;

use super::{Server, url::Url};
use crate::config::{PostgresConfig, Source};

#[derive(Clone)]
pub(crate) struct ServerSettings {
    config: Config,
    certificates: Certificates,
}

/// Certificates and keys in the PEM format.
#[derive(Clone, Default)]
pub(crate) struct Certificates {
    pub(crate) roots: Option<Vec<u8>>,
    /// The certificate chain of the client, and its private key.
    pub(crate) client: Option<(Vec<u8>, Vec<u8>)>,
}

impl ServerSettings {
    pub(crate) fn connector(&self) -> Result<Server, ConfigError> {
        Server::new(self.config.clone(), &self.certificates)
    }
}

/// With the feature `postgres` of `redlocks`.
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

    /// Verifies the server with these certificates in the PEM format, instead of those of the
    /// system. A pool uses its own TLS settings instead.
    pub fn root_certificates(mut self, pem: impl Into<Vec<u8>>) -> Self {
        if let Source::Server(server) = &mut self.source {
            server.certificates.roots = Some(pem.into());
        }
        self
    }

    /// Shows this certificate to the server. It and its private key are in the PEM format.
    pub fn client_certificate(
        mut self,
        chain: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
    ) -> Self {
        if let Source::Server(server) = &mut self.source {
            server.certificates.client = Some((chain.into(), key.into()));
        }
        self
    }
}

impl From<Config> for PostgresConfig {
    fn from(config: Config) -> Self {
        Self::with_source(Source::Server(Box::new(ServerSettings {
            config,
            certificates: Certificates::default(),
        })))
    }
}
