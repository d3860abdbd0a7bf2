//! Verifies against a real Redis server that the application's `SELECT` doesn't move locks to
//! another database.

use futures::StreamExt;
use redlock_core::Cache;
use redlock_testkit::NodeExt;
use redlocks::{
    node::{FailureKind, LockNode, Vote},
    redis_rs::{
        RedisCache, RedisNode,
        deadpool_redis::{Manager, Pool},
        redis::{
            self, AsyncConnectionConfig, Client,
            aio::{ConnectionLike, ConnectionManager, ConnectionManagerConfig},
        },
    },
};
use redlocks_tests::{
    adapter::{TEST_TIMEOUT, with_test_timeouts},
    server::Server,
};
use tokio::time::timeout;

use crate::support::{HOUR, assert_eventually, grants_lock, resource, token, ttl};

#[tokio::test]
async fn locks_stay_in_their_database_after_select() {
    let server = Server::start().unwrap();
    for database in [0, 2] {
        let client = client(&server, database);
        let manager = manager(&client).await;
        let node = RedisNode::borrow_unchecked(manager.clone()).unwrap();
        assert_unaffected_by_select(node, manager, &client).await;

        let info = client.get_connection_info().clone();
        let manager = Manager::new_with_config(info, without_timeouts()).unwrap();
        let pool = Pool::builder(manager).max_size(1).build().unwrap();
        let node = RedisNode::new(pool.clone()).unwrap();
        assert_unaffected_by_select(node, pool.get().await.unwrap(), &client).await;
    }
}

/// Asserts that `node` still shares its locks with `other` after the application's `SELECT`, and
/// that it leaves the application's connection and new database alone.
async fn assert_unaffected_by_select(
    node: RedisNode,
    mut application: impl ConnectionLike,
    other: &Client,
) {
    let node = with_test_timeouts(node.subscribe_with(other.clone()).unwrap());
    let other = with_test_timeouts(RedisNode::new(other.clone()).unwrap());
    let [ours, theirs] = ["ours", "theirs"].map(resource);
    let [mine, yours] = ["mine", "yours"].map(token);
    let hour = ttl(HOUR);
    let granted = Vote::granted();
    assert_eq!(node.acquire(&ours, &mine, hour).await.unwrap(), granted);
    assert_eq!(other.acquire(&theirs, &yours, hour).await.unwrap(), granted);

    select(&mut application, 3).await;
    assert_ne!(node.acquire(&theirs, &mine, hour).await.unwrap(), granted);
    assert_eq!(node.extend(&ours, &mine, hour).await.unwrap(), granted);
    assert_eq!(node.list("", None).await.unwrap().locks.len(), 2);
    assert_eq!(node.release(&ours, &mine).await.unwrap(), granted);

    let mut notifications = node.subscribe_to(&theirs, None).await.unwrap();
    other.release_and_notify(&theirs, &yours).await.unwrap();
    let notification = timeout(TEST_TIMEOUT, notifications.next()).await;
    assert!(notification.unwrap().is_some());

    // The cache repeats the handshake on the same connection.
    let cache = RedisCache::from_node(node);
    cache.write("key", b"value", hour).await.unwrap();
    for cache in [cache, RedisCache::from_node(other)] {
        assert_eq!(cache.read("key").await.unwrap().unwrap(), b"value");
    }

    // Only the application's database is empty.
    let size = redis::cmd("DBSIZE").query_async(&mut application).await;
    assert_eq!(size, Ok(0));
    let flushed = redis::cmd("FLUSHALL").exec_async(&mut application).await;
    flushed.unwrap();
}

#[tokio::test]
async fn connection_that_has_already_switched_databases_is_refused() {
    let server = Server::start().unwrap();
    let mut manager = manager(&client(&server, 2)).await;
    select(&mut manager, 3).await;
    let node = with_test_timeouts(RedisNode::borrow_unchecked(manager.clone()).unwrap());
    let mine = token("mine");
    let error = node.acquire(resource("r"), &mine, ttl(HOUR)).await;
    let error = error.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    let cause = "has switched from database 2 to 3 with SELECT";
    assert!(error.to_string().contains(cause), "{error}");

    select(&mut manager, 2).await;
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
}

fn client(server: &Server, database: u8) -> Client {
    Client::open(format!("redis://127.0.0.1:{}/{database}", server.port())).unwrap()
}

async fn manager(client: &Client) -> ConnectionManager {
    let config = ConnectionManagerConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    let manager = client.get_connection_manager_with_config(config);
    manager.await.unwrap()
}

fn without_timeouts() -> AsyncConnectionConfig {
    AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
}

async fn select(connection: &mut impl ConnectionLike, database: u8) {
    let mut command = redis::cmd("SELECT");
    command.arg(database).exec_async(connection).await.unwrap();
}
