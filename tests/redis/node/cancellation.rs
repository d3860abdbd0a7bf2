//! Outages and dropped requests, for nodes with one connection. Every adapter runs these tests with
//! its own `common` module.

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
use redlock_core::{Delivery, FailureKind, KeyState, LockNode, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::server::Server;
use tokio::runtime::{Builder, Runtime};

use crate::common::{
    HOUR, PATIENCE, RETURN, death_ends_a_request, drop_requests_at_any_poll, exists, node, open,
    poll_and_drop, resource, restart_costs_no_vote, token, ttl, until, votes,
};

#[tokio::test]
async fn a_restart_between_two_requests_costs_no_vote() {
    let server = Server::start().unwrap();
    let node = node(&server);
    assert!(votes(&node).await);
    restart_costs_no_vote(&node, server).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unanswered_requests_fail_at_once_when_the_server_dies() {
    let server = Server::start().unwrap();
    let node = node(&server);
    assert!(votes(&node).await);
    server.stop();
    death_ends_a_request(&node, server).await;
}

#[tokio::test]
async fn after_a_hang_requests_are_carried_out_once_and_in_order() {
    let server = Server::start().unwrap();
    let node = node(&server).response_timeout(Duration::from_millis(100));
    until(PATIENCE, || votes(&node)).await;
    let connection = server.connections().unwrap();
    let scripts = server.calls("evalsha").unwrap();
    let (name, mine) = (resource("r"), token("t"));

    server.stop();
    let late = node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err();
    assert_eq!(late.kind(), FailureKind::TimedOut);
    assert_eq!(late.delivery(), Delivery::Unknown);
    assert!(
        late.to_string().ends_with("timed out after 100 ms"),
        "{late}"
    );
    // The release times out too, but is carried out after the acquire.
    let late = node.release(&name, &mine).await.unwrap_err();
    assert_eq!(late.kind(), FailureKind::TimedOut);
    server.cont();

    until(RETURN, || votes(&node)).await;
    assert!(
        !exists(&server, "r"),
        "the release was carried out before its acquire"
    );
    assert_eq!(server.calls("evalsha").unwrap(), scripts + 1);
    // One `SET` for each key, and one for the released lock.
    let keys: u64 = server.cmd(&["DBSIZE"]).unwrap();
    assert_eq!(
        server.calls("set").unwrap(),
        keys + 1,
        "a command was sent twice"
    );
    assert_eq!(
        server.connections().unwrap(),
        connection,
        "the node has reconnected"
    );
}

#[tokio::test]
async fn requests_can_be_dropped_at_any_poll() {
    let server = Server::start().unwrap();
    let node = node(&server);
    drop_requests_at_any_poll(&node, || ()).await;
    assert_eq!(server.connections().unwrap().len(), 1);
}

#[tokio::test]
async fn a_dropped_request_does_not_delay_others_that_connect() {
    let server = Server::start().unwrap();
    for polls in 0..5 {
        let node = node(&server);
        let (name, mine) = (resource("r"), token("mine"));
        let mut waiting = pin!(node.inspect(&name));
        assert!(futures::poll!(&mut waiting).is_pending());
        poll_and_drop(node.inspect(&name), polls).await;
        // One request was dropped, and another is not polled.
        let vote = tokio::time::timeout(PATIENCE, node.acquire(&name, &mine, ttl(HOUR)));
        assert_eq!(vote.await.unwrap().unwrap(), Vote::granted());
        node.release(&name, &mine).await.unwrap();
        assert_eq!(waiting.await.unwrap(), KeyState::Free);
    }
}

#[tokio::test]
async fn dropping_the_node_closes_the_connection_to_a_server_that_hangs() {
    let server = Server::start().unwrap();
    let node = node(&server);
    assert!(votes(&node).await);
    assert_eq!(server.connections().unwrap().len(), 1);
    server.stop();
    poll_and_drop(node.inspect(&resource("r")), 3).await;
    drop(node);
    tokio::task::yield_now().await;
    server.cont();
    until(PATIENCE, || async {
        server.connections().unwrap().is_empty()
    })
    .await;
}

#[tokio::test]
async fn connection_attempts_to_a_dead_server_are_limited() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let node = open(&format!("redis://{}", listener.local_addr().unwrap()));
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
        let asked = (0..100).map(|_| votes(&node));
        assert!(join_all(asked).await.into_iter().all(|granted| !granted));
        tokio::task::yield_now().await;
    }
    until(PATIENCE, async || attempts.load(Ordering::Relaxed) > 0).await;
    // One attempt at the start, and one after each pause of 100 ms.
    let pauses = start.elapsed().as_millis() / 100;
    let attempts = attempts.load(Ordering::Relaxed) as u128;
    assert!(
        (1..=pauses + 1).contains(&attempts),
        "{attempts} in {pauses} pauses"
    );
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

#[test]
fn a_runtime_that_ends_while_connecting_delays_no_other() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let first = runtime();
    let abandoned = node.clone();
    first.block_on(async move {
        assert!(!poll_and_drop(abandoned.inspect(&resource("r")), 1).await);
    });
    drop(first);
    assert!(runtime().block_on(votes(&node)));
}

#[test]
fn a_request_fails_while_the_runtime_that_connects_is_not_running() {
    let server = Server::start().unwrap();
    let node = node(&server).connect_timeout(Duration::from_millis(100));
    let name = resource("r");
    let idle = runtime();
    {
        let _inside = idle.enter();
        assert!(futures::FutureExt::now_or_never(node.inspect(&name)).is_none());
    }
    let error = runtime().block_on(node.inspect(&name)).unwrap_err();
    assert!(error.to_string().ends_with("is not running"), "{error}");
}
