//! No command is sent twice, even after its connection has ended.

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
    HOUR, exists, grants_lock, record_commands, recorded, resource, token, ttl, until,
};

/// Sends an acquire, and drops it.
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
async fn a_dropped_command_is_not_sent_again_after_a_restart() {
    let mut server = Server::start().unwrap();
    let node = node(&server);
    assert!(grants_lock(&node).await);
    server.stop();
    send_and_drop(&node, "r").await;
    server.kill();
    server.restart().unwrap();
    until(TEST_TIMEOUT, || grants_lock(&node)).await;
    // Commands run in order, so all earlier ones have finished when this one returns.
    assert_eq!(node.inspect(&resource("r")).await.unwrap(), KeyState::Free);
    let keys: u64 = server.cmd(&["DBSIZE"]).unwrap();
    assert_eq!(
        server.calls("set").unwrap(),
        keys,
        "a command was sent again after the restart"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_without_an_answer_is_executed_once() {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    let node = open(&proxy.url());
    assert!(grants_lock(&node).await);
    record_commands(&server);
    let lose_the_next_answer =
        || proxy.on_request_containing("mine", Direction::Replies, Flow::CutAfter(0));
    let name = resource("r");
    let mine = token("mine");
    lose_the_next_answer();
    let error = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Closed, "{error}");
    assert_eq!(error.delivery(), Delivery::Unknown, "{error}");
    until(TEST_TIMEOUT, || async { node.inspect(&name).await.is_ok() }).await;
    assert_eq!(recorded(&server, "SET", "mine").len(), 1);

    lose_the_next_answer();
    let error = node.release(&name, &mine).await.unwrap_err();
    assert_eq!(error.delivery(), Delivery::Unknown, "{error}");
    until(TEST_TIMEOUT, || async { node.inspect(&name).await.is_ok() }).await;
    assert!(!exists(&server, name.as_str()));
    assert_eq!(recorded(&server, "EVALSHA", "mine").len(), 1);
}
