//! Notifications of releases.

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
    HOUR, exists, grants_lock,
    notifications::{
        acquire_and_release, next, release_notification, subscribe, subscribed_connections,
    },
    poll_and_drop, resource, token, ttl, until, user,
};

each_adapter!(resp3 a_failed_release_sends_no_notification);
/// First the key has another type. Then the user can read and publish, but not delete.
async fn a_failed_release_sends_no_notification(adapter: Adapter) {
    let server = Server::start().unwrap();
    let holder = user(adapter, &server, &["+@all", "allchannels"]);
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
        // If a failed release had sent a notification, it would arrive before that of this release.
        server.cmd::<()>(&["DEL", name]).unwrap();
        acquire_and_release(&waiter, name).await;
        assert_eq!(
            next(notifications).await,
            release_notification(name),
            "there was an earlier notification"
        );
    }
}

each_adapter!(resp3 names_with_special_characters_have_their_own_notifications);
async fn names_with_special_characters_have_their_own_notifications(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let names = [
        "r", "*", "?", "[r]", "{r}", "{r}s", "r}s{", "}", "{}", "{", "\\*", "r\r\n", "ä", ":{r}",
    ];
    let subscribed = names.map(|name| subscribe(&node, name));
    let mut all: Vec<_> = join_all(subscribed)
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect();
    for name in names {
        acquire_and_release(&node, name).await;
    }
    for (notifications, name) in all.iter_mut().zip(names) {
        assert_eq!(
            next(notifications).await,
            release_notification(name),
            "{name:?}"
        );
        assert!(
            notifications.next().now_or_never().is_none(),
            "{name:?} has received another notification"
        );
    }
}

each_adapter!(resp3 subscribers_share_one_connection);
async fn subscribers_share_one_connection(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    assert!(grants_lock(&node).await);
    assert_eq!(subscribed_connections(&server), 0);
    let names: Vec<_> = (0..300).map(|number| format!("r{number}")).collect();
    let subscribed = join_all(names.iter().map(|name| subscribe(&node, name))).await;
    let mut all: Vec<_> = subscribed.into_iter().map(Result::unwrap).collect();
    assert_eq!(subscribed_connections(&server), 1);
    acquire_and_release(&node, "r299").await;
    assert_eq!(next(&mut all[299]).await, release_notification("r299"));
    let last = all.pop();
    drop(all);
    let channels = || {
        server
            .cmd::<Vec<String>>(&["PUBSUB", "CHANNELS"])
            .unwrap()
            .len()
    };
    until(TEST_TIMEOUT, || async { channels() == 1 }).await;
    assert_eq!(subscribed_connections(&server), 1);
    drop(last);
    until(TEST_TIMEOUT, || async {
        server.connections().unwrap().len() == 1
    })
    .await;
    let mut again = subscribe(&node, "r").await.unwrap();
    acquire_and_release(&node, "r").await;
    assert_eq!(next(&mut again).await, release_notification("r"));
}

