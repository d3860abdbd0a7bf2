//! Servers that die, restart or close their connections.

use std::{
    net::TcpListener,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use futures::future::join_all;
use redlock_core::{Delivery, FailureKind, LockNode};
use redlock_testkit::NodeExt;
use redlocks_tests::{Adapter, adapter::TEST_TIMEOUT, each_adapter, server::Server};

use crate::support::{
    HOUR, RECOVERY_TIMEOUT, assert_grants_after_restart, grants_lock, resource, token, ttl, until,
};

each_adapter!(a_restarted_server_votes_with_a_new_identity);
async fn a_restarted_server_votes_with_a_new_identity(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let node = adapter.node(&server);
    assert!(grants_lock(&node).await);
    let before = node.info().server_id();
    server.kill();
    until(RECOVERY_TIMEOUT, || async { !grants_lock(&node).await }).await;
    server.restart().unwrap();
    until(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    assert!(node.info().server_id().is_some());
    assert_ne!(node.info().server_id(), before);
}

each_adapter!(after_a_closed_connection_the_node_votes_again);
async fn after_a_closed_connection_the_node_votes_again(adapter: Adapter) {
    let server = Server::start().unwrap();
    close_connections_repeatedly(&adapter.node(&server), &server).await;
}

/// Closes the connections of a node repeatedly. The node votes again each time.
async fn close_connections_repeatedly(node: &dyn LockNode, server: &Server) {
    for _ in 0..20 {
        assert!(grants_lock(node).await);
        server
            .cmd::<()>(&["CLIENT", "KILL", "TYPE", "normal"])
            .unwrap();
        until(RECOVERY_TIMEOUT, || grants_lock(node)).await;
    }
}

each_adapter!(a_restart_between_two_requests_costs_no_vote);
async fn a_restart_between_two_requests_costs_no_vote(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    assert!(grants_lock(&node).await);
    assert_grants_after_restart(&node, server).await;
}

each_adapter!(
    unanswered_requests_fail_at_once_when_the_server_dies,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn unanswered_requests_fail_at_once_when_the_server_dies(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    assert!(grants_lock(&node).await);
    server.stop();
    death_ends_a_request(&node, server).await;
}

each_adapter!(connection_attempts_to_a_dead_server_are_limited);
async fn connection_attempts_to_a_dead_server_are_limited(adapter: Adapter) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let node = adapter.open(&format!("redis://{}", listener.local_addr().unwrap()));
    let attempts = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&attempts);
    thread::spawn(move || {
        for stream in listener.incoming() {
            counted.fetch_add(1, Ordering::Relaxed);
            drop(stream);
        }
    });
    let start = std::time::Instant::now();
    while start.elapsed() < Duration::from_millis(350) {
        let asked = (0..100).map(|_| grants_lock(&node));
        assert!(join_all(asked).await.into_iter().all(|granted| !granted));
        tokio::task::yield_now().await;
    }
    until(TEST_TIMEOUT, async || attempts.load(Ordering::Relaxed) > 0).await;
    // One attempt at the start, and one after each pause of 100 ms.
    let pauses = start.elapsed().as_millis() / 100;
    let attempts = attempts.load(Ordering::Relaxed) as u128;
    assert!(
        (1..=pauses + 1).contains(&attempts),
        "{attempts} in {pauses} pauses"
    );
}

/// Kills a suspended server that has not answered a request. The request must fail at once.
async fn death_ends_a_request(node: &dyn LockNode, mut server: Server) {
    let name = resource("r");
    let mine = token("t");
    let mut acquire = pin!(node.acquire(&name, &mine, ttl(HOUR)));
    for _ in 0..20 {
        assert!(futures::poll!(&mut acquire).is_pending());
        tokio::task::yield_now().await;
    }
    server.kill();
    // The node must report the closed connection instead of waiting for its timeout.
    let error = acquire.await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Closed, "{error}");
    assert_eq!(error.delivery(), Delivery::Unknown);
}
