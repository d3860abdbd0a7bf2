//! Verifies against real servers that misconfiguration makes `lock` fail immediately, unless the
//! remaining servers form a quorum.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpListener},
    thread,
    time::Duration,
};

use redlocks::{
    Error, Redlock, Retry,
    node::{FailureKind, LockNode},
};
use redlocks_tests::server::{Options, Servers};

use super::{
    libraries::{Libraries, fred_node, pool_node, redis_node},
    support::{LONG, NODE_TIMEOUT},
};

/// Builds a `Redlock` whose retry delay is so long that it never retries.
fn without_retries(node: impl LockNode) -> Redlock {
    let retry = Retry::fixed(Duration::MAX);
    Redlock::builder()
        .node(node)
        .retry(retry)
        .ttl(LONG)
        .node_timeout(NODE_TIMEOUT)
        .build()
        .unwrap()
}

async fn assert_fails_immediately(url: &str, message: &str) {
    for redlock in [
        without_retries(redis_node(url)),
        without_retries(pool_node(url)),
        without_retries(fred_node(url)),
    ] {
        let error = redlock.lock("job").await.unwrap_err();
        let node = error.report().unwrap().nodes()[0].error().unwrap().clone();
        assert!(node.kind().is_permanent(), "{error}");
        assert!(error.to_string().contains(message), "{error}");
        assert!(!error.to_string().contains("secret"), "{error}");
        let error = redlock.check().await.unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)), "{error}");
        assert!(error.to_string().contains(message), "{error}");
    }
}

#[tokio::test]
async fn auth_failure_is_not_retried() {
    let server = Options::new().password("s3same").start().unwrap();
    let url = format!("redis://:secret@127.0.0.1:{}", server.port());
    assert_fails_immediately(&url, "cannot be used").await;
}

#[tokio::test]
async fn non_redis_service_is_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for client in listener.incoming() {
            let mut client = client.unwrap();
            let _ = client.read(&mut [0; 1024]);
            let _ = client.write_all(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n");
            // Closing the socket with unread data would reset the connection, possibly before the
            // client has read the response.
            let _ = client.shutdown(Shutdown::Write);
            thread::spawn(move || client.read_to_end(&mut Vec::new()));
        }
    });
    assert_fails_immediately(&url, "the service on this port is not Redis or Valkey").await;
}

#[tokio::test]
async fn wrong_key_type_is_not_retried() {
    let servers = Servers::start(1).unwrap();
    servers[0]
        .cmd::<u64>(&["LPUSH", "job", "not a lock"])
        .unwrap();
    let redlock = without_retries(redis_node(&servers[0].url()));
    let error = redlock.lock("job").await.unwrap_err();
    assert_eq!(
        error.report().unwrap().nodes()[0].error().unwrap().kind(),
        FailureKind::Misconfigured
    );
    assert!(
        error
            .to_string()
            .contains("collides with a key of another type"),
        "{error}"
    );
}

#[tokio::test]
async fn misconfigured_minority_does_not_abort_wait() {
    let right = Servers::start(2).unwrap();
    let wrong = Options::new().password("s3same").start().unwrap();
    let mut urls = right.urls();
    urls.push(format!("redis://127.0.0.1:{}", wrong.port()));
    let redlock = Libraries::RedisRs.open(urls);
    let health = redlock.check().await.unwrap();
    assert_eq!(
        health
            .nodes()
            .iter()
            .filter(|node| node.error().is_some())
            .count(),
        1
    );
    let guard = redlock.lock("job").await.unwrap();
    let waiting = tokio::spawn({
        let redlock = redlock.clone();
        async move { redlock.lock("job").await }
    });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!waiting.is_finished());
    guard.release().await;
    waiting.await.unwrap().unwrap().release().await;
}
