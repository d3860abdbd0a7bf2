//! Verifies pub/sub release notifications with `fred`, against real and simulated Redis servers.
//!
//! A subscriber flag is an expiring key that tells a releasing client that someone is subscribed.

use std::time::Duration;

use futures::{StreamExt, future::join_all};
use redlock_core::{FailureKind, Vote};
use redlock_testkit::NodeExt;
use redlocks::fred::FredNode;
use redlocks_tests::{
    adapter::TEST_TIMEOUT,
    server::{Proxy, Server},
};
use tokio::runtime::Handle;

use super::{fake_pubsub, node, open};
use crate::support::{
    HOUR, assert_eventually, grants_lock,
    notifications::{Notifications, next, subscribe},
    poll_and_drop, resource, subscribe_with_retries, token, ttl,
};

/// Acquires and releases a lock, and asserts that a notification arrives.
async fn assert_release_notifies(node: &FredNode, name: &str, notifications: &mut Notifications) {
    let name = resource(name);
    let mine = token("mine");
    assert_eq!(
        node.acquire(&name, &mine, ttl(HOUR)).await.unwrap(),
        Vote::granted()
    );
    let reply = node.release_and_notify(&name, &mine).await.unwrap();
    assert_eq!(reply, Vote::granted());
    assert_eq!(next(notifications).await.unwrap().next, None);
}

/// Returns a RESP2 node and a RESP3 node whose ACL only allows subscribing to resources that start
/// with `allowed` or `also`.
fn restricted_nodes(server: &Server) -> [FredNode; 2] {
    let user = [
        "ACL",
        "SETUSER",
        "u",
        "on",
        ">secret",
        "~*",
        "+@all",
        "resetchannels",
    ];
    let channels = ["&redlocks:released:{allowed*", "&redlocks:released:{also*"];
    server.cmd::<()>(&[&user[..], &channels].concat()).unwrap();
    ["resp2", "resp3"].map(|version| {
        let url = format!(
            "redis://u:secret@127.0.0.1:{}?protocol={version}",
            server.port()
        );
        open(&url)
    })
}

#[tokio::test]
async fn rejected_subscription_does_not_affect_others() {
    let server = Server::start().unwrap();
    for node in restricted_nodes(&server) {
        let mut notifications = subscribe(&node, "allowed").await.unwrap();
        for _ in 0..20 {
            let error = subscribe(&node, "forbidden").await.err().unwrap();
            assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
            assert!(error.to_string().contains("NOPERM"), "{error}");
            let other_subscription = subscribe(&node, "also").await.unwrap();
            assert_release_notifies(&node, "allowed", &mut notifications).await;
            drop(other_subscription);
        }
        // One connection for commands, and one for notifications.
        assert_eq!(server.connections().unwrap().len(), 2);
        drop((node, notifications));
        assert_eventually(TEST_TIMEOUT, || async {
            server.connections().unwrap().is_empty()
        })
        .await;
    }
}

#[tokio::test]
async fn subscriber_and_publisher_need_only_their_own_acl_permissions() {
    let server = Server::start().unwrap();
    let user = [
        "ACL",
        "SETUSER",
        "subscriber",
        "on",
        ">secret",
        "resetchannels",
        "&redlocks:*",
    ];
    server
        .cmd::<()>(&[&user[..], &["+subscribe", "+unsubscribe", "+ping"]].concat())
        .unwrap();
    let user = [
        "ACL",
        "SETUSER",
        "publisher",
        "on",
        ">secret",
        "allkeys",
        "allchannels",
        "+@all",
    ];
    // The subscriber isn't allowed to set its flag. Denying `EXISTS` stops the publisher from
    // checking for the flag, so it publishes regardless.
    let denied = ["-subscribe", "-unsubscribe", "-ping", "-exists"];
    server.cmd::<()>(&[&user[..], &denied].concat()).unwrap();
    let [subscriber, publisher] = ["subscriber", "publisher"].map(|name| {
        open(&format!(
            "redis://{name}:secret@127.0.0.1:{}",
            server.port()
        ))
    });
    let mut notifications = subscribe(&subscriber, "r").await.unwrap();
    assert_release_notifies(&publisher, "r", &mut notifications).await;
    drop((
        notifications,
        subscribe(&subscriber, "other").await.unwrap(),
    ));
    // The error must name `SUBSCRIBE`, even though other commands are denied too.
    let error = subscribe(&publisher, "r").await.err().unwrap();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    assert!(error.to_string().contains("'subscribe'"), "{error}");
}

#[tokio::test]
async fn concurrent_subscriptions_fail_only_where_acl_denies_them() {
    let server = Server::start().unwrap();
    for node in restricted_nodes(&server) {
        let names: Vec<_> = (0..60)
            .map(|number| match number % 3 {
                0 => format!("forbidden {number}"),
                _ => format!("allowed {number}"),
            })
            .collect();
        let results = join_all(names.iter().map(|name| subscribe(&node, name))).await;
        let mut received = 0;
        for (name, notifications) in names.iter().zip(results) {
            match notifications {
                Ok(mut notifications) => {
                    assert!(name.starts_with("allowed"), "{name}");
                    node.notify(&resource(name)).await.unwrap();
                    assert_eq!(next(&mut notifications).await.unwrap().next, None);
                    received += 1;
                }
                Err(error) => assert!(name.starts_with("forbidden"), "{name}: {error}"),
            }
        }
        assert_eq!(received, 40);
    }
}

