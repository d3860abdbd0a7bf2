//! A single node type that works with either Redis client library.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use redlocks::{
    adapter::{
        Address, ClientError, Command, Connection, Connector, IntoConnector, Node, Opened,
        ServerAddress, SharedConnector, Subscriber, Value,
    },
    fred::FredConnection,
    redis_rs::RedisConnection,
};

/// A node that behaves like either a `RedisNode` or a `FredNode`, depending on how it was created.
pub type AnyNode = Node<AnyConnection>;

/// Creates a node from anything that `RedisNode::new` or `FredNode::new` accepts.
pub fn any_node<C: Connection + Into<AnyConnection>>(client: impl IntoConnector<C>) -> AnyNode {
    let settings = client.url_settings();
    let connector = AnyConnector(client.into_connector().unwrap());
    let connector: SharedConnector<AnyConnection> = Arc::new(connector);
    Node::new(connector).unwrap().with_url_settings(settings)
}

/// A connection from either client library.
#[derive(Clone, Debug)]
pub enum AnyConnection {
    /// A `redis` connection.
    RedisRs(RedisConnection),
    /// A `fred` connection.
    Fred(FredConnection),
}

impl From<RedisConnection> for AnyConnection {
    fn from(connection: RedisConnection) -> Self {
        Self::RedisRs(connection)
    }
}

impl From<FredConnection> for AnyConnection {
    fn from(connection: FredConnection) -> Self {
        Self::Fred(connection)
    }
}

#[warn(
    clippy::missing_trait_methods,
    reason = "a default would hide the adapter's method"
)]
impl Connection for AnyConnection {
    async fn send(&self, command: &Command<'_>) -> Result<Value, ClientError> {
        match self {
            Self::RedisRs(connection) => connection.send(command).await,
            Self::Fred(connection) => connection.send(command).await,
        }
    }

    fn is_closed(&self) -> bool {
        match self {
            Self::RedisRs(connection) => connection.is_closed(),
            Self::Fred(connection) => connection.is_closed(),
        }
    }
}

struct AnyConnector<C>(SharedConnector<C>);

#[warn(
    clippy::missing_trait_methods,
    reason = "a default would hide the adapter's method"
)]
#[async_trait]
impl<C: Connection + Into<AnyConnection>> Connector<AnyConnection> for AnyConnector<C> {
    fn label(&self) -> String {
        self.0.label()
    }

    async fn connect(&self, timeout: Duration) -> Result<Opened<AnyConnection>, ClientError> {
        let Opened {
            connection, closed, ..
        } = self.0.connect(timeout).await?;
        Ok(Opened::with_close_signal(closed, connection.into()))
    }

    async fn open_subscriber(
        &self,
        timeout: Duration,
    ) -> Result<Opened<Box<dyn Subscriber>>, ClientError> {
        self.0.open_subscriber(timeout).await
    }

    fn can_subscribe(&self) -> bool {
        self.0.can_subscribe()
    }

    fn is_borrowed(&self) -> bool {
        self.0.is_borrowed()
    }

    fn pinned_database(&self) -> Option<i64> {
        self.0.pinned_database()
    }

    fn backup(&self) -> Option<SharedConnector<AnyConnection>> {
        Some(Arc::new(Self(self.0.backup()?)))
    }

    fn is_cluster(&self) -> bool {
        self.0.is_cluster()
    }

    fn remember_masters(&self, masters: Vec<Address>) {
        self.0.remember_masters(masters);
    }

    fn address(&self) -> Option<ServerAddress> {
        self.0.address()
    }

    fn is_plaintext(&self) -> bool {
        self.0.is_plaintext()
    }

    fn password(&self) -> Option<&str> {
        self.0.password()
    }
}
