//! The error type shared by all test servers.

use std::{io, sync::Arc, time::Duration};

/// An error from starting or controlling a test server.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    /// The Redis server binary is not installed.
    #[error(
        "the program `{binary}` is not installed: install it (Debian: apt-get install \
         redis-server), or set REDLOCKS_SERVER to another one"
    )]
    NotInstalled {
        /// The binary's name.
        binary: String,
    },
    /// PostgreSQL or PgBouncer is not installed.
    #[error(
        "the program `{0}` is not installed: install it (Debian: apt-get install postgresql \
         pgbouncer)"
    )]
    NoPostgres(&'static str),
    /// Neither MariaDB nor MySQL is installed.
    #[error(
        "neither `mariadbd` nor `mysqld` is installed: install one (Debian: apt-get install \
         mariadb-server-core), or set REDLOCKS_MYSQL to its path"
    )]
    NoMySql,
    /// A Kubernetes binary is not installed.
    #[error("the program `{0}` is not on the PATH: run these tests with `scripts/kubernetes`")]
    NoKubernetes(&'static str),
    /// The Kubernetes API server returned an error or an unexpected response.
    #[error("a request to the API server failed: {0}")]
    Api(String),
    /// The harness doesn't support this operation on this backend.
    #[error("this server does not support {0}")]
    Unsupported(&'static str),
    /// An SQL statement failed.
    #[error("a statement failed: {0}")]
    Sql(String),
    /// The process could not be spawned, or its directory could not be created.
    #[error("the server could not be started: {0}")]
    NotStarted(#[source] Arc<io::Error>),
    /// `openssl`, which generates the TLS certificate, is not installed.
    #[error(
        "the program `openssl`, which creates the certificate, is not installed: install it \
         (Debian: apt-get install openssl), or start the server without TLS"
    )]
    NoOpenssl,
    /// `openssl` could not create the certificate.
    #[error("openssl could not create a certificate: {0}")]
    NoCertificate(String),
    /// The expected event did not happen within a minute.
    #[error("timed out after a minute waiting for {0}")]
    TimedOut(&'static str),
    /// The server exited or didn't respond in time.
    #[error("the server on port {port} is not ready; its log ends with: {log}")]
    NotReady {
        /// The server's port.
        port: u16,
        /// The last lines of the server's log.
        log: String,
    },
    /// A group of servers didn't converge on the expected state.
    #[error("the servers on ports {ports:?} did not converge on {what} within {timeout:?}")]
    NotConverged {
        /// The servers' ports.
        ports: Vec<u16>,
        /// How long the harness waited.
        timeout: Duration,
        /// The expected state.
        what: String,
    },
    /// A command returned an error or got no response.
    #[error("a command to the server on port {port} failed: {source}")]
    Command {
        /// The server's port.
        port: u16,
        /// The underlying error.
        source: redis::RedisError,
    },
}

impl From<io::Error> for ServerError {
    fn from(error: io::Error) -> Self {
        Self::NotStarted(Arc::new(error))
    }
}

impl ServerError {
    /// Creates the error for an invalid number of servers.
    pub(super) fn invalid_count(why: &'static str) -> Self {
        Self::NotStarted(Arc::new(io::Error::new(io::ErrorKind::InvalidInput, why)))
    }
}