#[tokio::test]
async fn concurrent_subscriptions_are_batched_on_one_connection() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let names: Vec<_> = (0..100).map(|number| number.to_string()).collect();
    let all = join_all(names.iter().map(|name| subscribe(&node, name))).await;
    assert!(all.iter().all(Result::is_ok));
    // The second connection is the command connection, which set the subscriber flags.
    assert_eq!(server.connections().unwrap().len(), 2);
    assert!(server.calls("subscribe").unwrap() < 10);
}

#[tokio::test]
async fn delayed_replies_are_matched_to_their_commands() {
    for millis in [0, 5, 40] {
        let address = fake_pubsub::start("forbidden", Duration::from_millis(millis));
        let node = open(&format!("redis://{address}"));
        let mut notifications = subscribe(&node, "allowed").await.unwrap();
        for _ in 0..3 {
            let error = subscribe(&node, "forbidden").await.err().unwrap();
            assert!(error.to_string().contains("NOPERM"), "{error}");
            let _other_subscription = subscribe(&node, "also").await.unwrap();
        }
        assert!(
            futures::poll!(notifications.next()).is_pending(),
            "the subscription should still be open"
        );
    }
}

#[tokio::test]
async fn reply_timeout_closes_pubsub_connection() {
    let address = fake_pubsub::start("forbidden", 2 * TEST_TIMEOUT);
    let node = FredNode::open(format!("redis://{address}")).unwrap();
    let mut notifications = subscribe_with_retries(&node, "allowed").await;
    let error = subscribe(&node, "forbidden").await.err().unwrap();
    assert!(
        [FailureKind::Closed, FailureKind::TimedOut].contains(&error.kind()),
        "{error}"
    );
    assert_eq!(next(&mut notifications).await, None);
    // Subscribing works again on a new connection.
    drop(subscribe_with_retries(&node, "allowed").await);
}

#[tokio::test]
async fn every_subscriber_is_notified_after_buffer_overflow() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let mut busy = subscribe(&node, "busy").await.unwrap();
    let mut quiet = subscribe(&node, "quiet").await.unwrap();
    let channels: Vec<String> = server.cmd(&["PUBSUB", "CHANNELS"]).unwrap();
    let channel = channels
        .iter()
        .find(|channel| channel.contains("busy"))
        .unwrap();
    let flood = "for i = 1, 20000 do redis.call('PUBLISH', ARGV[1], '0000000000000001 1') end";
    node.notify(&resource("quiet")).await.unwrap();
    server.cmd::<()>(&["EVAL", flood, "0", channel]).unwrap();
    assert!(next(&mut busy).await.is_some());
    assert!(next(&mut quiet).await.is_some());
}

#[tokio::test]
async fn idle_subscriptions_stay_open() {
    let server = Server::start().unwrap();
    let nodes = restricted_nodes(&server);
    let mut subscriptions = join_all(nodes.iter().map(|node| subscribe(node, "allowed"))).await;
    let before = server.calls("ping").unwrap();
    // Wait for a few of the nodes' periodic health checks.
    assert_eventually(TEST_TIMEOUT, || async {
        server.calls("ping").unwrap() > before + 3
    })
    .await;
    for (node, notifications) in nodes.iter().zip(&mut subscriptions) {
        assert_release_notifies(node, "allowed", notifications.as_mut().unwrap()).await;
    }
}

#[tokio::test]
async fn subscriptions_close_on_reconnect_to_different_server() {
    let servers = [Server::start().unwrap(), Server::start().unwrap()];
    let proxy = Proxy::start(&servers[0]).unwrap();
    let node = open(&proxy.url());
    assert!(grants_lock(&node).await);
    let mut notifications = subscribe(&node, "r").await.unwrap();
    // Reconnecting to the same server leaves subscriptions open.
    servers[0]
        .cmd::<()>(&["CLIENT", "KILL", "TYPE", "normal"])
        .unwrap();
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    assert_release_notifies(&node, "r", &mut notifications).await;

    proxy.redirect_to(&servers[1]);
    servers[0]
        .cmd::<()>(&["CLIENT", "KILL", "TYPE", "normal"])
        .unwrap();
    assert_eventually(TEST_TIMEOUT, || grants_lock(&node)).await;
    assert_eq!(next(&mut notifications).await, None);
    let mut notifications = subscribe(&node, "r").await.unwrap();
    assert_release_notifies(&node, "r", &mut notifications).await;
}

#[tokio::test]
async fn dropped_subscriptions_leak_no_tasks_or_connections() {
    let server = Server::start().unwrap();
    let tasks = || Handle::current().metrics().num_alive_tasks();
    let node = node(&server);
    // Open the command connection up front, since it outlives the subscriptions.
    node.check().await.unwrap();
    let baseline = tasks();
    for polls in [0, 1, 2, 3, 10] {
        // Cancel the subscription before, during and after connecting.
        poll_and_drop(subscribe(&node, "r"), polls).await;
        assert_eventually(TEST_TIMEOUT, || async { tasks() <= baseline }).await;
        assert_eventually(TEST_TIMEOUT, || async {
            server.connections().unwrap().len() == 1
        })
        .await;
    }
    // A subscription keeps working after its node is dropped.
    let mut notifications = subscribe(&node, "r").await.unwrap();
    drop(node);
    assert_release_notifies(&super::node(&server), "r", &mut notifications).await;
    drop(notifications);
    assert_eventually(TEST_TIMEOUT, || async { tasks() == 0 }).await;
    assert_eventually(TEST_TIMEOUT, || async {
        server.connections().unwrap().is_empty()
    })
    .await;
}
