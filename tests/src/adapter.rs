//! Selects the Redis client library at run time, so that a test is written and compiled once for
//! all libraries.
//!
//! ```no_run
//! use redlocks_tests::{Adapter, each_adapter, server::Server};
//!
//! // Generates `new_server_is_usable::redis_rs` and `new_server_is_usable::fred`.
//! each_adapter!(new_server_is_usable);
//! async fn new_server_is_usable(adapter: Adapter) {
//!     let server = Server::start().unwrap();
//!     adapter.node(&server).check().await.unwrap();
//! }
//! ```

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod any_connection;
pub mod clients;

use std::time::Duration;

use redlocks::{
    adapter::{Connection, FromUrl, Node, NodeUrl, ServerUrl, UrlError},
    fred::FredConnection,
    redis_rs::RedisConnection,
};

pub use self::any_connection::{AnyConnection, AnyNode, any_node};
use crate::server::{Sentinel, Server};

/// A timeout that only a broken test should hit, even on a loaded machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A client library, and the protocol that [`Adapter::node`] uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Adapter {
    /// The `redis` crate.
    RedisRs(Protocol),
    /// The `fred` crate.
    Fred(Protocol),
}

/// A version of the Redis protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// The default in both libraries.
    Resp2,
    /// Requires Redis 6 or later.
    Resp3,
}

impl Adapter {
    /// The `redis` crate with its default protocol.
    pub const REDIS_RS: Self = Self::RedisRs(Protocol::Resp2);
    /// The `fred` crate with its default protocol.
    pub const FRED: Self = Self::Fred(Protocol::Resp2);

    /// Returns the protocol that [`node`](Self::node) uses without TLS.
    #[must_use]
    pub const fn protocol(self) -> Protocol {
        match self {
            Self::RedisRs(protocol) | Self::Fred(protocol) => protocol,
        }
    }

    /// Creates a node with [test timeouts](with_test_timeouts) that connects to `server` and trusts
    /// its certificate.
    #[must_use]
    pub fn node(self, server: &Server) -> AnyNode {
        let url = server.url();
        match (self, server.certificate()) {
            (Self::RedisRs(_), Some(_)) => {
                with_test_timeouts(any_node(clients::redis_client(server)))
            }
            (Self::Fred(_), Some(_)) => with_test_timeouts(any_node(clients::fred_config(server))),
            (_, None) => match self.protocol() {
                Protocol::Resp2 => self.open(&format!("{url}?protocol=resp2")),
                Protocol::Resp3 => self.open(&format!("{url}?protocol=resp3")),
            },
        }
    }

    /// Creates a node with [test timeouts](with_test_timeouts) from a server, Cluster or Sentinel
    /// URL.
    #[must_use]
    pub fn open(self, url: &str) -> AnyNode {
        with_test_timeouts(self.try_open(url).unwrap())
    }

    /// Creates a node with the default timeouts, like [`Node::open`].
    pub fn try_open(self, url: &str) -> Result<AnyNode, UrlError> {
        self.connect_to(&NodeUrl::parse(url)?)
    }

    /// Creates a cluster node with [test timeouts](with_test_timeouts) from the given seed URLs.
    pub fn cluster(self, urls: impl IntoIterator<Item = impl AsRef<str>>) -> AnyNode {
        self.open(&cluster_url(urls))
    }

    /// Creates a node with [test timeouts](with_test_timeouts) that discovers its master through
    /// Sentinel.
    #[must_use]
    pub fn sentinel(self, deployment: &Sentinel) -> AnyNode {
        let urls = deployment.urls();
        let first = urls[0].replacen("redis", "redis-sentinel", 1);
        let mut url =
            NodeUrl::parse(&format!("{first}?sentinelServiceName={}", Sentinel::NAME)).unwrap();
        if let NodeUrl::Sentinel(url) = &mut url {
            url.sentinels = urls
                .iter()
                .map(|url| ServerUrl::parse(url).unwrap())
                .collect();
        }
        with_test_timeouts(self.connect_to(&url).unwrap())
    }

    fn connect_to(self, url: &NodeUrl) -> Result<AnyNode, UrlError> {
        install_crypto_provider();
        let node = match self {
            Self::RedisRs(_) => any_node(RedisConnection::connector(url)?),
            Self::Fred(_) => any_node(FredConnection::connector(url)?),
        };
        Ok(node.with_url_settings(url.settings()))
    }
}

