//! Connects with `tokio-postgres`, with or without TLS.

mod settings;
#[cfg(feature = "tls")]
mod tls;
mod url;

use std::{
    error::Error,
    io, iter,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    StreamExt,
    channel::mpsc,
    stream::{self, BoxStream},
};
use redlock_core::{ConfigError, FailureKind, async_trait};
use tokio::task::JoinHandle;
use tokio_postgres::{
    AsyncMessage, Client, Config, NoTls, SimpleQueryMessage, Socket,
    config::{Host, SslMode, TargetSessionAttrs},
    tls::MakeTlsConnect,
    types::Type,
};

use self::settings::Certificates;
pub(crate) use self::settings::ServerSettings;
use crate::client::{ClientError, Connection, Connector, within};

/// A server to which the node connects by itself.
pub(crate) struct Server {
    config: Config,
    #[cfg(feature = "tls")]
    tls: Option<tokio_postgres_rustls::MakeRustlsConnect>,
}

struct TokioConnection {
    client: Client,
    /// Drives the connection.
    task: JoinHandle<()>,
    /// Whether the server has warned that it stopped waiting for a synchronous standby.
    is_not_replicated: Arc<AtomicBool>,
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
            tls: uses_tls.then(|| tls::connector(certificates)).transpose()?,
        })
    }

    /// Opens a connection. `notified` receives the payload of each notification, and is dropped
    /// when the connection ends.
    async fn open(
        &self,
        mut notified: impl FnMut(&str) + Send + 'static,
    ) -> Result<TokioConnection, ClientError> {
        let (client, mut messages) = self.log_in().await.map_err(|error| of_connecting(&error))?;
        let is_not_replicated = Arc::new(AtomicBool::new(false));
        let warned = Arc::clone(&is_not_replicated);
        let task = tokio::spawn(async move {
            // After an error, the requests report that the connection is closed.
            while let Some(Ok(message)) = messages.next().await {
                match message {
                    AsyncMessage::Notification(notification) => notified(notification.payload()),
                    // The text of the warning depends on the language of the server.
                    AsyncMessage::Notice(notice) if notice.file() == Some("syncrep.c") => {
                        warned.store(true, Ordering::SeqCst);
                    }
                    _ => {}
                }
            }
        });
        Ok(TokioConnection {
            client,
            task,
            is_not_replicated,
        })
    }

    async fn log_in(&self) -> Result<(Client, Messages), tokio_postgres::Error> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            return log_in(&self.config, tls.clone()).await;
        }
        log_in(&self.config, NoTls).await
    }
}

#[async_trait]
impl Connector for Server {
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

    async fn connect(&self, timeout: Duration) -> Result<Box<dyn Connection>, ClientError> {
        Ok(Box::new(within(timeout, self.open(|_| {})).await?))
    }

    fn can_listen(&self) -> bool {
        true
    }

    async fn listen(
        &self,
        channel: &str,
        timeout: Duration,
    ) -> Result<BoxStream<'static, String>, ClientError> {
        let (sender, payloads) = mpsc::unbounded();
        let notified = move |payload: &str| drop(sender.unbounded_send(payload.to_owned()));
        let mut connection = within(timeout, self.open(notified)).await?;
        within(timeout, connection.script(&format!("LISTEN \"{channel}\""))).await?;
        // The stream owns the connection.
        let payloads = payloads.inspect(move |_| _ = &connection);
        Ok(payloads.boxed())
    }
}

#[async_trait]
impl Connection for TokioConnection {
    async fn call(&mut self, sql: &str, parameter: &str) -> Result<String, ClientError> {
        // This takes one round trip, and prepares no named statement.
        let rows = self
            .client
            .query_typed(sql, &[(&parameter, Type::TEXT)])
            .await;
        // The warning arrives before the end of the result.
        if self.is_not_replicated.swap(false, Ordering::SeqCst) {
            return Err(ClientError::not_replicated());
        }
        let rows = rows.map_err(|error| of_statement(&error))?;
        let value = rows.first().and_then(|row| row.try_get(0).ok());
        value.ok_or_else(|| ClientError::new(FailureKind::Protocol, "the result has no text"))
    }

    async fn script(&mut self, sql: &str) -> Result<Option<String>, ClientError> {
        let messages = self.client.simple_query(sql).await;
        let messages = messages.map_err(|error| of_statement(&error))?;
        Ok(messages.iter().rev().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.try_get(0).ok()?.map(str::to_owned),
            _ => None,
        }))
    }

    fn sees_warnings(&self) -> bool {
        true
    }

    async fn closed(&mut self) {
        // The task has no result, and has ended even if it was cancelled.
        let _ = (&mut self.task).await;
    }
}

impl Drop for TokioConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Polling this stream drives a connection.
type Messages = BoxStream<'static, Result<AsyncMessage, tokio_postgres::Error>>;

async fn log_in<T>(config: &Config, tls: T) -> Result<(Client, Messages), tokio_postgres::Error>
where
    T: MakeTlsConnect<Socket, Stream: Send + 'static>,
{
    let (client, mut connection) = config.connect(tls).await?;
    let messages = stream::poll_fn(move |cx| connection.poll_message(cx));
    Ok((client, messages.boxed()))
}

fn of_connecting(error: &tokio_postgres::Error) -> ClientError {
    match error.code() {
        Some(code) => ClientError::of_server(code.code(), describe(error)),
        None if is_network_error(error) => {
            ClientError::new(FailureKind::Unreachable, describe(error))
        }
        // For example, a password is missing, or the certificate of the server is rejected.
        None => ClientError::new(FailureKind::Misconfigured, describe(error)),
    }
}

fn of_statement(error: &tokio_postgres::Error) -> ClientError {
    match error.code() {
        Some(code) => ClientError::of_server(code.code(), describe(error)),
        None if is_network_error(error) => ClientError::new(FailureKind::Closed, describe(error)),
        None => ClientError::new(FailureKind::Protocol, describe(error)),
    }
}

/// The text of an error and its causes. It leaves out the details of the server, which can contain
/// a token.
pub(crate) fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(error) = error.as_db_error() {
        return error.message().to_owned();
    }
    let texts: Vec<_> = causes(error).map(ToString::to_string).collect();
    texts.join(": ")
}

fn is_network_error(error: &tokio_postgres::Error) -> bool {
    // rustls reports a rejected certificate as invalid data.
    let is_transient = |error: &io::Error| error.kind() != io::ErrorKind::InvalidData;
    error.is_closed()
        || causes(error)
            .filter_map(|cause| cause.downcast_ref())
            .any(is_transient)
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |&error| error.source())
}
