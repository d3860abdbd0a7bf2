//! Redlocks with one `RedisNode` per server. The tests in `tests/mixed` replace this module.

use std::sync::Arc;

use redlocks::{
    Redlock,
    cache::Cache,
    node::LockNode,
    redis_rs::{RedisCache, RedisNode},
};
use redlocks_tests::server::Server;

use crate::common::NODE_TIMEOUT;
pub(crate) use crate::common::{MS, count_keys, five};

/// A node with timeouts that are long enough for a busy machine.
pub(crate) fn redis_node(url: &str) -> RedisNode {
    RedisNode::open(url)
        .unwrap()
        .connect_timeout(NODE_TIMEOUT)
        .response_timeout(NODE_TIMEOUT)
}

/// A node for this server.
pub(crate) fn node(_index: usize, url: &str) -> Arc<dyn LockNode> {
    Arc::new(redis_node(url))
}

/// A cache on this server.
pub(crate) fn cache(_index: usize, url: &str) -> Arc<dyn Cache> {
    Arc::new(RedisCache::on(redis_node(url)))
}

/// The maximum number of connections from one node.
pub(crate) const CONNECTIONS: usize = 1;

pub(crate) fn redlock(servers: &[Server]) -> Redlock {
    crate::common::over(servers.iter().map(Server::url), node)
}
