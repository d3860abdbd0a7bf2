//! Subscriptions to a server that dies, hangs or is busy.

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
    HOUR, RECOVERY_TIMEOUT, grants_lock, load_quickly,
    notifications::{acquire_and_release, next, release_notification, subscribe},
    resource, start_loading, subscribe_with_retries, token, ttl, until,
};

each_adapter!(resp3 subscriptions_end_when_the_server_dies);
async fn subscriptions_end_when_the_server_dies(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let node = adapter.node(&server);
    let mut all = [
        subscribe(&node, "a").await.unwrap(),
        subscribe(&node, "b").await.unwrap(),
    ];
    server.kill();
    for notifications in &mut all {
        assert_eq!(next(notifications).await, None);
    }
    let error = subscribe(&node, "a").await.err().unwrap();
    assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
    server.restart().unwrap();
    until(RECOVERY_TIMEOUT, || async {
        subscribe(&node, "a").await.is_ok()
    })
    .await;
    let mut notifications = subscribe(&node, "a").await.unwrap();
    until(RECOVERY_TIMEOUT, || grants_lock(&node)).await;
    acquire_and_release(&node, "a").await;
    assert_eq!(next(&mut notifications).await, release_notification("a"));
}

each_adapter!(resp3 a_closed_connection_ends_only_its_subscriptions);
async fn a_closed_connection_ends_only_its_subscriptions(adapter: Adapter) {
    let server = Server::start().unwrap();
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

each_adapter!(resp3 subscriptions_to_a_server_that_hangs_time_out);
async fn subscriptions_to_a_server_that_hangs_time_out(adapter: Adapter) {
    let server = Server::start().unwrap();
    let short = Duration::from_millis(250);
    let node = adapter
        .node(&server)
        .connect_timeout(short)
        .response_timeout(short);
    let mut notifications = subscribe_with_retries(&node, "r").await;
    server.stop();
    let error = subscribe(&node, "s").await.err().unwrap();
    assert_eq!(error.kind(), FailureKind::TimedOut, "{error}");
    assert_eq!(next(&mut notifications).await, None);
    server.resume();
    drop(subscribe_with_retries(&node, "r").await);
}

each_adapter!(resp3 a_release_notifies_also_without_memory_or_scripts);
async fn a_release_notifies_also_without_memory_or_scripts(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let mut notifications = subscribe(&node, "r").await.unwrap();
    let name = resource("r");
    let mine = token("r");
    for trouble in [Server::fill_memory, Server::flush_scripts] {
        node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
        trouble(&server).unwrap();
        let reply = node.release_and_notify(&name, &mine).await.unwrap();
        assert_eq!(reply, Vote::granted());
        assert_eq!(
            next(&mut notifications).await,
            Some(Notification::default())
        );
        server.free_memory().unwrap();
    }
}

/// Only errors that an operator must correct are permanent.
async fn cannot_subscribe_for_now(node: &AnyNode) {
    let error = subscribe(node, "r").await.err().unwrap();
    assert!(!error.kind().is_permanent(), "{error}");
}

each_adapter!(resp3 a_busy_server_rejects_subscriptions_for_now);
async fn a_busy_server_rejects_subscriptions_for_now(adapter: Adapter) {
    let server = Server::start().unwrap();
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
    until(TEST_TIMEOUT, async || is_busy()).await;
    cannot_subscribe_for_now(&node).await;
    server.cmd::<()>(&["SCRIPT", "KILL"]).unwrap();
    until(TEST_TIMEOUT, async || subscribe(&node, "r").await.is_ok()).await;
}

each_adapter!(resp3 a_server_with_too_many_clients_rejects_subscriptions_for_now);
async fn a_server_with_too_many_clients_rejects_subscriptions_for_now(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let mut client = BufReader::new(TcpStream::connect(("127.0.0.1", server.port())).unwrap());
    let mut limit_clients = |limit| {
        let command = format!("CONFIG SET maxclients {limit}\r\n");
        client.get_mut().write_all(command.as_bytes()).unwrap();
        let mut answer = String::new();
        client.read_line(&mut answer).unwrap();
        assert_eq!(answer, "+OK\r\n");
    };
    limit_clients(1);
    cannot_subscribe_for_now(&node).await;
    limit_clients(100);
    until(TEST_TIMEOUT, async || subscribe(&node, "r").await.is_ok()).await;
}

each_adapter!(resp3 subscribing_while_the_server_is_loading_causes_no_permanent_error);
async fn subscribing_while_the_server_is_loading_causes_no_permanent_error(adapter: Adapter) {
    let server = start_loading();
    let node = adapter.node(&server);
    // The server accepts subscriptions while it is loading, but not all commands that client
    // libraries send before them.
    if let Err(error) = subscribe(&node, "r").await {
        assert!(!error.kind().is_permanent(), "{error}");
    }
    load_quickly(&server);
    until(TEST_TIMEOUT, async || subscribe(&node, "r").await.is_ok()).await;
}

each_adapter!(resp3 subscribing_to_a_stopped_server_is_an_error);
async fn subscribing_to_a_stopped_server_is_an_error(adapter: Adapter) {
    let mut server = Server::start().unwrap();
    let node = adapter.node(&server);
    server.kill();
    let error = subscribe(&node, "r").await.err().unwrap();
    assert_eq!(error.kind(), FailureKind::Unreachable, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
}

each_adapter!(resp3 subscriptions_end_when_the_server_hangs);
async fn subscriptions_end_when_the_server_hangs(adapter: Adapter) {
    let server = Server::start().unwrap();
    let short = Duration::from_millis(250);
    let node = adapter
        .node(&server)
        .connect_timeout(short)
        .response_timeout(short);
    let mut notifications = subscribe_with_retries(&node, "r").await;
    server.stop();
    assert_eq!(next(&mut notifications).await, None);
    server.resume();
}
