//! Redlocks with a different client for each node.

use std::sync::Arc;

use redlocks::{
    Redlock,
    cache::Cache,
    fred::{FredCache, FredNode},
    node::LockNode,
    redis_rs::{
        RedisCache, RedisNode,
        deadpool_redis::{Manager, Pool},
        redis::AsyncConnectionConfig,
    },
};
use redlocks_tests::server::Server;

use crate::common::NODE_TIMEOUT;
pub(crate) use crate::common::{MS, count_keys, five};

/// Sets timeouts that are long enough for a busy machine.
macro_rules! with_long_timeouts {
    ($node:expr) => {
        $node
            .unwrap()
            .connect_timeout(NODE_TIMEOUT)
            .response_timeout(NODE_TIMEOUT)
    };
}

/// A node for this server. The index selects the client library.
pub(crate) fn node(index: usize, url: &str) -> Arc<dyn LockNode> {
    match index % 5 {
        0 => Arc::new(with_long_timeouts!(RedisNode::new(pool(url)))),
        1 => Arc::new(with_long_timeouts!(FredNode::open(url))),
        2 => Arc::new(with_long_timeouts!(RedisNode::open(url))),
        3 => Arc::new(with_long_timeouts!(FredNode::open(&format!(
            "{url}?protocol=resp3"
        )))),
        _ => Arc::new(with_long_timeouts!(RedisNode::open(&format!(
            "{url}?protocol=resp3"
        )))),
    }
}

fn pool(url: &str) -> Pool {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    Pool::builder(Manager::new_with_config(url, config).unwrap())
        .build()
        .unwrap()
}

/// A cache on this server. The index selects the client library.
pub(crate) fn cache(index: usize, url: &str) -> Arc<dyn Cache> {
    match index % 2 {
        0 => Arc::new(FredCache::on(with_long_timeouts!(FredNode::open(url)))),
        _ => Arc::new(RedisCache::on(with_long_timeouts!(RedisNode::open(url)))),
    }
}

/// The maximum number of connections from one node.
pub(crate) const CONNECTIONS: usize = 1;

pub(crate) fn redlock(servers: &[Server]) -> Redlock {
    crate::common::over(servers.iter().map(Server::url), node)
}
