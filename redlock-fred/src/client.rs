//! How to connect with `fred`: [`FredClient`].

use std::{sync::Arc, time::Duration};

use fred::types::{
    RespVersion,
    config::{Config, PerformanceConfig, Server, ServerConfig},
};
use futures::FutureExt;
use redlock_redis::{Client, ClientError, Opened, ServerAddress, ServerUrl, UrlError, UrlProblem};

use crate::{
    connection::{CommandConnection, FredConnection, TaskGuard},
    subscriber::FredSubscriber,
};
#[cfg(target_os = "linux")]
use {
    crate::{connection::abort_on_drop, relay::Relay},
    redlock_redis::{Purpose, while_running},
    scopeguard::ScopeGuard,
};

/// How to connect to a server or a cluster.
#[derive(Clone)]
pub(crate) struct FredClient {
    pub(crate) config: Config,
    /// Whether `fred` opens the socket to the server itself, so that replies are not limited.
    pub(crate) is_direct: bool,
}

impl FredClient {
    /// Opens a connection for published messages. They all pass through the relay, if there is one.
    pub(crate) async fn open_for_messages(
        &self,
        timeout: Duration,
        performance: PerformanceConfig,
    ) -> Result<(FredConnection, TaskGuard), ClientError> {
        #[cfg(target_os = "linux")]
        if let Some((mut relay, config)) = Relay::open(self, Purpose::Subscriptions).await? {
            let limit = relay.limit();
            let relayed =
                abort_on_drop(vec![tokio::spawn(async move { relay.run().await }).abort_handle()]);
            let (connection, mut tasks) =
                FredConnection::open(config, timeout, performance, limit).await?;
            tasks.extend(ScopeGuard::into_inner(relayed));
            return Ok((connection, tasks));
        }
        FredConnection::open(self.config.clone(), timeout, performance, Arc::default()).await
    }
}

impl Client for FredClient {
    type Connection = CommandConnection;
    type Subscriber = FredSubscriber;

    fn from_url(url: &ServerUrl) -> Result<Self, UrlError> {
        let database = u8::try_from(url.database).map_err(|_| UrlProblem::HighDatabase)?;
        let config = Config {
            server: match &url.address {
                ServerAddress::Host { host, port, .. } => {
                    ServerConfig::new_centralized(host, *port)
                }
                #[cfg(unix)]
                ServerAddress::Socket(path) => ServerConfig::new_unix_socket(path),
                #[cfg(not(unix))]
                ServerAddress::Socket(_) => return Err(UrlProblem::Scheme.into()),
            },
            username: url.username.clone(),
            password: url.password.clone(),
            database: (database != 0).then_some(database),
            version: if url.resp3 { RespVersion::RESP3 } else { RespVersion::RESP2 },
            ..Config::default()
        };
        if !can_send_login(&config) {
            return Err(UrlProblem::Login.into());
        }
        Ok(Self {
            config: if url.has_tls() { with_tls(config)? } else { config },
            is_direct: false,
        })
    }

    fn label(&self) -> String {
        let database = match self.config.database {
            None | Some(0) => String::new(),
            Some(number) => format!("/{number}"),
        };
        let first = self.config.server.hosts().first().map(address).unwrap_or_default();
        match &self.config.server {
            ServerConfig::Clustered { .. } => format!("cluster:{first}"),
            #[cfg(unix)]
            ServerConfig::Unix { path } => format!("unix:{}{database}", path.display()),
            _ => format!("{first}{database}"),
        }
    }

    async fn connect(&self, timeout: Duration) -> Result<Opened<CommandConnection>, ClientError> {
        let open = |config, limit| {
            FredConnection::open(config, timeout, PerformanceConfig::default(), limit)
        };
        #[cfg(target_os = "linux")]
        if let Some((mut relay, config)) = Relay::open(self, Purpose::Commands).await? {
            let login = open(config, relay.limit());
            // The relay stops before `fred` does, so the connection to the server stays open.
            while_running(relay.run().map(drop), login).await?;
            // `fred` can report a successful login even though the relay has rejected a reply.
            relay.limit().failure().map_or(Ok(()), Err)?;
            let (queue, task) = relay.into_queue(&self.config.version);
            return Ok(Opened { connection: CommandConnection::Queue(queue), task });
        }
        let (connection, guard) = open(self.config.clone(), Arc::default()).await?;
        // The future owns the guard, so dropping it closes the connection.
        let task = connection.ended.clone().map(move |()| drop(guard));
        Ok(Opened { connection: CommandConnection::Fred(connection), task: task.boxed() })
    }

