//! Nodes on a pool of `deadpool-redis`.

use std::{sync::Arc, time::Duration};

use deadpool::managed::Manager;
use deadpool_redis::Pool;
use redlock_core::{ConfigError, async_trait};
use redlock_redis::{
    ClientError, Connector, IntoConnector, Opened, SharedConnector, numbered_label,
};

use crate::{
    batch::Batcher,
    connection::{Kind, RedisConnection, client_error},
};

/// Lets the pool's manager open one connection for the node, outside the pool's limit.
///
/// A node that took its connection from the pool could not renew its locks while the program uses
/// all of them.
struct PoolConnector(Pool);

#[async_trait]
impl Connector<RedisConnection> for PoolConnector {
    fn label(&self) -> String {
        numbered_label("pool")
    }

    async fn connect(&self, _timeout: Duration) -> Result<Opened<RedisConnection>, ClientError> {
        let mut connection = self.0.manager().create().await.map_err(client_error)?;
        // The node has its own timeout.
        connection.set_response_timeout(Duration::MAX);
        let batcher = Batcher::start(connection);
        Ok(Opened::new(RedisConnection(Kind::Multiplexed(batcher))))
    }
}

impl IntoConnector<RedisConnection> for Pool {
    fn into_connector(self) -> Result<SharedConnector<RedisConnection>, ConfigError> {
        Ok(Arc::new(PoolConnector(self)))
    }
}
