use std::{io, sync::Arc, time::Duration};

/// An error of a test server.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    /// The server program is not installed.
    #[error(
        "the program `{binary}` is not installed: install it (Debian: apt-get install \
         redis-server), or set REDLOCKS_SERVER to another one"
    )]
    NotInstalled {
        /// The name of the program.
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
    /// A program of Kubernetes is not installed.
    #[error("the program `{0}` is not on the PATH: run these tests with `scripts/kubernetes`")]
    NoKubernetes(&'static str),
    /// The API server of Kubernetes has sent this response.
    #[error("a request to the API server failed: {0}")]
    Api(String),
    /// The harness cannot do this with this kind of server.
    #[error("this server does not support {0}")]
    Unsupported(&'static str),
    /// A database has reported this error.
    #[error("a statement failed: {0}")]
    Sql(String),
    /// The program could not be run, or its directory could not be created.
    #[error("the server could not be started: {0}")]
    NotStarted(#[source] Arc<io::Error>),
    /// A server with TLS needs `openssl` for its certificate.
    #[error(
        "the program `openssl`, which creates the certificate, is not installed: install it \
         (Debian: apt-get install openssl), or start the server without TLS"
    )]
    NoOpenssl,
    /// `openssl` could not create the certificate.
    #[error("openssl could not create a certificate: {0}")]
    NoCertificate(String),
    /// The expected event did not happen within a minute.
    #[error("timed out after a minute, waiting for {0}")]
    Late(&'static str),
    /// The server has ended, or has not answered in time.
    #[error("the server on port {port} is not ready; its log ends with: {log}")]
    NotReady {
        /// Its port.
        port: u16,
        /// The last lines of its log.
        log: String,
    },
    /// Several servers did not reach a common state.
    #[error("the servers on the ports {ports:?} did not agree within {patience:?} on {what}")]
    NotAgreed {
        /// Their ports.
        ports: Vec<u16>,
        /// The timeout.
        patience: Duration,
        /// The expected state.
        what: String,
    },
    /// The server has answered a command with an error, or not at all.
    #[error("a command to the server on port {port} failed: {source}")]
    Command {
        /// Its port.
        port: u16,
        /// The error.
        source: redis::RedisError,
    },
}

impl From<io::Error> for ServerError {
    fn from(error: io::Error) -> Self {
        Self::NotStarted(Arc::new(error))
    }
}

impl ServerError {
    /// The requested number of servers is invalid.
    pub(super) fn nothing_to_start(why: &'static str) -> Self {
        Self::NotStarted(Arc::new(io::Error::new(io::ErrorKind::InvalidInput, why)))
    }
}
