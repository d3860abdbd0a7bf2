//! Nodes on a client or pool that the program has connected.

use std::{sync::Arc, time::Duration};

use fred::{
    clients::{Client, Pool},
    interfaces::ClientLike,
    types::config::Config,
};
use futures::{StreamExt, stream::FuturesUnordered};
use redlock_core::{ConfigError, FailureKind, async_trait};
use redlock_redis::{ClientError, Connector, IntoConnector, Opened, SharedConnector, Subscriber};

use crate::{connection::FredConnection, connector::label, link::Link, subscriber::FredSubscriber};

impl IntoConnector<FredConnection> for Client {
    fn into_connector(self) -> Result<SharedConnector<FredConnection>, ConfigError> {
        borrow(self.client_config(), vec![self])
    }
}

impl IntoConnector<FredConnection> for Pool {
    fn into_connector(self) -> Result<SharedConnector<FredConnection>, ConfigError> {
        borrow(self.client_config(), self.clients().to_vec())
    }
}

fn borrow(
    config: Config,
    clients: Vec<Client>,
) -> Result<SharedConnector<FredConnection>, ConfigError> {
    if config.server.is_clustered() {
        // The program's commands follow redirections, which can mix up replies: see the module
        // `redirection`.
        return config.into_connector();
    }
    Ok(Arc::new(Borrowed { config, clients }))
}

struct Borrowed {
    config: Config,
    clients: Vec<Client>,
}

#[async_trait]
impl Connector<FredConnection> for Borrowed {
    fn label(&self) -> String {
        label(&self.config)
    }

    /// Uses one client until it loses its connection. On two connections, a release could overtake
    /// its acquire.
    ///
    /// Chooses the first client that answers, because `is_connected` stays true for a client
    /// without a reconnect policy.
    async fn connect(&self, _timeout: Duration) -> Result<Opened<FredConnection>, ClientError> {
        let mut answers = FuturesUnordered::new();
        for client in self.clients.iter().filter(|client| client.is_connected()) {
            let link = Link::borrowed(client);
            answers.push(async move { link.ping("").await.map(|()| link) });
        }
        let reason =
            "the fred client is not connected: it needs a call of `init`, and a reconnect policy";
        let mut failure = ClientError::not_sent(FailureKind::Unreachable, reason);
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(link) => return Ok(FredConnection::opened(link)),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    async fn subscriber(
        &self,
        timeout: Duration,
    ) -> Result<Opened<Box<dyn Subscriber>>, ClientError> {
        FredSubscriber::open(self.config.clone(), timeout).await
    }

    fn can_subscribe(&self) -> bool {
        true
    }

    fn is_borrowed(&self) -> bool {
        true
    }

    fn password(&self) -> Option<&str> {
        self.config.password.as_deref()
    }
}
