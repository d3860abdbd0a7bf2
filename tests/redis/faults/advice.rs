//! Verifies that errors name an opt-out that works for the way the node was created, using real
//! Redis servers. Client libraries ignore the URL parameters that redlocks defines.

use std::{sync::mpsc, time::Duration};

use futures::future::try_join_all;
use redlock_core::{LockNode, RestartPolicy};
use redlocks::{
    adapter::{Connection, Node},
    fred::{
        FredNode,
        fred::{clients::Client as FredClient, types::config::Config},
    },
    redis_rs::{RedisConfig, RedisNode, redis::Client},
};
use redlocks_tests::{
    adapter::TEST_TIMEOUT,
    server::{FakeReply, FakeServer, Options, Server},
    timeouts::builder,
};
use tokio::{task, time};

use crate::support::grants_lock;

#[tokio::test]
async fn redis_url_is_told_the_parameter() {
    assert_remedies_work(Remedy::Parameter, |url| RedisNode::open(url).unwrap()).await;
}

#[tokio::test]
async fn fred_url_is_told_the_parameter() {
    assert_remedies_work(Remedy::Parameter, |url| FredNode::open(url).unwrap()).await;
}

#[tokio::test]
async fn redis_config_is_told_the_parameter() {
    let open = |url: &str| RedisNode::new(RedisConfig::new(url).unwrap()).unwrap();
    assert_remedies_work(Remedy::Parameter, open).await;
}

#[tokio::test]
async fn redis_client_is_told_the_method() {
    let open = |url: &str| RedisNode::new(Client::open(url).unwrap()).unwrap();
    assert_remedies_work(Remedy::Method, open).await;
}

#[tokio::test]
async fn deadpool_pool_is_told_the_method() {
    let open = |url: &str| {
        let pool = deadpool_redis::Config::from_url(url).create_pool(None);
        RedisNode::new(pool.unwrap()).unwrap()
    };
    assert_remedies_work(Remedy::Method, open).await;
}

#[tokio::test]
async fn fred_client_is_told_the_method() {
    let open = |url: &str| {
        let client = FredClient::new(Config::from_url(url).unwrap(), None, None, None);
        FredNode::new(client).unwrap()
    };
    assert_remedies_work(Remedy::Method, open).await;
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Remedy {
    Parameter,
    Method,
}

impl Remedy {
    /// Asserts that `error` names this kind of remedy, and not the other.
    fn assert_named(self, error: &str, parameter: &str, method: &str) {
        let named = (error.contains(parameter), error.contains(method));
        assert_eq!(
            named,
            (self == Self::Parameter, self == Self::Method),
            "{error}"
        );
    }
}

async fn assert_remedies_work<C: Connection>(remedy: Remedy, open: impl Fn(&str) -> Node<C>) {
    let open = |url: &str| {
        open(url)
            .connect_timeout(TEST_TIMEOUT)
            .response_timeout(TEST_TIMEOUT)
    };
    assert_eviction_remedy_works(remedy, open).await;
    assert_pause_remedy_works(remedy, open).await;
}

async fn assert_eviction_remedy_works<C: Connection>(
    remedy: Remedy,
    open: impl Fn(&str) -> Node<C>,
) {
    let args = ["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"];
    let server = Options::new().args(args).start().unwrap();
    let url = server.url();
    let redlock = builder().node(open(&url)).build().unwrap();
    let error = redlock.lock("r").await.unwrap_err().to_string();
    remedy.assert_named(&error, "allow_eviction=true", "allow_eviction()");

    let node = match remedy {
        Remedy::Parameter => open(&format!("{url}?allow_eviction=true")),
        Remedy::Method => open(&url).allow_eviction(),
    };
    assert!(grants_lock(&node).await);
}

async fn assert_pause_remedy_works<C: Connection>(remedy: Remedy, open: impl Fn(&str) -> Node<C>) {
    let server = Server::start().unwrap();
    let proxy = FakeServer::start(&server).unwrap();
    proxy.set_reply("INFO", FakeReply::Bytes(JUST_STARTED));
    let url = proxy.url();
    let node = open(&url);
    let redlock = builder().node(node.clone()).build().unwrap();
    try_join_all(node.connect()).await.unwrap();
    // Stop the clock, so that the pause outlasts the call on any machine.
    time::pause();
    let lock = redlock.lock("r").timeout(Duration::from_millis(1));
    let error = lock.await.unwrap_err().to_string();
    time::resume();
    assert!(error.contains("has just started"), "{error}");
    let method = "restart_policy(RestartPolicy::Trust)";
    remedy.assert_named(&error, "restart_policy=trust", method);

    let node = match remedy {
        Remedy::Parameter => open(&format!("{url}?restart_policy=trust")),
        Remedy::Method => open(&url).restart_policy(RestartPolicy::Trust).unwrap(),
    };
    try_join_all(node.connect()).await.unwrap();
    // A running blocking task keeps the stopped clock from advancing while the node waits for I/O.
    let (_done, until_done) = mpsc::channel::<()>();
    task::spawn_blocking(move || until_done.recv_timeout(TEST_TIMEOUT));
    time::pause();
    let start = time::Instant::now();
    assert!(grants_lock(&node).await);
    assert_eq!(start.elapsed(), Duration::ZERO);
}

/// The `INFO` of a server that has just started, however long the test takes to connect to it.
const JUST_STARTED: &[u8] = b"$97\r\nrun_id:0123456789abcdef0123456789abcdef01234567\r\n\
    uptime_in_seconds:0\r\nmaxmemory_policy:noeviction\r\n";
