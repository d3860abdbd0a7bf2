//! Notifications of releases.

use futures::StreamExt;
use redlock_core::{FailureKind, LockNode};
use redlock_redis_rs::RedisNode;
use redlock_testkit::NodeExt;
use redlocks_tests::server::{Options, Server};
use tokio::time::timeout;

use crate::common::{PATIENCE, ends_when_the_server_hangs, node, open, resource};

#[test]
fn without_a_runtime_subscribing_fails() {
    let node = RedisNode::open("redis://127.0.0.1:1").unwrap();
    let name = resource("r");
    let subscribed = node.subscribe(&name);
    let error = futures::executor::block_on(subscribed).err().unwrap();
    assert_eq!(error.kind(), FailureKind::Other, "{error}");
}

#[cfg(unix)]
#[tokio::test]
async fn notifications_are_received_over_a_unix_socket() {
    let server = Options::new().unix_socket().start().unwrap();
    let path = server.unix_socket().unwrap();
    let node = open(&format!("unix://{}", path.display()));
    let mut notifications = node.subscribe(&resource("r")).await.unwrap();
    node.notify(&resource("r")).await.unwrap();
    assert!(
        timeout(PATIENCE, notifications.next())
            .await
            .unwrap()
            .is_some()
    );
}

#[tokio::test]
async fn subscriptions_end_when_the_server_hangs() {
    let server = Server::start().unwrap();
    ends_when_the_server_hangs(&node(&server), &server).await;
}
