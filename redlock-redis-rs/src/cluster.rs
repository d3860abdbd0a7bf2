//! Nodes that open their own connections to a cluster.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, future::select_ok};
use redis::{
    Client, ConnectionAddr,
    cluster::{ClusterClient, ClusterConfig},
    io::tcp::TcpSettings,
};
use redlock_core::{ConfigError, FailureKind, async_trait, locked};
use redlock_redis::{
    Address, ClientError, Connector, IntoConnector, Opened, SharedConnector, Subscriber,
    numbered_label, within,
};

use crate::{
    cluster_sender::ClusterSender,
    connection::{Kind, RedisConnection, client_error},
    connector::{label, password, with_keepalive},
    credentials::Provider,
    subscriber::RedisSubscriber,
};

impl IntoConnector<RedisConnection> for ClusterClient {
    fn into_connector(self) -> Result<SharedConnector<RedisConnection>, ConfigError> {
        Ok(Arc::new(ClientConnector(self)))
    }
}

/// Connects to a cluster with the program's client, which reveals neither its addresses nor its
/// login.
struct ClientConnector(ClusterClient);

#[async_trait]
impl Connector<RedisConnection> for ClientConnector {
    fn label(&self) -> String {
        numbered_label("cluster")
    }

    async fn connect(&self, timeout: Duration) -> Result<Opened<RedisConnection>, ClientError> {
        // A server may repeat the password in its error. It is unknown here, so it could not be
        // removed from the library's message.
        let reason = "the cluster client could not connect: check its addresses and its login";
        let opened = open(&self.0, timeout).await;
        opened.map_err(|_| ClientError::not_sent(FailureKind::Unreachable, reason))
    }

    fn is_cluster(&self) -> bool {
        true
    }
}

/// Connects to the cluster at a URL.
pub(crate) struct ClusterConnector {
    /// Some servers of the cluster. There is at least one.
    pub(crate) servers: Vec<Client>,
    /// The masters that were last seen.
    pub(crate) masters: Mutex<Vec<Address>>,
    pub(crate) provider: Option<Provider>,
    #[cfg(feature = "tls")]
    pub(crate) certificates: Option<redis::TlsCertificates>,
}

impl ClusterConnector {
    /// The servers from which a new connection starts: those of the URL, unless none answers.
    async fn seeds(&self, timeout: Duration) -> Vec<Client> {
        let masters = self.other_masters();
        if masters.is_empty() {
            return self.servers.clone();
        }
        match within(timeout / 4, self.first_subscriber(&self.servers)).await {
            Err(error) if !error.is_rejection() => masters,
            _ => self.servers.clone(),
        }
    }

    /// The masters that were last seen, except for those in the URL.
    fn other_masters(&self) -> Vec<Client> {
        let mut masters = Vec::new();
        let first = self.servers[0].get_connection_info();
        for master in &*locked(&self.masters) {
            let mut address = first.addr().clone();
            if let ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } =
                &mut address
            {
                host.clone_from(&master.host);
                *port = master.port;
            }
            let is_listed = |server: &Client| *server.get_connection_info().addr() == address;
            if !self.servers.iter().any(is_listed) {
                masters.extend(Client::open(first.clone().set_addr(address)));
            }
        }
        masters
    }

    /// Opens a subscriber on the first of these servers that answers.
    async fn first_subscriber(
        &self,
        servers: &[Client],
    ) -> Result<Opened<Box<dyn Subscriber>>, ClientError> {
        let provider = self.provider.as_ref();
        let subscribers = servers
            .iter()
            .map(|server| RedisSubscriber::open(server, provider).boxed());
        let (first, _others) = select_ok(subscribers).await?;
        Ok(first)
    }
}

#[async_trait]
impl Connector<RedisConnection> for ClusterConnector {
    fn label(&self) -> String {
        format!("cluster:{}", label(&self.servers[0]))
    }

    async fn connect(&self, timeout: Duration) -> Result<Opened<RedisConnection>, ClientError> {
        let seeds = self.seeds(timeout).await;
        let servers = seeds
            .iter()
            .map(|server| server.get_connection_info().clone());
        let mut builder = ClusterClient::builder(servers)
            // The library counts redirections as retries. Its default pauses are longer than a node
            // timeout.
            .retries(RETRIES)
            .min_retry_wait(1)
            .max_retry_wait(10)
            .tcp_settings(command_settings());
        if let Some(provider) = &self.provider {
            builder = builder.set_credentials_provider(provider.clone());
        }
        #[cfg(feature = "tls")]
        if let Some(certificates) = &self.certificates {
            builder = builder.certs(certificates.clone());
        }
        let client = builder.build().map_err(client_error)?;
        let error = match open(&client, timeout).await {
            Ok(opened) => return Ok(opened),
            Err(error) => client_error(error),
        };
        // The cluster client reports a rejected login as an I/O error. A connection to one server
        // has the real one.
        match within(timeout / 4, self.first_subscriber(&seeds)).await {
            Err(login) if login.is_rejection() => Err(login),
            _ => Err(error),
        }
    }

    /// All servers of a cluster receive what is published on one of them. Those of the URL come
    /// first, so that waiting does not usually open a connection to each master.
    async fn subscriber(
        &self,
        timeout: Duration,
    ) -> Result<Opened<Box<dyn Subscriber>>, ClientError> {
        match within(timeout / 4, self.first_subscriber(&self.servers)).await {
            Ok(subscriber) => Ok(subscriber),
            Err(_) => {
                let known = [self.servers.clone(), self.other_masters()].concat();
                self.first_subscriber(&known).await
            }
        }
    }

    fn can_subscribe(&self) -> bool {
        true
    }

    fn is_cluster(&self) -> bool {
        true
    }

    fn remember_masters(&self, masters: Vec<Address>) {
        *locked(&self.masters) = masters;
    }

    fn password(&self) -> Option<&str> {
        password(&self.servers[0])
    }
}

async fn open(
    client: &ClusterClient,
    timeout: Duration,
) -> redis::RedisResult<Opened<RedisConnection>> {
    let config = ClusterConfig::new()
        // Use only part of the timeout, so that there is time to try other servers if one hangs.
        .set_connection_timeout(timeout / 4)
        // Without this limit, one hanging server would block all commands during master discovery.
        .set_response_timeout(timeout);
    let connection = client.get_async_connection_with_config(config).await?;
    let sender = ClusterSender::start(connection);
    Ok(Opened::new(RedisConnection(Kind::Cluster(sender))))
}

/// The connections for commands have no user timeout. It would close the one to a master whose host
/// has vanished, and the library's attempts to reconnect would delay the commands for all others.
fn command_settings() -> TcpSettings {
    with_keepalive(TcpSettings::default().set_nodelay(true))
}

/// Enough for a `MOVED` and an `ASK`. After that, the lock's own retry policy applies.
///
/// The number is even, so that a command that bounces between two masters ends with the `ASK` of
/// the first.
const RETRIES: u32 = 2;

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn connections_for_commands_have_no_user_timeout() {
        let settings = command_settings();
        assert!(settings.nodelay() && settings.keepalive().is_some());
        assert_eq!(settings.user_timeout(), None);
    }
}
