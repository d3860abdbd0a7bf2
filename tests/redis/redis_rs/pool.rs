//! Verifies nodes built from a `deadpool-redis` pool against real Redis servers.

use deadpool_redis::{Manager, Pool};
use futures::{StreamExt, future::join_all};
use redis::AsyncConnectionConfig;
use redlock_core::{Capability, Delivery, FailureKind, LockNode};
use redlock_testkit::NodeExt;
use redlocks::redis_rs::RedisNode;
use redlocks_tests::{
    adapter::{TEST_TIMEOUT, clients::redis_client, with_test_timeouts},
    server::{FakeReply, FakeServer, Options, Proxy, Server},
};
use tokio::time::timeout;

use crate::support::{assert_grants_after_restart, grants_lock, resource};

/// Builds a pool with no timeouts.
fn pool(url: &str) -> Pool {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    Pool::builder(Manager::new_with_config(url, config).unwrap())
        .max_size(4)
        .build()
        .unwrap()
}

fn node(pool: Pool) -> RedisNode {
    with_test_timeouts(RedisNode::new(pool).unwrap())
}

#[tokio::test]
async fn concurrent_requests_share_one_connection_outside_the_pool() {
    let server = Server::start().unwrap();
    let pool = pool(&server.url());
    let node = node(pool.clone());
    assert!(
        join_all((0..200).map(|_| grants_lock(&node)))
            .await
            .into_iter()
            .all(|vote| vote)
    );
    assert_eq!(server.connections().unwrap().len(), 1);
    assert_eq!(pool.status().size, 0);
}

#[tokio::test]
async fn pool_needs_client_for_notifications() {
    let server = Server::start().unwrap();
    let node = node(pool(&server.url()));
    let name = resource("r");
    assert!(!node.info().supports(Capability::Notifications));
    assert_eq!(
        node.subscribe_to(&name, None).await.err().unwrap().kind(),
        FailureKind::Unsupported
    );
    let node = node.subscribe_with(redis_client(&server)).unwrap();
    assert!(node.info().supports(Capability::Notifications));
    let mut notifications = node.subscribe_to(&name, None).await.unwrap();
    node.notify(&name).await.unwrap();
    assert!(
        timeout(TEST_TIMEOUT, notifications.next())
            .await
            .unwrap()
            .is_some()
    );
}

#[tokio::test]
async fn node_that_cannot_subscribe_still_publishes_releases() {
    let server = Server::start().unwrap();
    let other = super::node(&server);
    let mut notifications = other.subscribe_to(&resource("r"), None).await.unwrap();
    let builder = redlock_core::Redlock::builder().node(node(pool(&server.url())));
    let redlock = builder
        .ttl(10 * TEST_TIMEOUT)
        .node_timeout(TEST_TIMEOUT)
        .build()
        .unwrap();
    assert!(
        redlock
            .lock("r")
            .await
            .unwrap()
            .release()
            .await
            .is_released()
    );
    assert!(
        timeout(TEST_TIMEOUT, notifications.next())
            .await
            .unwrap()
            .is_some()
    );
}

#[tokio::test]
async fn failover_with_stale_pooled_connections_fails_one_request() {
    let servers = [Server::start().unwrap(), Server::start().unwrap()];
    let proxy = Proxy::start(&servers[0]).unwrap();
    let pool = pool(&proxy.url());
    drop(join_all((0..4).map(|_| pool.get())).await);
    let node = node(pool);
    assert!(grants_lock(&node).await);
    proxy.redirect_to(&servers[1]);
    servers[0].make_read_only().unwrap();
    assert!(!grants_lock(&node).await);
    assert!(grants_lock(&node).await);
}

#[tokio::test]
async fn pool_reconnects_after_restart_without_losing_vote() {
    let server = Server::start().unwrap();
    let node = node(pool(&server.url()));
    assert!(grants_lock(&node).await);
    assert_grants_after_restart(&node, server).await;
}

#[tokio::test]
async fn auth_failure_is_reported_as_misconfigured() {
    let server = Options::new().password("s3same").start().unwrap();
    let wrong = format!("redis://:w0rd@127.0.0.1:{}", server.port());
    let error = node(pool(&wrong)).check().await.unwrap_err();
    assert_eq!(
        (error.kind(), error.delivery()),
        (FailureKind::Misconfigured, Delivery::NotSent)
    );
}

#[tokio::test]
async fn pool_password_echoed_by_server_is_not_leaked() {
    let server = Options::new().password("w0rd").start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    for reply in [FakeReply::QuotedArguments, FakeReply::PlainArguments] {
        fake.set_reply("", reply);
        for protocol in ["resp2", "resp3"] {
            let node = node(pool(&format!("{}?protocol={protocol}", fake.url())));
            let error = node.check().await.unwrap_err();
            assert!(
                !format!("{error} {error:?} {node:?}").contains("w0rd"),
                "{error}"
            );
        }
    }
}
