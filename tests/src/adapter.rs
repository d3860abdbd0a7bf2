//! A client library as a value, so that a test is written and compiled once for all of them.
//!
//! ```no_run
//! use redlocks_tests::{Adapter, each_adapter, server::Server};
//!
//! // The tests `a_new_server_is_usable::redis_rs` and `a_new_server_is_usable::fred`.
//! each_adapter!(a_new_server_is_usable);
//! async fn a_new_server_is_usable(adapter: Adapter) {
//!     let server = Server::start().unwrap();
//!     adapter.node(&server).check().await.unwrap();
//! }
//! ```

#![expect(clippy::unwrap_used, reason = "a panic is the failure of the test")]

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

/// Long enough for a busy machine. If a test reaches this timeout, something is wrong.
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
    /// The default of both libraries.
    Resp2,
    /// Needs Redis 6 or newer.
    Resp3,
}

impl Adapter {
    /// The `redis` crate with its default protocol.
    pub const REDIS_RS: Self = Self::RedisRs(Protocol::Resp2);
    /// The `fred` crate with its default protocol.
    pub const FRED: Self = Self::Fred(Protocol::Resp2);

    /// The protocol that [`node`](Self::node) uses without TLS.
    #[must_use]
    pub const fn protocol(self) -> Protocol {
        match self {
            Self::RedisRs(protocol) | Self::Fred(protocol) => protocol,
        }
    }

    /// A [patient] node for this server. It trusts the server's certificate.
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

    /// A [patient] node for the server, cluster or sentinels at this URL.
    #[must_use]
    pub fn open(self, url: &str) -> AnyNode {
        with_test_timeouts(self.try_open(url).unwrap())
    }

    /// A node with the default timeouts, as from [`Node::open`].
    pub fn try_open(self, url: &str) -> Result<AnyNode, UrlError> {
        self.connect_to(&NodeUrl::parse(url)?)
    }

    /// A [patient] node for the cluster that these servers belong to.
    pub fn cluster(self, urls: impl IntoIterator<Item = impl AsRef<str>>) -> AnyNode {
        self.open(&cluster_url(urls))
    }

    /// A [patient] node for the master that these sentinels name.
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
        Ok(match self {
            Self::RedisRs(_) => any_node(RedisConnection::connector(url)?),
            Self::Fred(_) => any_node(FredConnection::connector(url)?),
        })
    }
}

/// The URL of the cluster that these servers belong to, with the login of the first.
pub fn cluster_url(urls: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut urls = urls.into_iter();
    let first = urls.next().unwrap().as_ref().replace("://", "-cluster://");
    format!("{first}?{}", node_parameters(urls))
}

/// The URL of the master that these sentinels monitor as `name`. It has the password of the first
/// sentinel, and no login for the master.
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

/// The host and port in a test server's URL.
fn address(url: &str) -> &str {
    url.trim_end_matches("/0")
        .rsplit(['/', '@'])
        .next()
        .unwrap()
}

/// Gives a node timeouts that are long enough for a busy machine.
pub fn with_test_timeouts<C: Connection>(node: Node<C>) -> Node<C> {
    node.connect_timeout(TEST_TIMEOUT)
        .response_timeout(TEST_TIMEOUT)
}

/// Chooses ring. rustls cannot choose a provider by itself in a build with all features.
#[allow(deprecated, reason = "ring builds faster")]
pub fn install_crypto_provider() {
    // This fails if another test has installed it.
    let _ = rustls::crypto::ring::default_provider().install_default();
}

/// Turns `async fn name(adapter: Adapter)` into the tests `name::redis_rs` and `name::fred`.
///
/// | form | effect |
/// |---|---|
/// | `each_adapter!(name)` | runs on a runtime with one thread |
/// | `each_adapter!(name, flavor = "multi_thread")` | passes the arguments to `tokio::test` |
/// | `each_adapter!(#[ignore = "slow"] name)` | gives each test these attributes |
/// | `each_adapter!(sync name)` | calls a function that is not async |
/// | `each_adapter!(resp3 name)` | adds `name::exhaustive_redis_rs_resp3` and `name::exhaustive_fred_resp3` |
///
/// The repeats with RESP3 are ignored by default. The forms can be combined: `sync resp3 name`.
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
