//! Verifies that admission control doesn't mistake high latency for overload, using real Redis and
//! PostgreSQL servers behind a proxy that delays replies.

use std::time::Duration;

use futures::future::join_all;
use redlocks::{
    Redlock,
    postgres::{PostgresConfig, PostgresNode},
    redis_rs::RedisNode,
};
use redlocks_tests::{
    adapter::with_test_timeouts,
    postgres::Postgres,
    server::{Direction, Flow, Proxy, Server},
};
use sqlx::PgPool;
use tokio::time::sleep;

use crate::support::{HOUR, LONG, MS};

#[tokio::test]
#[ignore = "slow"]
async fn calls_stay_concurrent_when_redis_latency_rises() {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let node = with_test_timeouts(RedisNode::open(proxy.url()).unwrap());
    let builder = Redlock::builder().node(node).node_timeout(12_000 * MS);
    let redlock = builder.ttl(HOUR).timeout(LONG).build().unwrap();
    // The proxy can delay a message twice, so a round trip takes up to a quarter of the node
    // timeout. If the calls were serialized, they would take minutes.
    lock_with_latency(&redlock, &proxy, 1_400 * MS, 400).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn calls_stay_concurrent_on_sqlx_pool_with_30_ms_latency() {
    let server = Postgres::start().unwrap();
    let proxy = server.proxy().unwrap();
    let url = format!("postgres://postgres@127.0.0.1:{}/postgres", proxy.port());
    // As behind a pooler, each request takes four round trips.
    let config = PostgresConfig::from(PgPool::connect_lazy(&url).unwrap()).without_notifications();
    let node = PostgresNode::new(config).unwrap();
    let builder = Redlock::builder().node(node).ttl(HOUR);
    let redlock = builder.timeout(LONG).build().unwrap();
    lock_with_latency(&redlock, &proxy, 2 * 30 * MS, 400).await;
}

/// Acquires one lock at low latency, then raises the round-trip time and makes the remaining calls
/// at 50 per second.
async fn lock_with_latency(redlock: &Redlock, proxy: &Proxy, round_trip: Duration, calls: u32) {
    let lock = async |number: u32| {
        sleep(number * 20 * MS).await;
        drop(redlock.lock(number.to_string()).await.unwrap());
    };
    lock(0).await;
    proxy.set(Direction::Replies, Flow::Delay(round_trip));
    lock(1).await;
    join_all((2..calls).map(lock)).await;
}
