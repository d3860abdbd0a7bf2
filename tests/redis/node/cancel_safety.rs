//! Verifies against a real Redis server that requests are cancel safe and that dropping a node
//! frees its tasks and connections.

use std::pin::pin;

use redlock_core::{KeyState, LockNode, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::{Adapter, adapter::TEST_TIMEOUT, each_adapter, server::Server};
use tokio::runtime::Handle;

use crate::support::{HOUR, assert_eventually, grants_lock, poll_and_drop, resource, token, ttl};

each_adapter!(requests_are_cancel_safe_at_every_poll);
async fn requests_are_cancel_safe_at_every_poll(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    assert_cancel_safe(&node, || ()).await;
    assert_eq!(server.connections().unwrap().len(), 1);
}

each_adapter!(request_cancelled_while_connecting_does_not_block_others);
async fn request_cancelled_while_connecting_does_not_block_others(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    for polls in 0..5 {
        let node = adapter.node(&server);
        let name = resource("r");
        let mine = token("mine");
        let mut waiting = pin!(node.inspect(&name));
        assert!(futures::poll!(&mut waiting).is_pending());
        poll_and_drop(node.inspect(&name), polls).await;
        // Neither the cancelled request nor the unpolled one may block this acquire.
        let vote = tokio::time::timeout(TEST_TIMEOUT, node.acquire(&name, &mine, ttl(HOUR)));
        assert_eq!(vote.await.unwrap().unwrap(), Vote::granted());
        node.release(&name, &mine).await.unwrap();
        assert_eq!(waiting.await.unwrap(), KeyState::Free);
    }
}

each_adapter!(dropping_node_closes_connection_to_unresponsive_server);
async fn dropping_node_closes_connection_to_unresponsive_server(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    assert!(grants_lock(&node).await);
    assert_eq!(server.connections().unwrap().len(), 1);
    server.suspend();
    poll_and_drop(node.inspect(&resource("r")), 3).await;
    drop(node);
    tokio::task::yield_now().await;
    server.resume();
    assert_eventually(TEST_TIMEOUT, || async {
        server.connections().unwrap().is_empty()
    })
    .await;
}

/// Cancels each kind of request after every possible number of polls, and asserts that the lock can
/// still be released. Calls `check` after each round.
async fn assert_cancel_safe(node: &dyn LockNode, check: impl Fn()) {
    let name = resource("r");
    let mine = token("mine");
    let theirs = token("theirs");
    for polls in 0..10_000 {
        let all_finished = [
            poll_and_drop(node.acquire(&name, &mine, ttl(60_000)), polls).await,
            poll_and_drop(node.acquire(&name, &theirs, ttl(60_000)), polls).await,
            poll_and_drop(node.extend(&name, &mine, ttl(90_000)), polls).await,
            poll_and_drop(node.inspect(&name), polls).await,
            poll_and_drop(node.release(&name, &mine), polls).await,
        ] == [true; 5];
        // These releases can't overtake the cancelled requests.
        node.release(&name, &mine).await.unwrap();
        node.release(&name, &theirs).await.unwrap();
        assert_eq!(node.inspect(&name).await.unwrap(), KeyState::Free);
        check();
        if all_finished {
            return;
        }
    }
    panic!("the requests never completed");
}

each_adapter!(dropping_last_clone_stops_tasks_and_closes_connections);
async fn dropping_last_clone_stops_tasks_and_closes_connections(adapter: Adapter) {
    let mut server = Server::start_settled().unwrap();
    let tasks = || Handle::current().metrics().num_alive_tasks();
    assert_eq!(tasks(), 0);
    for round in 0..6 {
        let node = adapter.node(&server);
        match round {
            // Drop nodes in each state: connected, connecting, reconnected, and unable to reach the
            // server.
            0 | 1 => assert!(grants_lock(&node).await),
            2 => assert!(!poll_and_drop(node.inspect(&resource("r")), 2).await),
            _ => assert_eq!(grants_lock(&node).await, round == 3),
        }
        match round {
            3 => server.kill(),
            4 => assert!(!grants_lock(&node.clone()).await),
            _ => {}
        }
        let last = node.clone();
        drop(node);
        poll_and_drop(last.inspect(&resource("r")), 3).await;
        drop(last);
        assert_eventually(TEST_TIMEOUT, || async { tasks() == 0 }).await;
        if round < 3 {
            assert_eventually(TEST_TIMEOUT, || async {
                server.connections().unwrap().is_empty()
            })
            .await;
        }
    }
}