each_adapter!(resp3 locks_can_be_released_without_permission_to_publish);
async fn locks_can_be_released_without_permission_to_publish(adapter: Adapter) {
    let server = Server::start().unwrap();
    let needed = [
        "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha",
    ];
    let cases: [&[&str]; 3] = [
        &[],
        &["+publish", "resetchannels"],
        &["+publish", "resetchannels", "&other:*"],
    ];
    let listener = adapter.node(&server);
    let _notices = subscribe(&listener, "r").await.unwrap();
    for rules in cases {
        let node = user(adapter, &server, &[&needed, rules].concat());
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

each_adapter!(resp3 the_documented_permissions_are_sufficient);
async fn the_documented_permissions_are_sufficient(adapter: Adapter) {
    let server = Server::start().unwrap();
    let rules = [
        "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha", "+ping",
    ];
    let more = ["+publish", "+subscribe", "+unsubscribe", "&redlocks:*"];
    let queue = ["+exists", "+zadd", "+zrem", "+zrange", "+zcard"];
    let node = user(
        adapter,
        &server,
        &[&rules[..], &["resetchannels"], &more, &queue].concat(),
    );
    let mut notifications = subscribe(&node, "r").await.unwrap();
    acquire_and_release(&node, "r").await;
    assert_eq!(next(&mut notifications).await, release_notification("r"));
    drop(notifications);
    until(TEST_TIMEOUT, || async {
        subscribed_connections(&server) == 0
    })
    .await;
}

each_adapter!(resp3 a_slow_subscriber_loses_notifications_and_delays_no_other);
async fn a_slow_subscriber_loses_notifications_and_delays_no_other(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let mut slow = subscribe(&node, "r").await.unwrap();
    let mut end = subscribe(&node, "end").await.unwrap();
    for _ in 0..1_000 {
        node.notify(&resource("r")).await.unwrap();
    }
    acquire_and_release(&node, "r").await;
    acquire_and_release(&node, "end").await;
    assert_eq!(next(&mut end).await, release_notification("end"));
    let kept: Vec<_> = std::iter::from_fn(|| slow.next().now_or_never().flatten()).collect();
    assert!(kept.len() < 100, "{} are kept", kept.len());
    assert_eq!(
        kept.last().copied(),
        release_notification("r"),
        "the newest one is kept"
    );
}

each_adapter!(resp3 a_subscription_can_be_dropped_at_any_poll);
async fn a_subscription_can_be_dropped_at_any_poll(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    for polls in 0..10_000 {
        let is_done = poll_and_drop(subscribe(&node, "r"), polls).await;
        if is_done {
            break;
        }
    }
    until(TEST_TIMEOUT, || async {
        subscribed_connections(&server) == 0
    })
    .await;
    let mut notifications = subscribe(&node, "r").await.unwrap();
    acquire_and_release(&node, "r").await;
    assert_eq!(next(&mut notifications).await, release_notification("r"));
}

each_adapter!(sync resp3 subscriptions_end_with_their_runtime_and_can_be_renewed_on_another);
fn subscriptions_end_with_their_runtime_and_can_be_renewed_on_another(adapter: Adapter) {
    let server = Server::start().unwrap();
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
        until(TEST_TIMEOUT, || async {
            subscribed_connections(&server) == 0
        })
        .await;
        let mut renewed = subscribe(&node, "r").await.unwrap();
        acquire_and_release(&node, "r").await;
        assert_eq!(next(&mut renewed).await, release_notification("r"));
    });
}

each_adapter!(resp3 no_notification_is_lost_while_others_subscribe_and_leave, flavor = "multi_thread", worker_threads = 2);
async fn no_notification_is_lost_while_others_subscribe_and_leave(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let names: HashSet<_> = (0..4).map(|number| format!("r{number}")).collect();
    let one = |name: String| {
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
    let all = names
        .iter()
        .flat_map(|name| (0..4).map(|_| one(name.clone())));
    timeout(TEST_TIMEOUT, join_all(all)).await.unwrap();
    until(TEST_TIMEOUT, || async {
        subscribed_connections(&server) == 0
    })
    .await;
}

each_adapter!(resp3 without_permission_to_unsubscribe_other_subscriptions_continue);
async fn without_permission_to_unsubscribe_other_subscriptions_continue(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = user(adapter, &server, &["+@all", "-unsubscribe", "allchannels"]);
    let mut stays = subscribe(&node, "stays").await.unwrap();
    drop(subscribe(&node, "leaves").await.unwrap());
    // Once this subscription is confirmed, the server has already rejected the `UNSUBSCRIBE`.
    let _later = subscribe(&node, "later").await.unwrap();
    acquire_and_release(&node, "stays").await;
    assert_eq!(next(&mut stays).await, release_notification("stays"));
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
    a_subscriber_renews_its_flag_and_ends_if_it_cannot
);
async fn a_subscriber_renews_its_flag_and_ends_if_it_cannot(adapter: Adapter) {
    const FLAG: &str = "redlocks:queue:{r}#redlocks:watched";
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let stream = node.subscribe_to(&resource("r"), None).await.unwrap();
    assert!(server.cmd::<bool>(&["DEL", FLAG]).unwrap());
    // Meanwhile, the stream is not polled.
    until(TEST_TIMEOUT, async || {
        (1..=10_000).contains(&server.cmd::<i64>(&["PTTL", FLAG]).unwrap())
    })
    .await;
    server.fill_memory().unwrap();
    assert_eq!(timeout(TEST_TIMEOUT, stream.count()).await.unwrap(), 0);
}

each_adapter!(
    #[ignore = "slow"]
    the_flag_of_a_dropped_subscription_expires
);
async fn the_flag_of_a_dropped_subscription_expires(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    let keys = || server.cmd::<u64>(&["DBSIZE"]).unwrap();
    let stream = node.subscribe_to(&resource("r"), None).await.unwrap();
    assert_eq!(keys(), 1);
    drop(stream);
    until(TEST_TIMEOUT, async || keys() == 0).await;
}
