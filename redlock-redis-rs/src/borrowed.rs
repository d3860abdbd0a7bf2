//! Nodes on a connection that the program has opened.

use std::{sync::Arc, time::Duration};

use redis::aio::{ConnectionManager, MultiplexedConnection};
use redlock_core::{ConfigError, async_trait};
use redlock_redis::{
    ClientError, Connector, IntoConnector, Opened, SharedConnector, numbered_label,
};

use crate::connection::{Kind, RedisConnection};

struct Borrowed(Kind);

#[async_trait]
impl Connector<RedisConnection> for Borrowed {
    fn label(&self) -> String {
        numbered_label("connection")
    }

    async fn connect(&self, _timeout: Duration) -> Result<Opened<RedisConnection>, ClientError> {
        Ok(Opened::new(RedisConnection(self.0.clone())))
    }

    fn is_borrowed(&self) -> bool {
        true
    }

    #[cfg(feature = "cluster")]
    fn is_cluster(&self) -> bool {
        matches!(self.0, Kind::Cluster(_))
    }
}

impl IntoConnector<RedisConnection> for MultiplexedConnection {
    fn into_connector(self) -> Result<SharedConnector<RedisConnection>, ConfigError> {
        Ok(Arc::new(Borrowed(Kind::Multiplexed(self))))
    }
}

impl IntoConnector<RedisConnection> for ConnectionManager {
    fn into_connector(self) -> Result<SharedConnector<RedisConnection>, ConfigError> {
        Ok(Arc::new(Borrowed(Kind::Managed(self))))
    }
}

#[cfg(feature = "cluster")]
impl IntoConnector<RedisConnection> for redis::cluster_async::ClusterConnection {
    fn into_connector(self) -> Result<SharedConnector<RedisConnection>, ConfigError> {
        Ok(Arc::new(Borrowed(Kind::Cluster(self))))
    }
}
