//! Opens nodes from each supported [`Kind`] of client, pool and connection.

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
use redlocks_tests::outages::BoxError;

/// What a node is created from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    RedisUrl,
    RedisClient,
    /// Paired with a `Client` for notifications.
    ConnectionManager,
    ClusterConnection,
    /// Paired with a `Client` for notifications.
    Deadpool,
    FredUrl,
    FredConfig,
}

/// The timeouts to use for a node and its client library.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timeouts {
    /// The production defaults. Tests that use them must tolerate timeouts.
    Default,
    /// Generous enough for a loaded machine.
    Long,
}

impl Kind {
    /// Creates a node the way an application would. Dropping the node closes any connection that it
    /// borrowed.
    pub(crate) async fn open(
        self,
        url: &str,
        timeouts: Timeouts,
        policy: RestartPolicy,
    ) -> Result<Arc<dyn LockNode>, BoxError> {
        let redis = |node: RedisNode| configure(with_opt_out(node, url), timeouts, policy);
        let fred = |node: FredNode| configure(with_opt_out(node, url), timeouts, policy);
        let is_long = timeouts == Timeouts::Long;
        match self {
            Self::RedisUrl => redis(RedisNode::open(url)?),
            Self::RedisClient => redis(RedisNode::new(Client::open(url)?)?),
            Self::ConnectionManager => {
                // The default reconnect backoff grows to several seconds, during which the node
                // can't vote.
                let mut config = ConnectionManagerConfig::new().set_max_delay(MAX_RECONNECT_DELAY);
                if is_long {
                    config = config
                        .set_connection_timeout(None)
                        .set_response_timeout(None);
                }
                let client = Client::open(url)?;
                let manager = ConnectionManager::new_with_config(client.clone(), config).await?;
                redis(RedisNode::borrow_unchecked(manager)?.subscribe_with(client)?)
            }
            Self::ClusterConnection => {
                // The default retry backoff grows to minutes.
                let mut builder = ClusterClient::builder([url])
                    .min_retry_wait(1)
                    .max_retry_wait(10);
                if is_long {
                    builder = builder
                        .connection_timeout(LONG_TIMEOUT)
                        .response_timeout(LONG_TIMEOUT);
                }
                redis(RedisNode::borrow_unchecked(
                    builder.build()?.get_async_connection().await?,
                )?)
            }
            Self::Deadpool => {
                let mut connection = AsyncConnectionConfig::new();
                if is_long {
                    connection = connection
                        .set_connection_timeout(None)
                        .set_response_timeout(None);
                }
                let manager = deadpool_redis::Manager::new_with_config(url, connection)?;
                let pool = deadpool_redis::Pool::builder(manager).build()?;
                redis(RedisNode::new(pool)?.subscribe_with(Client::open(url)?)?)
            }
            Self::FredUrl => fred(FredNode::open(url)?),
            Self::FredConfig => fred(FredNode::new(Config::from_url(url)?)?),
        }
    }
}

/// Applies the URL's `allow_eviction` parameter, which client libraries drop.
fn with_opt_out<C: Connection>(node: Node<C>, url: &str) -> Node<C> {
    if url.contains("allow_eviction=true") {
        node.allow_eviction()
    } else {
        node
    }
}

/// Applies `timeouts` and `policy` to a node, whichever client library it uses.
pub(crate) fn configure<C: Connection>(
    mut node: Node<C>,
    timeouts: Timeouts,
    policy: RestartPolicy,
) -> Result<Arc<dyn LockNode>, BoxError> {
    if timeouts == Timeouts::Long {
        node = node
            .connect_timeout(LONG_TIMEOUT)
            .response_timeout(LONG_TIMEOUT);
    }
    Ok(Arc::new(node.restart_policy(policy)?))
}

/// The cap on a borrowed client's reconnect backoff.
pub(crate) const MAX_RECONNECT_DELAY: Duration = Duration::from_millis(20);
const LONG_TIMEOUT: Duration = Duration::from_secs(60);
