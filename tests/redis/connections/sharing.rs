//! Verifies against a real Redis server that a node shares the application's multiplexed
//! connection, but doesn't compete for its pooled connections.

use std::time::Duration;

use redlocks::{
    Redlock, Renewal,
    node::LockNode,
    redis_rs::{
        RedisNode,
        deadpool_redis::{Manager, Pool},
        redis::{
            self, AsyncConnectionConfig, Client,
            aio::{ConnectionManager, ConnectionManagerConfig},
        },
    },
};
use redlocks_tests::server::{Monitor, Server};

use crate::locks::support::{LONG, NODE_TIMEOUT, wait_for_renewals};

#[tokio::test]
async fn locks_share_application_connection_manager() {
    let server = Server::start().unwrap();
    let monitor = Monitor::start(&server).unwrap();
    let client = Client::open(server.url()).unwrap();
    let config = ConnectionManagerConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    let mut manager = ConnectionManager::new_with_config(client, config)
        .await
        .unwrap();
    redis::cmd("PING")
        .arg(APP_MARKER)
        .exec_async(&mut manager)
        .await
        .unwrap();
    let node = RedisNode::borrow_unchecked(manager).unwrap();
    use_lock(node.connect_timeout(LONG).response_timeout(LONG)).await;
    assert_connection_is_shared(&monitor.finish(&server).unwrap());
}

#[tokio::test]
async fn lock_is_renewed_while_pool_is_exhausted() {
    let server = Server::start().unwrap();
    let manager = Manager::new_with_config(server.url(), without_timeouts()).unwrap();
    let pool = Pool::builder(manager).max_size(2).build().unwrap();
    let node = RedisNode::new(pool.clone())
        .unwrap()
        .connect_timeout(LONG)
        .response_timeout(LONG);
    let redlock = Redlock::builder()
        .node(node)
        .ttl(10 * LONG)
        .node_timeout(NODE_TIMEOUT);
    let redlock = redlock
        .renewal(Renewal::every(Duration::from_millis(50)))
        .build()
        .unwrap();
    let guard = redlock.lock("job").await.unwrap();

    let _taken = [pool.get().await.unwrap(), pool.get().await.unwrap()];
    assert_eq!(pool.status().available, 0);
    // The first renewal may have been sent before the pool was exhausted.
    wait_for_renewals(&guard, 2).await;

    let closed: u64 = server.cmd(&["CLIENT", "KILL", "TYPE", "normal"]).unwrap();
    assert!(
        closed >= 3,
        "expected one connection for the node and two for the application"
    );
    wait_for_renewals(&guard, 2).await;

    guard.release().await;
    assert!(server.keys().unwrap().is_empty());
}

/// Acquires, inspects and releases the lock `job`.
async fn use_lock(node: impl LockNode) {
    let redlock = Redlock::builder()
        .node(node)
        .ttl(10 * LONG)
        .node_timeout(NODE_TIMEOUT);
    let redlock = redlock.build().unwrap();
    let guard = redlock.lock("job").await.unwrap();
    assert!(redlock.is_locked("job").await.unwrap());
    guard.release().await;
}

fn without_timeouts() -> AsyncConnectionConfig {
    AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
}

/// Asserts that all the lock's commands arrived on a single connection that the application also
/// used.
fn assert_connection_is_shared(lines: &[String]) {
    let senders = |argument: &str| -> Vec<&str> {
        let commands = lines
            .iter()
            .filter(|line| line.contains(&format!("\"{argument}\"")));
        let clients = commands.filter_map(|line| line.split(['[', ']']).nth(1));
        clients.filter(|client| !client.ends_with("lua")).collect()
    };
    let lock = senders("job");
    assert!(lock.len() >= 3, "{lines:#?}");
    assert!(lock.iter().all(|sender| *sender == lock[0]), "{lines:#?}");
    assert!(senders(APP_MARKER).contains(&lock[0]), "{lines:#?}");
}

/// The `PING` argument that identifies the application's connections.
const APP_MARKER: &str = "program";
