//! Verifies that the `fenced_redis` example's script rejects stale fencing tokens on a real Redis
//! server.

use std::time::Duration;

use redlock_testkit::MemoryNode;
use redlocks::{
    Fence, Redlock, Renewal,
    fencing::StaleFence,
    redis_rs::{
        RedisNode,
        redis::{AsyncCommands, AsyncConnectionConfig, Client, aio::MultiplexedConnection},
    },
};
use redlocks_examples::fenced_redis::{enter, write};
use redlocks_tests::server::{Server, Servers};

async fn connect(server: &Server) -> MultiplexedConnection {
    let client = Client::open(server.url()).unwrap();
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None);
    client
        .get_multiplexed_async_connection_with_config(&config)
        .await
        .unwrap()
}

/// Returns the fencing tokens of two successive holders of an in-memory lock.
async fn fences() -> [Fence; 2] {
    let nodes = MemoryNode::cluster(3);
    let client = || Redlock::builder().nodes(nodes.clone()).build().unwrap();
    successive_fences(client(), client()).await
}

async fn successive_fences(first: Redlock, second: Redlock) -> [Fence; 2] {
    let timeout = Duration::from_secs(60);
    let lock = first
        .lock("r")
        .fenced()
        .ttl(Duration::from_millis(500))
        .renewal(Renewal::off());
    let first_guard = lock.clone().timeout(timeout).await.unwrap();
    let second_guard = second.lock("r").fenced().timeout(timeout).await.unwrap();
    assert!(!first_guard.is_valid());
    [first_guard.fence(), second_guard.fence()]
}

#[tokio::test]
async fn stale_fencing_token_is_rejected() {
    let server = Server::start().unwrap();
    let [first, second] = fences().await;
    assert_late_write_is_rejected(&server, first, second).await;
}

/// A stale fencing token is rejected when one of the lock's servers also stores the data.
#[tokio::test]
async fn stale_fencing_token_from_redis_lock_is_rejected() {
    let servers = Servers::start(3).unwrap();
    let client = || {
        let nodes = servers
            .iter()
            .map(|server| RedisNode::open(server.url()).unwrap());
        Redlock::builder().nodes(nodes).build().unwrap()
    };
    let [first, second] = successive_fences(client(), client()).await;
    assert_late_write_is_rejected(&servers[0], first, second).await;
}

async fn assert_late_write_is_rejected(server: &Server, first: Fence, second: Fence) {
    assert!(first < second);
    let mut connection = connect(server).await;
    assert_eq!(
        enter(&mut connection, "key", second).await.unwrap(),
        Ok(None)
    );
    write(&mut connection, "key", second, b"second")
        .await
        .unwrap()
        .unwrap();
    for late in [
        write(&mut connection, "key", first, b"first")
            .await
            .unwrap(),
        enter(&mut connection, "key", first)
            .await
            .unwrap()
            .map(drop),
    ] {
        assert_eq!(late, Err(StaleFence::new(first, second)));
    }
    let value = enter(&mut connection, "key", second).await.unwrap();
    assert_eq!(value, Ok(Some(b"second".to_vec())));
}

#[tokio::test]
async fn late_write_succeeds_without_fencing() {
    let server = Server::start().unwrap();
    let mut connection = connect(&server).await;
    fences().await;
    for name in ["second", "first"] {
        let () = connection.hset("key", "value", name).await.unwrap();
    }
    let value: String = connection.hget("key", "value").await.unwrap();
    assert_eq!(value, "first");
}

/// The script distinguishes the two largest fencing tokens, which any loss of precision would make
/// compare equal.
#[tokio::test]
async fn largest_fencing_tokens_compare_exactly() {
    let server = Server::start().unwrap();
    let mut connection = connect(&server).await;
    for text in ["first", "again"] {
        write(&mut connection, "key", Fence::MAX, text.as_bytes())
            .await
            .unwrap()
            .unwrap();
    }
    let late = write(&mut connection, "key", Fence::MAX.before(), b"late")
        .await
        .unwrap();
    assert_eq!(late, Err(StaleFence::new(Fence::MAX.before(), Fence::MAX)));
    let stored: String = connection.hget("key", "fence").await.unwrap();
    assert_eq!(stored, Fence::MAX.to_string());
}

#[tokio::test]
async fn registering_fencing_token_rejects_earlier_holders() {
    let server = Server::start().unwrap();
    let mut connection = connect(&server).await;
    let first = Fence::new(33);
    let second = Fence::new(34);
    write(&mut connection, "key", first, b"first")
        .await
        .unwrap()
        .unwrap();
    let read = enter(&mut connection, "key", second).await.unwrap();
    assert_eq!(read, Ok(Some(b"first".to_vec())));
    let late = write(&mut connection, "key", first, b"late").await.unwrap();
    assert_eq!(late, Err(StaleFence::new(first, second)));
}
