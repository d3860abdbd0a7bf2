//! Verifies pub/sub release notifications against a real Redis server.
//!
//! A subscriber flag is an expiring key that tells a releasing client that someone is subscribed.

use std::{collections::HashSet, time::Duration};

use futures::{FutureExt, StreamExt, future::join_all};
use redlock_core::{FailureKind, ResourceSet, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::{
    Adapter,
    adapter::TEST_TIMEOUT,
    each_adapter,
    server::{Options, Server},
};
use tokio::{runtime::Builder, time::timeout};

use crate::support::{
    HOUR, assert_eventually, exists, grants_lock, node_with_acl,
    notifications::{
        acquire_and_release, next, release_notification, subscribe, subscribed_connections,
    },
    poll_and_drop, resource, token, ttl,
};

each_adapter!(resp3 failed_release_sends_no_notification);
/// A failed release notifies no one, whether the key has the wrong type or the user isn't allowed
/// to delete it.
async fn failed_release_sends_no_notification(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let holder = node_with_acl(adapter, &server, &["+@all", "allchannels"]);
    let waiter = adapter.node(&server);
    let names = ["a", "b"].map(resource);
    let mut notifications = Vec::new();
    for name in &names {
        notifications.push(subscribe(&waiter, name.as_str()).await.unwrap());
    }
    let mine = token("mine");
    server.cmd::<()>(&["LPUSH", "a", "not a lock"]).unwrap();
    let reply = waiter.release_and_notify(&names[0], &mine).await;
    assert_eq!(reply.unwrap_err().kind(), FailureKind::Misconfigured);
    server.cmd::<()>(&["DEL", "a"]).unwrap();

    let set = ResourceSet::new(names.clone()).unwrap();
    assert_eq!(
        holder.acquire(&set, &mine, ttl(HOUR)).await.unwrap(),
        Vote::granted()
    );
    for user in server
        .cmd::<Vec<String>>(&["ACL", "USERS"])
        .unwrap()
        .iter()
        .filter(|user| *user != "default")
    {
        server.cmd::<()>(&["ACL", "SETUSER", user, "-del"]).unwrap();
    }
    let reply = holder.release_and_notify(&set, &mine).await;
    assert_eq!(reply.unwrap_err().kind(), FailureKind::Misconfigured);
    let reply = holder.release_and_notify(&names[0], &mine).await;
    assert_eq!(reply.unwrap_err().kind(), FailureKind::Misconfigured);
    for (notifications, name) in notifications.iter_mut().zip(["a", "b"]) {
        assert!(exists(&server, name));
        // Any notification from the failed releases would arrive ahead of this one.
        server.cmd::<()>(&["DEL", name]).unwrap();
        acquire_and_release(&waiter, name).await;
        assert_eq!(
            next(notifications).await,
            release_notification(name),
            "a failed release sent a notification"
        );
    }
}

each_adapter!(resp3 names_with_special_characters_get_separate_notifications);
async fn names_with_special_characters_get_separate_notifications(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let names = [
        "r", "*", "?", "[r]", "{r}", "{r}s", "r}s{", "}", "{}", "{", "\\*", "r\r\n", "ä", ":{r}",
    ];
    let subscribed = names.map(|name| subscribe(&node, name));
    let mut subscribers: Vec<_> = join_all(subscribed)
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect();
    for name in names {
        acquire_and_release(&node, name).await;
    }
    for (notifications, name) in subscribers.iter_mut().zip(names) {
        assert_eq!(
            next(notifications).await,
            release_notification(name),
            "{name:?}"
        );
        assert!(
            notifications.next().now_or_never().is_none(),
            "{name:?} received an extra notification"
        );
    }
}

each_adapter!(resp3 subscribers_share_one_connection);
async fn subscribers_share_one_connection(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    assert!(grants_lock(&node).await);
    assert_eq!(subscribed_connections(&server), 0);
    let names: Vec<_> = (0..300).map(|number| format!("r{number}")).collect();
    let subscribed = join_all(names.iter().map(|name| subscribe(&node, name))).await;
    let mut subscribers: Vec<_> = subscribed.into_iter().map(Result::unwrap).collect();
    assert_eq!(subscribed_connections(&server), 1);
    acquire_and_release(&node, "r299").await;
    assert_eq!(
        next(&mut subscribers[299]).await,
        release_notification("r299")
    );
    let last = subscribers.pop();
    drop(subscribers);
    let channels = || {
        server
            .cmd::<Vec<String>>(&["PUBSUB", "CHANNELS"])
            .unwrap()
            .len()
    };
    assert_eventually(TEST_TIMEOUT, || async { channels() == 1 }).await;
    assert_eq!(subscribed_connections(&server), 1);
    drop(last);
    assert_eventually(TEST_TIMEOUT, || async {
        server.connections().unwrap().len() == 1
    })
    .await;
    let mut resubscribed = subscribe(&node, "r").await.unwrap();
    acquire_and_release(&node, "r").await;
    assert_eq!(next(&mut resubscribed).await, release_notification("r"));
}

each_adapter!(resp3 release_works_without_acl_permission_to_publish);
async fn release_works_without_acl_permission_to_publish(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let needed = [
        "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha", "+info",
    ];
    let cases: [&[&str]; 3] = [
        &[],
        &["+publish", "resetchannels"],
        &["+publish", "resetchannels", "&other:*"],
    ];
    let listener = adapter.node(&server);
    let _notifications = subscribe(&listener, "r").await.unwrap();
    for rules in cases {
        let node = node_with_acl(adapter, &server, &[&needed, rules].concat());
        acquire_and_release(&node, "r").await;
        assert!(!exists(&server, "r"), "{rules:?}");
        let error = subscribe(&node, "r").await.err().unwrap();
        assert_eq!(
            error.kind(),
            FailureKind::Misconfigured,
            "{rules:?}: {error}"
        );
    }
}

each_adapter!(resp3 documented_acl_allows_notifications);
async fn documented_acl_allows_notifications(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let rules = [
        "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha", "+info", "+ping",
    ];
    let pubsub = ["+publish", "+subscribe", "+unsubscribe", "&redlocks:*"];
    let queue = ["+exists", "+zadd", "+zrem", "+zrange", "+zcard"];
    let node = node_with_acl(
        adapter,
        &server,
        &[&rules[..], &["resetchannels"], &pubsub, &queue].concat(),
    );
    let mut notifications = subscribe(&node, "r").await.unwrap();
    acquire_and_release(&node, "r").await;
    assert_eq!(next(&mut notifications).await, release_notification("r"));
    drop(notifications);
    assert_eventually(TEST_TIMEOUT, || async {
        subscribed_connections(&server) == 0
    })
    .await;
}

each_adapter!(resp3 slow_subscriber_drops_old_notifications_without_blocking_others);
async fn slow_subscriber_drops_old_notifications_without_blocking_others(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let mut slow = subscribe(&node, "r").await.unwrap();
    let mut end = subscribe(&node, "end").await.unwrap();
    for _ in 0..1_000 {
        node.notify(&resource("r")).await.unwrap();
    }
    acquire_and_release(&node, "r").await;
    acquire_and_release(&node, "end").await;
    assert_eq!(next(&mut end).await, release_notification("end"));
    let buffered: Vec<_> = std::iter::from_fn(|| slow.next().now_or_never().flatten()).collect();
    assert!(
        buffered.len() < 100,
        "buffered {} notifications",
        buffered.len()
    );
    assert_eq!(
        buffered.last().copied(),
        release_notification("r"),
        "the newest notification should be kept"
    );
}

each_adapter!(resp3 subscribe_is_cancel_safe_at_every_poll);
async fn subscribe_is_cancel_safe_at_every_poll(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    for polls in 0..10_000 {
        let is_done = poll_and_drop(subscribe(&node, "r"), polls).await;
        if is_done {
            break;
        }
    }
    assert_eventually(TEST_TIMEOUT, || async {
        subscribed_connections(&server) == 0
    })
    .await;
    let mut notifications = subscribe(&node, "r").await.unwrap();
    acquire_and_release(&node, "r").await;
    assert_eq!(next(&mut notifications).await, release_notification("r"));
}

each_adapter!(sync resp3 resubscribing_works_after_owning_runtime_shuts_down);
fn resubscribing_works_after_owning_runtime_shuts_down(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let build = || {
        Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap()
    };
    let first = build();
    let second = build();
    let _opened = first.block_on(subscribe(&node, "r")).unwrap();
    let mut shared = second.block_on(subscribe(&node, "r")).unwrap();
    assert_eq!(subscribed_connections(&server), 1);
    first.shutdown_timeout(TEST_TIMEOUT);
    second.block_on(async {
        assert_eq!(next(&mut shared).await, None);
        assert_eventually(TEST_TIMEOUT, || async {
            subscribed_connections(&server) == 0
        })
        .await;
        let mut resubscribed = subscribe(&node, "r").await.unwrap();
        acquire_and_release(&node, "r").await;
        assert_eq!(next(&mut resubscribed).await, release_notification("r"));
    });
}

each_adapter!(resp3 no_notification_is_lost_under_subscriber_churn, flavor = "multi_thread", worker_threads = 2);
async fn no_notification_is_lost_under_subscriber_churn(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let names: HashSet<_> = (0..4).map(|number| format!("r{number}")).collect();
    let subscriber = |name: String| {
        let node = &node;
        async move {
            for round in 0..50_u64 {
                let mut notifications = subscribe(node, &name).await.unwrap();
                node.notify(&resource(&name)).await.unwrap();
                assert!(next(&mut notifications).await.is_some(), "{name} {round}");
                if round % 7 == 0 {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
        }
    };
    let subscribers = names
        .iter()
        .flat_map(|name| (0..4).map(|_| subscriber(name.clone())));
    timeout(TEST_TIMEOUT, join_all(subscribers)).await.unwrap();
    assert_eventually(TEST_TIMEOUT, || async {
        subscribed_connections(&server) == 0
    })
    .await;
}

each_adapter!(resp3 acl_denying_unsubscribe_does_not_affect_other_subscriptions);
async fn acl_denying_unsubscribe_does_not_affect_other_subscriptions(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = node_with_acl(adapter, &server, &["+@all", "-unsubscribe", "allchannels"]);
    let mut remaining = subscribe(&node, "stays").await.unwrap();
    drop(subscribe(&node, "leaves").await.unwrap());
    // Once this subscription is confirmed, the server has already rejected the `UNSUBSCRIBE`.
    let _later = subscribe(&node, "later").await.unwrap();
    acquire_and_release(&node, "stays").await;
    assert_eq!(next(&mut remaining).await, release_notification("stays"));
}

each_adapter!(resp3 notifications_are_received_over_a_unix_socket);
async fn notifications_are_received_over_a_unix_socket(adapter: Adapter) {
    let server = Options::new().unix_socket().start().unwrap();
    let path = server.unix_socket().unwrap();
    let node = adapter.open(&format!("unix://{}", path.display()));
    let mut notifications = node.subscribe_to(&resource("r"), None).await.unwrap();
    node.notify(&resource("r")).await.unwrap();
    assert!(
        timeout(TEST_TIMEOUT, notifications.next())
            .await
            .unwrap()
            .is_some()
    );
}

each_adapter!(
    #[ignore = "slow"]
    subscription_renews_its_flag_and_closes_if_renewal_fails
);
async fn subscription_renews_its_flag_and_closes_if_renewal_fails(adapter: Adapter) {
    const FLAG: &str = "redlocks:queue:{r}#redlocks:watched";
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let stream = node.subscribe_to(&resource("r"), None).await.unwrap();
    assert!(server.cmd::<bool>(&["DEL", FLAG]).unwrap());
    // The flag must be renewed even though nothing polls the stream.
    assert_eventually(TEST_TIMEOUT, async || {
        (1..=10_000).contains(&server.cmd::<i64>(&["PTTL", FLAG]).unwrap())
    })
    .await;
    server.fill_memory().unwrap();
    assert_eq!(timeout(TEST_TIMEOUT, stream.count()).await.unwrap(), 0);
}

each_adapter!(
    #[ignore = "slow"]
    subscriber_flag_expires_after_drop
);
async fn subscriber_flag_expires_after_drop(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let keys = || server.cmd::<u64>(&["DBSIZE"]).unwrap();
    let stream = node.subscribe_to(&resource("r"), None).await.unwrap();
    assert_eq!(keys(), 1);
    drop(stream);
    assert_eventually(TEST_TIMEOUT, async || keys() == 0).await;
}