    fn password(&self) -> Option<&str> {
        self.config.password.as_deref()
    }

    async fn subscriber(&self, timeout: Duration) -> Result<FredSubscriber, ClientError> {
        FredSubscriber::open(self, timeout).await
    }

    fn with_address(&self, host: &str, port: u16) -> Self {
        let server = ServerConfig::new_centralized(host, port);
        Self { config: Config { server, ..self.config.clone() }, ..*self }
    }

    fn is_cluster(&self) -> bool {
        self.config.server.is_clustered()
    }
}

/// With RESP3, `fred` sends the login as one line of words without quotes. The server could read another password, and
/// repeat a part of it in an error.
pub(crate) fn can_send_login(config: &Config) -> bool {
    let is_special = |c: char| c.is_ascii_control() || matches!(c, ' ' | '"' | '\'');
    let mut login = config.username.iter().chain(&config.password);
    config.version == RespVersion::RESP2 || !login.any(|word| word.contains(is_special))
}

#[cfg(feature = "tls")]
fn with_tls(config: Config) -> Result<Config, UrlProblem> {
    if rustls::crypto::CryptoProvider::get_default().is_none() {
        // Without a provider, `fred` would panic. An error means that another thread has just installed one.
        let _ = rustls::crypto::ring::default_provider().install_default();
    }
    let connector =
        fred::types::config::TlsConnector::default_rustls().map_err(|_| UrlProblem::NoTrust)?;
    Ok(Config { tls: Some(connector.into()), ..config })
}

#[cfg(not(feature = "tls"))]
fn with_tls(_: Config) -> Result<Config, UrlProblem> {
    Err(UrlProblem::NoTls)
}

fn address(server: &Server) -> String {
    ServerAddress::Host { host: server.host.to_string(), port: server.port, tls: false }.to_string()
}

#[cfg(test)]
mod tests {
    use redlock_core::FailureKind;
    use redlock_redis::{Command, Connection};
    use redlock_testkit::server::Server;

    use super::*;

    #[test]
    fn a_url_sets_all_of_the_configuration() {
        let parse =
            |url: &str| FredClient::from_url(&ServerUrl::parse(url).unwrap()).unwrap().config;
        let config = parse("redis://u%40:p%2Fw@h:7/255?protocol=3");
        assert_eq!(config.server, ServerConfig::new_centralized("h", 7));
        assert_eq!(config.username.as_deref(), Some("u@"));
        assert_eq!(config.password.as_deref(), Some("p/w"));
        assert_eq!((config.database, config.version), (Some(255), RespVersion::RESP3));
        assert_eq!(parse("redis://127.0.0.1"), Config::default());
    }

    #[test]
    fn a_label_has_the_address_without_the_user() {
        let hosts = vec![("::1", 2), ("a", 1)];
        for (server, label) in [
            (ServerConfig::new_centralized("h", 7), "h:7/3"),
            (ServerConfig::new_clustered(hosts), "cluster:[::1]:2"),
            #[cfg(unix)]
            (ServerConfig::new_unix_socket("/s"), "unix:/s/3"),
        ] {
            let config = Config {
                server,
                password: Some("secret".into()),
                database: Some(3),
                ..Config::default()
            };
            assert_eq!(FredClient { config, is_direct: false }.label(), label);
        }
    }

    #[tokio::test]
    async fn a_command_after_the_end_of_the_connection_fails() {
        for is_direct in [false, true] {
            let mut server = Server::start().unwrap();
            let client = FredClient::from_url(&ServerUrl::parse(&server.url()).unwrap()).unwrap();
            let client = FredClient { is_direct, ..client };
            let Opened { connection, task } =
                client.connect(Duration::from_secs(60)).await.unwrap();
            let task = tokio::spawn(task);
            assert!(connection.send(Command::new("PING")).await.is_ok());
            server.kill();
            task.await.unwrap();
            let error = connection.send(Command::new("PING")).await.unwrap_err();
            assert!(
                matches!(error, ClientError::Failed { kind: FailureKind::Closed, .. }),
                "{error:?}"
            );
        }
    }
}
