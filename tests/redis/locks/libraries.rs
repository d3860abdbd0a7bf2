//! Provides [`Libraries`], which builds test clients on one Redis client library or a mix of them.

use std::sync::Arc;

use redlocks::{
    Redlock, RedlockBuilder,
    adapter::{Connection, Node},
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

use super::support::{LONG, MS, NODE_TIMEOUT};

/// Selects the client libraries that a `Redlock`'s nodes use.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Libraries {
    /// The `redis` crate for every node.
    RedisRs,
    /// A different client per node: a pool, then `fred` and `redis` over both RESP2 and RESP3.
    Mixed,
}

impl Libraries {
    /// Builds a `Redlock` with one node per server.
    pub(crate) fn redlock(self, servers: &[Server]) -> Redlock {
        self.open(servers.iter().map(Server::url))
    }

    /// Builds a `Redlock` with one node per URL.
    pub(super) fn open(self, urls: impl IntoIterator<Item = String>) -> Redlock {
        self.builder(urls).build().unwrap()
    }

    /// Builds a `Redlock` whose node timeout is shorter than the injected outages. Individual
    /// attempts may fail on a loaded machine.
    pub(super) fn with_short_timeout(self, servers: &[Server]) -> Redlock {
        self.builder(servers.iter().map(Server::url))
            .node_timeout(500 * MS)
            .build()
            .unwrap()
    }

    /// Returns a builder with one node per URL.
    ///
    /// The TTL outlasts every server pause in these tests. Otherwise, a server could execute
    /// requests that the client had already given up on, leaving keys behind.
    pub(super) fn builder(self, urls: impl IntoIterator<Item = String>) -> RedlockBuilder {
        Redlock::builder()
            .nodes(self.nodes(urls))
            .ttl(10 * LONG)
            .node_timeout(NODE_TIMEOUT)
    }

    /// Opens one node per URL.
    pub(super) fn nodes(self, urls: impl IntoIterator<Item = String>) -> Vec<Arc<dyn LockNode>> {
        let urls = urls.into_iter().enumerate();
        urls.map(|(index, url)| self.node(index, &url)).collect()
    }

    /// Opens a cache at `url`. With mixed libraries, `index` selects the library.
    pub(super) fn cache(self, index: usize, url: &str) -> Arc<dyn Cache> {
        match (self, index % 2) {
            (Self::Mixed, 0) => Arc::new(FredCache::from_node(fred_node(url))),
            _ => Arc::new(RedisCache::from_node(redis_node(url))),
        }
    }

    fn node(self, index: usize, url: &str) -> Arc<dyn LockNode> {
        let resp3 = format!("{url}?protocol=resp3");
        match (self, index % 5) {
            (Self::Mixed, 0) => Arc::new(pool_node(url)),
            (Self::Mixed, 1) => Arc::new(fred_node(url)),
            (Self::Mixed, 3) => Arc::new(fred_node(&resp3)),
            (Self::Mixed, 4) => Arc::new(redis_node(&resp3)),
            _ => Arc::new(redis_node(url)),
        }
    }
}

/// Turns `async fn name(libraries: Libraries)` into the tests `name::redis_rs` and
/// `name::exhaustive_mixed`. The second one is ignored by default.
///
/// Attributes apply to the first test. Further arguments are passed to `tokio::test`.
macro_rules! also_with_mixed_libraries {
    ($(#[$attribute:meta])* $name:ident $(, $($runtime:tt)+)?) => {
        mod $name {
            use super::Libraries;

            #[tokio::test($($($runtime)+)?)]
            $(#[$attribute])*
            async fn redis_rs() {
                super::$name(Libraries::RedisRs).await;
            }

            #[tokio::test($($($runtime)+)?)]
            #[ignore = "repeat"]
            async fn exhaustive_mixed() {
                super::$name(Libraries::Mixed).await;
            }
        }
    };
}
pub(super) use also_with_mixed_libraries;

pub(super) fn redis_node(url: &str) -> RedisNode {
    with_long_timeouts(RedisNode::open(url).unwrap())
}

pub(super) fn fred_node(url: &str) -> FredNode {
    with_long_timeouts(FredNode::open(url).unwrap())
}

pub(super) fn pool_node(url: &str) -> RedisNode {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    let manager = Manager::new_with_config(url, config).unwrap();
    let pool = Pool::builder(manager).build().unwrap();
    with_long_timeouts(RedisNode::new(pool).unwrap())
}

/// Sets timeouts generous enough for a loaded machine.
fn with_long_timeouts<C: Connection>(node: Node<C>) -> Node<C> {
    node.connect_timeout(NODE_TIMEOUT)
        .response_timeout(NODE_TIMEOUT)
}
