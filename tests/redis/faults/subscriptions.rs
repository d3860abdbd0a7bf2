//! Verifies how subscriptions behave when a real Redis server crashes, hangs or is overloaded.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    time::Duration,
};

use redlock_core::{Delivery, FailureKind, Notification, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    each_adapter,
    server::Server,
};

use crate::support::{
    HOUR, RECOVERY_TIMEOUT, assert_eventually, grants_lock, load_quickly,
    notifications::{acquire_and_release, next, release_notification, subscribe},
    resource, start_loading, subscribe_with_retries, token, ttl,
};

each_adapter!(resp3 subscriptions_close_when_server_dies);
async fn subscriptions_close_when_server_dies(adapter: Adapter) {
    let mut server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let mut subscriptions = [
        subscribe(&node, "a").await.unwrap(),
        subscribe(&node, "b").await.unwrap(),
    ];
    server.kill();
    for notifications in &mut subscriptions {
        assert_eq!(next(notifications).await, None);
    }
    let error = subscribe(&node, "a").await.err().unwrap();
    assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
    server.restart().unwrap();
    assert_eventually(RECOVERY_TIMEOUT, || async {
        subscribe(&node, "a").await.is_ok()
    })
    .await;
    let mut notifications = subscribe(&node, "a").await.unwrap();
    assert_eventually(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    acquire_and_release(&node, "a").await;
    assert_eq!(next(&mut notifications).await, release_notification("a"));
}

each_adapter!(resp3 pubsub_disconnect_closes_subscriptions_without_affecting_locks);
async fn pubsub_disconnect_closes_subscriptions_without_affecting_locks(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    for _ in 0..10 {
        let mut notifications = subscribe(&node, "r").await.unwrap();
        server
            .cmd::<()>(&["CLIENT", "KILL", "TYPE", "pubsub"])
            .unwrap();
        acquire_and_release(&node, "r").await;
        assert_eq!(next(&mut notifications).await, None);
    }
}

each_adapter!(resp3 subscribing_to_unresponsive_server_times_out);
async fn subscribing_to_unresponsive_server_times_out(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let timeout = Duration::from_millis(250);
    let node = adapter
        .node(&server)
        .connect_timeout(timeout)
        .response_timeout(timeout);
    let mut notifications = subscribe_with_retries(&node, "r").await;
    server.suspend();
    let error = subscribe(&node, "s").await.err().unwrap();
    assert_eq!(error.kind(), FailureKind::TimedOut, "{error}");
    assert_eq!(next(&mut notifications).await, None);
    server.resume();
    drop(subscribe_with_retries(&node, "r").await);
}

each_adapter!(resp3 release_notifies_when_out_of_memory_or_after_script_flush);
async fn release_notifies_when_out_of_memory_or_after_script_flush(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let mut notifications = subscribe(&node, "r").await.unwrap();
    let name = resource("r");
    let mine = token("r");
    for fault in [Server::fill_memory, Server::flush_scripts] {
        node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
        fault(&server).unwrap();
        let reply = node.release_and_notify(&name, &mine).await.unwrap();
        assert_eq!(reply, Vote::granted());
        assert_eq!(
            next(&mut notifications).await,
            Some(Notification::default())
        );
        server.free_memory().unwrap();
    }
}

/// Asserts that subscribing fails with a transient error. An error is only permanent if an operator
/// has to fix it.
async fn assert_transient_subscribe_error(node: &AnyNode) {
    let error = subscribe(node, "r").await.err().unwrap();
    assert!(!error.kind().is_permanent(), "{error}");
}

each_adapter!(resp3 subscribing_to_busy_server_is_a_transient_error);
async fn subscribing_to_busy_server_is_a_transient_error(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    server
        .cmd::<()>(&["CONFIG", "SET", "lua-time-limit", "10"])
        .unwrap();
    let mut client = TcpStream::connect(("127.0.0.1", server.port())).unwrap();
    client
        .write_all(b"EVAL \"while true do end\" 0\r\n")
        .unwrap();
    let is_busy = || {
        server
            .cmd::<()>(&["PING"])
            .is_err_and(|error| error.to_string().contains("BUSY"))
    };
    assert_eventually(TEST_TIMEOUT, async || is_busy()).await;
    assert_transient_subscribe_error(&node).await;
    server.cmd::<()>(&["SCRIPT", "KILL"]).unwrap();
    assert_eventually(TEST_TIMEOUT, async || subscribe(&node, "r").await.is_ok()).await;
}

each_adapter!(resp3 subscribing_when_out_of_memory_is_a_transient_error);
/// The server accepts `SUBSCRIBE` but can't store the subscriber flag, without which a release
/// might not notify the subscriber.
async fn subscribing_when_out_of_memory_is_a_transient_error(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    server.fill_memory().unwrap();
    assert_transient_subscribe_error(&node).await;
    server.free_memory().unwrap();
    drop(subscribe(&node, "r").await.unwrap());
}

each_adapter!(resp3 subscribing_at_maxclients_is_a_transient_error);
async fn subscribing_at_maxclients_is_a_transient_error(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let mut client = BufReader::new(TcpStream::connect(("127.0.0.1", server.port())).unwrap());
    let mut limit_clients = |limit| {
        let command = format!("CONFIG SET maxclients {limit}\r\n");
        client.get_mut().write_all(command.as_bytes()).unwrap();
        let mut reply = String::new();
        client.read_line(&mut reply).unwrap();
        assert_eq!(reply, "+OK\r\n");
    };
    limit_clients(1);
    assert_transient_subscribe_error(&node).await;
    limit_clients(100);
    assert_eventually(TEST_TIMEOUT, async || subscribe(&node, "r").await.is_ok()).await;
}

each_adapter!(resp3 subscribing_to_loading_server_is_not_a_permanent_error);
async fn subscribing_to_loading_server_is_not_a_permanent_error(adapter: Adapter) {
    let server = start_loading();
    let node = adapter.node(&server);
    // A loading server accepts `SUBSCRIBE`, but rejects some of the commands that client libraries
    // send first.
    if let Err(error) = subscribe(&node, "r").await {
        assert!(!error.kind().is_permanent(), "{error}");
    }
    load_quickly(&server);
    // Redis 6.2 loads at its own pace, which can take minutes on a busy machine.
    let has_loaded = async || server.cmd::<u64>(&["DBSIZE"]).is_ok();
    assert_eventually(10 * TEST_TIMEOUT, has_loaded).await;
    assert_eventually(TEST_TIMEOUT, async || subscribe(&node, "r").await.is_ok()).await;
}

each_adapter!(resp3 subscribing_to_dead_server_is_an_error);
async fn subscribing_to_dead_server_is_an_error(adapter: Adapter) {
    let mut server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    server.kill();
    let error = subscribe(&node, "r").await.err().unwrap();
    assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
}

each_adapter!(resp3 subscriptions_close_when_server_is_unresponsive);
async fn subscriptions_close_when_server_is_unresponsive(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let timeout = Duration::from_millis(250);
    let node = adapter
        .node(&server)
        .connect_timeout(timeout)
        .response_timeout(timeout);
    let mut notifications = subscribe_with_retries(&node, "r").await;
    server.suspend();
    assert_eq!(next(&mut notifications).await, None);
    server.resume();
}
