//! Connections that have ended, no longer answer, or lead to the wrong server. Every adapter runs
//! these tests with its own `common` module.

use std::{
    thread,
    time::{Duration, Instant},
};

use redlock_core::{Delivery, FailureKind};
use redlock_testkit::NodeExt;
use redlocks_tests::server::{Options, Proxy, Server};
use tokio::runtime::Builder;

use crate::common::{HOUR, PATIENCE, RETURN, node, open, resource, token, ttl, until, votes};

const SHORT: Duration = Duration::from_millis(100);

/// A server without TLS, and one with TLS if the adapter supports it.
fn servers(options: &Options) -> Vec<Server> {
    let mut servers = vec![options.clone().start().unwrap()];
    if cfg!(feature = "tls-ring") {
        crate::common::install_crypto_provider();
        servers.push(options.clone().tls().start().unwrap());
    }
    servers
}

#[tokio::test]
#[ignore = "slow"]
async fn a_connection_that_the_server_closes_while_idle_costs_no_request() {
    for server in servers(&Options::new().args(["--timeout", "1"])) {
        let node = node(&server);
        for _ in 0..3 {
            assert!(votes(&node).await, "{}", server.url());
            until(PATIENCE, async || server.connections().unwrap().is_empty()).await;
        }
    }
}

/// A synchronous program may run its runtime only while it uses a lock.
#[test]
fn a_connection_that_ends_while_the_runtime_is_not_running_costs_no_request() {
    for server in servers(&Options::new()) {
        let node = node(&server);
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        assert!(runtime.block_on(votes(&node)));
        // Connections are checked after a tenth of a second without requests.
        thread::sleep(2 * SHORT);
        server
            .cmd::<()>(&["CLIENT", "KILL", "TYPE", "normal"])
            .unwrap();
        assert!(runtime.block_on(votes(&node)), "{}", server.url());
    }
}

#[tokio::test]
async fn a_dead_connection_is_replaced_if_new_ones_work() {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let node = open(&proxy.url()).response_timeout(SHORT);
    until(PATIENCE, || votes(&node)).await;
    proxy.freeze();
    let start = Instant::now();
    until(PATIENCE, || votes(&node)).await;
    // The node must not reconnect too soon, or a new command could overtake one on the old
    // connection.
    assert!(
        start.elapsed() > Duration::from_secs(2),
        "{:?}",
        start.elapsed()
    );
    proxy.deliver();
    until(PATIENCE, async || server.connections().unwrap().len() == 1).await;
}

#[tokio::test]
async fn requests_to_a_silent_server_fail_at_once() {
    let server = Server::start().unwrap();
    let node = node(&server).response_timeout(SHORT).connect_timeout(SHORT);
    until(PATIENCE, || votes(&node)).await;
    server.stop();
    let (name, mine) = (resource("r"), token("mine"));
    until(PATIENCE, async || {
        let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
        (error.kind(), error.delivery()) == (FailureKind::Unreachable, Delivery::NotSent)
    })
    .await;
    server.cont();
    until(RETURN, || votes(&node)).await;
}
