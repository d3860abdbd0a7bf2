//! Verifies how a node fails and reconnects when a real Redis server crashes, restarts or closes
//! its connections.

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
    HOUR, RECOVERY_TIMEOUT, assert_eventually, assert_grants_after_restart, grants_lock, resource,
    token, ttl,
};

each_adapter!(node_reconnects_after_restart_and_reports_new_server_id);
async fn node_reconnects_after_restart_and_reports_new_server_id(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let node = adapter.node(&server);
    assert!(grants_lock(&node).await);
    let before = node.info().server_id();
    server.kill();
    assert_eventually(RECOVERY_TIMEOUT, || async { !grants_lock(&node).await }).await;
    server.restart().unwrap();
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    assert!(node.info().server_id().is_some());
    assert_ne!(node.info().server_id(), before);
}

each_adapter!(node_reconnects_after_connection_is_closed);
async fn node_reconnects_after_connection_is_closed(adapter: Adapter) {
    let server = Server::start().unwrap();
    assert_reconnects_repeatedly(&adapter.node(&server), &server).await;
}

/// Repeatedly closes the node's connections and asserts that it recovers every time.
async fn assert_reconnects_repeatedly(node: &dyn LockNode, server: &Server) {
    for _ in 0..20 {
        assert!(grants_lock(node).await);
        server
            .cmd::<()>(&["CLIENT", "KILL", "TYPE", "normal"])
            .unwrap();
        assert_eventually(RECOVERY_TIMEOUT, || grants_lock(node)).await;
    }
}

each_adapter!(first_request_after_restart_succeeds);
async fn first_request_after_restart_succeeds(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    assert!(grants_lock(&node).await);
    assert_grants_after_restart(&node, server).await;
}

each_adapter!(
    in_flight_request_fails_immediately_when_server_dies,
    flavor = "multi_thread",
    worker_threads = 2
);
async fn in_flight_request_fails_immediately_when_server_dies(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    assert!(grants_lock(&node).await);
    server.suspend();
    assert_crash_fails_request(&node, server).await;
}

each_adapter!(reconnect_attempts_are_rate_limited);
async fn reconnect_attempts_are_rate_limited(adapter: Adapter) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let node = adapter.open(&format!("redis://{}", listener.local_addr().unwrap()));
    let attempts = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&attempts);
    thread::spawn(move || {
        for stream in listener.incoming() {
            counter.fetch_add(1, Ordering::Relaxed);
            drop(stream);
        }
    });
    let start = std::time::Instant::now();
    while start.elapsed() < Duration::from_millis(350) {
        let requests = (0..100).map(|_| grants_lock(&node));
        assert!(join_all(requests).await.into_iter().all(|granted| !granted));
        tokio::task::yield_now().await;
    }
    assert_eventually(TEST_TIMEOUT, async || attempts.load(Ordering::Relaxed) > 0).await;
    // Expect one initial attempt, plus at most one per 100 ms retry delay.
    let intervals = start.elapsed().as_millis() / 100;
    let attempts = attempts.load(Ordering::Relaxed) as u128;
    assert!(
        (1..=intervals + 1).contains(&attempts),
        "{attempts} attempts in {intervals} retry intervals"
    );
}

/// Kills a suspended server while a request is in flight, and asserts that the request fails
/// immediately.
async fn assert_crash_fails_request(node: &dyn LockNode, mut server: Server) {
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
