//! Verifies against a real Redis server that a node created from the application's `fred` client or
//! pool shares only its configuration.

use std::time::Duration;

use fred::{
    cmd,
    prelude::{Builder, Client, ClientLike, Config, KeysInterface, Value},
};
use redlocks::{Redlock, fred::FredNode};
use redlocks_tests::{
    adapter::{clients::fred_config, with_test_timeouts},
    server::{Options, Server},
    timeouts::builder,
};
use tokio::{task::JoinSet, time::interval};

use super::node;
use crate::support::exists;

#[tokio::test]
async fn mismatched_replies_on_the_client_do_not_affect_locks() {
    let server = Server::start().unwrap();
    let client = Builder::from_config(fred_config(&server)).build().unwrap();
    client.init().await.unwrap();
    let node = FredNode::new(client.clone()).unwrap();
    assert_unaffected_by_mismatched_replies(&server, node, &client).await;
}

#[tokio::test]
async fn mismatched_replies_on_the_pool_do_not_affect_locks() {
    let server = Server::start().unwrap();
    let pool = Builder::from_config(fred_config(&server))
        .build_pool(1)
        .unwrap();
    pool.init().await.unwrap();
    let node = FredNode::new(pool.clone()).unwrap();
    assert_unaffected_by_mismatched_replies(&server, node, pool.next()).await;
}

#[tokio::test]
async fn node_uses_the_tls_settings_and_credentials_of_an_unconnected_client() {
    let server = Options::new().tls().password("secret").start().unwrap();
    let config = Config {
        password: Some("secret".into()),
        ..fred_config(&server)
    };
    let client = Builder::from_config(config).build().unwrap();
    let redlock = redlock(FredNode::new(client.clone()).unwrap());

    let guard = redlock.lock("payout").try_acquire().await.unwrap();
    assert!(guard.is_some() && exists(&server, "payout"));
    assert!(!client.is_connected());
}

#[tokio::test]
async fn node_uses_the_configured_database_despite_select() {
    let server = Server::start().unwrap();
    let config = Config {
        database: Some(1),
        ..fred_config(&server)
    };
    let client = Builder::from_config(config).build().unwrap();
    client.init().await.unwrap();
    let () = client.custom(cmd!("SELECT"), vec!["2"]).await.unwrap();
    let redlock = redlock(FredNode::new(client).unwrap());

    let _guard = redlock.lock("payout").await.unwrap();
    let keyspace: String = server.cmd(&["INFO", "keyspace"]).unwrap();
    assert!(
        keyspace.contains("db1:") && !keyspace.contains("db2:"),
        "{keyspace}"
    );
}

async fn assert_unaffected_by_mismatched_replies(
    server: &Server,
    subject: FredNode,
    client: &Client,
) {
    let holder = redlock(node(server));
    let held = holder.lock("payout").await.unwrap();
    let contender = redlock(subject);
    contender.check().await.unwrap();

    // `fred` mistakes this `MGET` reply for a pub/sub message and drops it. From then on, every
    // command on the client receives the next command's reply, which is usually `OK`.
    server
        .cmd::<()>(&["MSET", "kind", "message", "from", "a", "text", "b"])
        .unwrap();
    let writer = tokio::spawn(write_continuously(client.clone()));
    let reply: Value = client.mget(vec!["kind", "from", "text"]).await.unwrap();
    assert_eq!(reply, "OK".into(), "the replies should be mismatched");

    let duplicate = contender.lock("payout").try_acquire().await.unwrap();
    assert!(held.is_valid());
    assert!(duplicate.is_none(), "acquired a lock that is already held");

    held.release().await;
    let guard = contender.lock("payout").try_acquire().await.unwrap();
    let guard = guard.expect("the lock should be free");
    assert!(holder.lock("payout").try_acquire().await.unwrap().is_none());
    guard.release().await;
    assert!(!exists(server, "payout"));
    writer.abort();
}

/// Sends `SET` commands without waiting for their replies, as concurrent request handlers would.
async fn write_continuously(client: Client) {
    let mut writes = JoinSet::new();
    let mut ticks = interval(Duration::from_millis(5));
    loop {
        ticks.tick().await;
        let client = client.clone();
        writes.spawn(async move {
            client
                .set::<(), _, _>("session", 1, None, None, false)
                .await
        });
    }
}

fn redlock(node: FredNode) -> Redlock {
    builder().node(with_test_timeouts(node)).build().unwrap()
}
