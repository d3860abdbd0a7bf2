//! Opens connections, with or without TLS.

use std::{ops::Deref, sync::Arc};

use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use redlock_core::{ConfigError, NodeError};
use tokio::task::JoinHandle;
use tokio_postgres::{
    AsyncMessage, Client, Config, NoTls, Socket,
    config::{Host, SslMode, TargetSessionAttrs},
    tls::MakeTlsConnect,
};

use crate::{
    config::{Certificates, Source},
    error,
};

/// An open connection. Dropping it closes the connection, even if the server hangs.
pub(crate) type Connection = Box<dyn Deref<Target = Client> + Send + Sync>;

/// Opens the connection for requests.
pub(crate) enum Connector {
    Server(Box<Server>),
    #[cfg(feature = "deadpool")]
    Pool(deadpool_postgres::Pool),
}

/// A server to which the node connects by itself.
pub(crate) struct Server {
    config: Config,
    #[cfg(feature = "tls")]
    tls: Option<tokio_postgres_rustls::MakeRustlsConnect>,
}

impl Connector {
    pub(crate) fn new(source: Source, certificates: &Certificates) -> Result<Self, ConfigError> {
        Ok(match source {
            Source::Config(config) => Self::Server(Box::new(Server::new(*config, certificates)?)),
            #[cfg(feature = "deadpool")]
            Source::Pool(pool) => Self::Pool(pool),
        })
    }

    pub(crate) fn label(&self) -> Arc<str> {
        match self {
            Self::Server(server) => server.label().into(),
            #[cfg(feature = "deadpool")]
            Self::Pool(_) => pool::label().into(),
        }
    }

    pub(crate) async fn connect(&self, label: &str) -> Result<Connection, NodeError> {
        match self {
            Self::Server(server) => server.connect(label, |_| {}).await,
            #[cfg(feature = "deadpool")]
            Self::Pool(pool) => pool::take_connection(pool, label).await,
        }
    }
}

impl Server {
    pub(crate) fn new(
        mut config: Config,
        certificates: &Certificates,
    ) -> Result<Self, ConfigError> {
        match config.get_hosts().len().max(config.get_hostaddrs().len()) {
            0 => {
                return Err(ConfigError::new(
                    "the PostgreSQL settings have no host: add one",
                ));
            }
            1 => {}
            // Several hosts are a primary and its standbys.
            _ => {
                config.target_session_attrs(TargetSessionAttrs::ReadWrite);
            }
        }
        let uses_tls = config.get_ssl_mode() == SslMode::Require;
        if !uses_tls && (certificates.roots.is_some() || certificates.client.is_some()) {
            return Err(ConfigError::new(
                "certificates were given without TLS: add sslmode=require",
            ));
        }
        if uses_tls && !cfg!(feature = "tls") {
            return Err(ConfigError::new(
                "sslmode=require needs TLS: enable the feature `tls-ring` or `tls-aws-lc`",
            ));
        }
        Ok(Self {
            config,
            #[cfg(feature = "tls")]
            tls: uses_tls
                .then(|| crate::tls::connector(certificates))
                .transpose()?,
        })
    }

    /// The first address and the database.
    fn label(&self) -> String {
        let config = &self.config;
        let host = match config.get_hosts().first() {
            Some(Host::Tcp(name)) if name.contains(':') => format!("[{name}]"),
            Some(Host::Tcp(name)) => name.clone(),
            #[cfg(unix)]
            Some(Host::Unix(folder)) => folder.display().to_string(),
            None => config.get_hostaddrs()[0].to_string(),
        };
        let port = config.get_ports().first().unwrap_or(&5432);
        match config.get_dbname() {
            Some(database) => format!("{host}:{port}/{database}"),
            None => format!("{host}:{port}"),
        }
    }

    /// Opens a connection. `notified` receives the payload of each notification, and is dropped
    /// when the connection ends.
    pub(crate) async fn connect(
        &self,
        label: &str,
        mut notified: impl FnMut(&str) + Send + 'static,
    ) -> Result<Connection, NodeError> {
        let opened = self.open().await;
        let (client, mut messages) = opened.map_err(|error| error::of_connecting(label, &error))?;
        let task = tokio::spawn(async move {
            // After an error, the requests report that the connection is closed.
            while let Some(Ok(message)) = messages.next().await {
                if let AsyncMessage::Notification(notification) = message {
                    notified(notification.payload());
                }
            }
        });
        Ok(Box::new(OwnConnection { client, task }))
    }

    async fn open(&self) -> Result<(Client, Messages), tokio_postgres::Error> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return open(&self.config, tls.clone()).await;
        }
        open(&self.config, NoTls).await
    }
}

/// Polling this stream drives a connection.
type Messages = BoxStream<'static, Result<AsyncMessage, tokio_postgres::Error>>;

async fn open<T>(config: &Config, tls: T) -> Result<(Client, Messages), tokio_postgres::Error>
where
    T: MakeTlsConnect<Socket, Stream: Send + 'static>,
{
    let (client, mut connection) = config.connect(tls).await?;
    let messages = stream::poll_fn(move |cx| connection.poll_message(cx));
    Ok((client, messages.boxed()))
}

#[derive(derive_more::Deref)]
struct OwnConnection {
    #[deref]
    client: Client,
    task: JoinHandle<()>,
}

impl Drop for OwnConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(feature = "deadpool")]
mod pool {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use deadpool_postgres::{Object, Pool, PoolError};
    use redlock_core::{FailureKind, NodeError};

    use super::Connection;
    use crate::error;

    /// A pool does not reveal its address, so its nodes are numbered.
    pub(super) fn label() -> String {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        format!(
            "postgres-pool-{}",
            COUNT.fetch_add(1, Ordering::Relaxed) + 1
        )
    }

    pub(super) async fn take_connection(pool: &Pool, label: &str) -> Result<Connection, NodeError> {
        let connection = match pool.get().await {
            Ok(connection) => Object::take(connection),
            Err(PoolError::Backend(error)) => return Err(error::of_connecting(label, &error)),
            Err(error) => {
                return Err(error::not_sent(
                    label,
                    FailureKind::Unreachable,
                    error.to_string(),
                ));
            }
        };
        // In a transaction that the last user has left open, no grant would ever be committed.
        let ended = connection.batch_execute("ROLLBACK").await;
        ended.map_err(|error| error::of_connecting(label, &error))?;
        Ok(Box::new(connection))
    }
}
