//! The clients, pools and connections that a node accepts: [`Kind`].

use std::{sync::Arc, time::Duration};

use redlocks::{
    adapter::{Connection, Node},
    fred::{FredNode, fred::types::config::Config},
    node::LockNode,
    redis_rs::{
        RedisNode, deadpool_redis,
        redis::{
            AsyncConnectionConfig, Client,
            aio::{ConnectionManager, ConnectionManagerConfig},
            cluster::ClusterClient,
        },
    },
    settings::RestartPolicy,
};
use redlocks_tests::outages::Failed;

/// What a node is created from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    RedisUrl,
    RedisClient,
    /// With a client for notifications.
    ConnectionManager,
    MultiplexedConnection,
    ClusterConnection,
    /// With a client for notifications.
    Deadpool,
    FredUrl,
    FredConfig,
}

/// The timeouts of a node and of its client library.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timeouts {
    /// As in a real program. The test must tolerate timeouts.
    Default,
    /// Long enough for a busy machine.
    Long,
}

impl Kind {
    /// Creates a node as a program would. A borrowed connection is closed after the node is
    /// dropped.
    pub(crate) async fn open(
        self,
        url: &str,
        timeouts: Timeouts,
        policy: RestartPolicy,
    ) -> Result<Arc<dyn LockNode>, Failed> {
        let redis = |node: RedisNode| configure(node, timeouts, policy);
        let fred = |node: FredNode| configure(node, timeouts, policy);
        let is_long = timeouts == Timeouts::Long;
        let mut connection = AsyncConnectionConfig::new();
        if is_long {
            connection = connection
                .set_connection_timeout(None)
                .set_response_timeout(None);
        }
        match self {
            Self::RedisUrl => redis(RedisNode::open(url)?),
            Self::RedisClient => redis(RedisNode::new(Client::open(url)?)?),
            Self::ConnectionManager => {
                // By default, the pause between attempts grows to seconds, and the node cannot vote
                // any earlier.
                let mut config = ConnectionManagerConfig::new().set_max_delay(RECONNECT_PAUSE);
                if is_long {
                    config = config
                        .set_connection_timeout(None)
                        .set_response_timeout(None);
                }
                let client = Client::open(url)?;
                let manager = ConnectionManager::new_with_config(client.clone(), config).await?;
                redis(RedisNode::new(manager)?.subscribe_with(client)?)
            }
            Self::MultiplexedConnection => {
                let client = Client::open(url)?;
                let opened = client.get_multiplexed_async_connection_with_config(&connection);
                redis(RedisNode::new(opened.await?)?)
            }
            Self::ClusterConnection => {
                // By default, the pause between attempts grows to minutes.
                let mut builder = ClusterClient::builder([url])
                    .min_retry_wait(1)
                    .max_retry_wait(10);
                if is_long {
                    builder = builder.connection_timeout(LONG).response_timeout(LONG);
                }
                redis(RedisNode::new(
                    builder.build()?.get_async_connection().await?,
                )?)
            }
            Self::Deadpool => {
                let manager = deadpool_redis::Manager::new_with_config(url, connection)?;
                let pool = deadpool_redis::Pool::builder(manager).build()?;
                redis(RedisNode::new(pool)?.subscribe_with(Client::open(url)?)?)
            }
            Self::FredUrl => fred(FredNode::open(url)?),
            Self::FredConfig => fred(FredNode::new(Config::from_url(url)?)?),
        }
    }
}

/// Applies the settings to a node of any client library.
pub(crate) fn configure<C: Connection>(
    mut node: Node<C>,
    timeouts: Timeouts,
    policy: RestartPolicy,
) -> Result<Arc<dyn LockNode>, Failed> {
    if timeouts == Timeouts::Long {
        node = node.connect_timeout(LONG).response_timeout(LONG);
    }
    Ok(Arc::new(node.restart_policy(policy)?))
}

/// The longest pause of a borrowed client between attempts to connect.
pub(crate) const RECONNECT_PAUSE: Duration = Duration::from_millis(20);
const LONG: Duration = Duration::from_secs(60);
