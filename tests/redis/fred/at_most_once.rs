//! Verifies against a real Redis server that `fred` never resends a command, even after losing its
//! connection.

use std::pin::pin;

use redlock_core::{Delivery, FailureKind, KeyState, LockNode};
use redlock_testkit::NodeExt;
use redlocks::fred::FredNode;
use redlocks_tests::{
    adapter::TEST_TIMEOUT,
    server::{Direction, Flow, Proxy, Server},
};

use super::{node, open};
use crate::support::{
    HOUR, assert_eventually, exists, grants_lock, record_commands, recorded_commands, resource,
    token, ttl,
};

/// Sends an acquire and cancels it before the reply arrives.
async fn send_and_drop(node: &FredNode, name: &str) {
    let name = resource(name);
    let mine = token("mine");
    let mut acquire = pin!(node.acquire(&name, &mine, ttl(HOUR)));
    for _ in 0..20 {
        assert!(futures::poll!(&mut acquire).is_pending());
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn cancelled_command_is_not_resent_after_restart() {
    let mut server = Server::start_settled().unwrap();
    let node = node(&server);
    assert!(grants_lock(&node).await);
    server.suspend();
    send_and_drop(&node, "r").await;
    server.kill();
    server.restart().unwrap();
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    // Commands run in order, so all earlier ones have finished when this one returns.
    assert_eq!(node.inspect(&resource("r")).await.unwrap(), KeyState::Free);
    let keys: u64 = server.cmd(&["DBSIZE"]).unwrap();
    assert_eq!(
        server.calls("set").unwrap(),
        keys,
        "a command was resent after the restart"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_with_lost_reply_executes_once() {
    let server = Server::start_settled().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let node = open(&proxy.url());
    assert!(grants_lock(&node).await);
    record_commands(&server);
    let drop_next_reply =
        || proxy.on_request_containing("mine", Direction::Replies, Flow::CutAfter(0));
    let name = resource("r");
    let mine = token("mine");
    drop_next_reply();
    let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Closed, "{error}");
    assert_eq!(error.delivery(), Delivery::Unknown, "{error}");
    assert_eventually(TEST_TIMEOUT, || async { node.inspect(&name).await.is_ok() }).await;
    assert_eq!(recorded_commands(&server, "SET", "mine").len(), 1);

    drop_next_reply();
    let error = node.release(&name, &mine).await.unwrap_err();
    assert_eq!(error.delivery(), Delivery::Unknown, "{error}");
    assert_eventually(TEST_TIMEOUT, || async { node.inspect(&name).await.is_ok() }).await;
    assert!(!exists(&server, name.as_str()));
    assert_eq!(recorded_commands(&server, "EVALSHA", "mine").len(), 1);
}