/// Builds a cluster URL from seed URLs, using the first one's credentials.
pub fn cluster_url(urls: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut urls = urls.into_iter();
    let first = urls.next().unwrap().as_ref().replace("://", "-cluster://");
    format!("{first}?{}", node_parameters(urls))
}

/// Builds a Sentinel URL for the master called `name`. It includes the first sentinel's password
/// but no credentials for the master.
pub fn sentinel_url(name: &str, sentinels: &[impl AsRef<str>]) -> String {
    let first = sentinels[0].as_ref();
    let password = match first.trim_start_matches("redis://:").split_once('@') {
        Some((password, _)) => format!("&sentinelPassword={password}"),
        None => String::new(),
    };
    let first = address(first);
    let others = node_parameters(sentinels[1..].iter());
    format!("redis-sentinel://{first}?sentinelServiceName={name}{password}&{others}")
}

fn node_parameters(urls: impl Iterator<Item = impl AsRef<str>>) -> String {
    let parameters = urls.map(|url| format!("node={}", address(url.as_ref())));
    parameters.collect::<Vec<_>>().join("&")
}

/// Extracts the host and port from a test server's URL.
fn address(url: &str) -> &str {
    url.trim_end_matches("/0")
        .rsplit(['/', '@'])
        .next()
        .unwrap()
}

/// Sets the node's connect and response timeouts to [`TEST_TIMEOUT`].
pub fn with_test_timeouts<C: Connection>(node: Node<C>) -> Node<C> {
    node.connect_timeout(TEST_TIMEOUT)
        .response_timeout(TEST_TIMEOUT)
}

/// Installs ring as the crypto provider, since rustls can't pick one when all features are enabled.
#[allow(deprecated, reason = "ring builds faster")]
pub fn install_crypto_provider() {
    // Another test may have installed it already.
    let _ = rustls::crypto::ring::default_provider().install_default();
}

/// Turns `async fn name(adapter: Adapter)` into the tests `name::redis_rs` and `name::fred`.
///
/// | Form | Effect |
/// |---|---|
/// | `each_adapter!(name)` | Runs on a single-threaded runtime |
/// | `each_adapter!(name, flavor = "multi_thread")` | Passes the arguments to `tokio::test` |
/// | `each_adapter!(#[ignore = "slow"] name)` | Applies the attributes to each test |
/// | `each_adapter!(sync name)` | Calls a synchronous function |
/// | `each_adapter!(resp3 name)` | Adds `name::exhaustive_redis_rs_resp3` and `name::exhaustive_fred_resp3` |
///
/// The RESP3 variants are ignored by default. Forms can be combined, as in `sync resp3 name`.
#[macro_export]
macro_rules! each_adapter {
    ($(#[$attribute:meta])* sync $($words:ident)+) => {
        $crate::each_adapter!(@module sync [$(#[$attribute])*] $($words)+);
    };
    ($(#[$attribute:meta])* $($words:ident)+ $(, $($runtime:tt)+)?) => {
        $crate::each_adapter!(@module ($($($runtime)+)?) [$(#[$attribute])*] $($words)+);
    };
    (@module $runtime:tt $attributes:tt $name:ident) => {
        mod $name {
            $crate::each_adapter!(@test $runtime $attributes $name redis_rs RedisRs Resp2);
            $crate::each_adapter!(@test $runtime $attributes $name fred Fred Resp2);
        }
    };
    (@module $runtime:tt $attributes:tt resp3 $name:ident) => {
        mod $name {
            $crate::each_adapter!(@test $runtime $attributes $name redis_rs RedisRs Resp2);
            $crate::each_adapter!(@test $runtime $attributes $name fred Fred Resp2);
            $crate::each_adapter!(@test $runtime [#[ignore = "repeat"]] $name exhaustive_redis_rs_resp3 RedisRs Resp3);
            $crate::each_adapter!(@test $runtime [#[ignore = "repeat"]] $name exhaustive_fred_resp3 Fred Resp3);
        }
    };
    (@test sync [$($attributes:tt)*] $name:ident $test:ident $library:ident $protocol:ident) => {
        #[test]
        $($attributes)*
        fn $test() {
            super::$name($crate::Adapter::$library($crate::adapter::Protocol::$protocol));
        }
    };
    (@test $runtime:tt [$($attributes:tt)*] $name:ident $test:ident $library:ident $protocol:ident) => {
        #[tokio::test $runtime]
        $($attributes)*
        async fn $test() {
            super::$name($crate::Adapter::$library($crate::adapter::Protocol::$protocol)).await;
        }
    };
}
