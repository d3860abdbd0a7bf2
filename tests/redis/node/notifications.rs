//! Notifications of releases. Every adapter runs these tests with its own `common` module.

use std::{
    collections::HashSet,
    io::{BufRead, BufReader, Write},
    net::TcpStream,
    time::Duration,
};

use crate::common::{
    HOUR, Node, PATIENCE, RETURN, exists, load_quickly, node, open, poll_and_drop, resource,
    start_loading, subscribe_with_retries, token, ttl, until, votes,
};
use futures::{FutureExt, StreamExt, future::join_all, stream::BoxStream};
use redlock_core::{
    FailureKind, LockNode, NodeError, Notification, Operation, Request, ResourceSet, Ticket, Vote,
};
use redlock_testkit::NodeExt;
use redlocks_tests::server::Server;
use tokio::{runtime::Builder, time::timeout};

type Notifications = BoxStream<'static, Notification>;

async fn subscribe(node: &dyn LockNode, name: &str) -> Result<Notifications, NodeError> {
    node.subscribe(&resource(name)).await
}

async fn next(notifications: &mut Notifications) -> Option<Notification> {
    timeout(PATIENCE, notifications.next()).await.unwrap()
}

/// Acquires a lock and releases it, both with a ticket that depends on the name. The notification
/// names that ticket.
async fn acquire_and_release(node: &dyn LockNode, name: &str) {
    let acquire = Operation::Acquire {
        ttl: ttl(HOUR),
        fence: None,
    };
    for operation in [acquire, Operation::Release { notify: true }] {
        let request = Request::new(resource(name), token(name), operation);
        let request = Request {
            ticket: Some(ticket_of(name)),
            ..request
        };
        assert_eq!(node.call(&request).await.unwrap().vote, Vote::granted());
    }
}

fn ticket_of(name: &str) -> Ticket {
    Ticket::after(
        token(name).fingerprint().bits() >> 16,
        0,
        Duration::from_secs(60),
    )
}

/// The notification of this release.
fn notification_of(name: &str) -> Option<Notification> {
    Some(Notification {
        next: Some(ticket_of(name)),
    })
}

/// The number of connections with subscriptions.
fn subscribed_connections(server: &Server) -> usize {
    let clients: String = server.cmd(&["CLIENT", "LIST", "TYPE", "pubsub"]).unwrap();
    clients.lines().count()
}

fn user(server: &Server, rules: &[&str]) -> Node {
    server
        .cmd::<()>(
            &[
                &["ACL", "SETUSER", "u", "reset", "on", ">secret", "~*"],
                rules,
            ]
            .concat(),
        )
        .unwrap();
    open(&format!("redis://u:secret@127.0.0.1:{}", server.port()))
}

#[tokio::test]
async fn a_release_notifies_all_subscribers() {
    let server = Server::start().unwrap();
    let (holder, waiter) = (node(&server), node(&server));
    acquire_and_release(&holder, "r").await;
    let mut first = subscribe(&waiter, "r").await.unwrap();
    let mut second = subscribe(&holder, "r").await.unwrap();
    acquire_and_release(&holder, "r").await;
    assert_eq!(next(&mut first).await, notification_of("r"));
    assert_eq!(next(&mut second).await, notification_of("r"));
    holder
        .leave_queue(&resource("r").into(), ticket_of("r"))
        .await
        .unwrap();
    assert_eq!(next(&mut first).await, Some(Notification::default()));
    assert!(
        first.next().now_or_never().is_none(),
        "there is another notification"
    );
}

#[tokio::test]
async fn a_refused_release_notifies_nobody() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let mut notifications = subscribe(&node, "r").await.unwrap();
    let (name, mine, theirs) = (resource("r"), token("mine"), token("theirs"));
    let reply = node.release_and_notify(&name, &mine).await.unwrap();
    assert_eq!(reply, Vote::not_held());
    node.acquire(&name, &theirs, ttl(HOUR)).await.unwrap();
    let reply = node.release_and_notify(&name, &mine).await.unwrap();
    assert!(matches!(reply, Vote::Refused(_)), "{reply:?}");
    assert!(exists(&server, "r"));
    node.release(&name, &theirs).await.unwrap();
    server.cmd::<()>(&["LPUSH", "r", "not a lock"]).unwrap();
    let error = node.release_and_notify(&name, &mine).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    server.cmd::<()>(&["DEL", "r"]).unwrap();
    // No notification may arrive before the one for this release.
    acquire_and_release(&node, "r").await;
    assert_eq!(next(&mut notifications).await, notification_of("r"));
}

/// The user can read and publish, but not delete.
#[tokio::test]
async fn a_failed_release_sends_no_notification() {
    let server = Server::start().unwrap();
    let (holder, waiter) = (user(&server, &["+@all", "allchannels"]), node(&server));
    let names = ["a", "b"].map(resource);
    let mut notifications = Vec::new();
    for name in &names {
        notifications.push(subscribe(&waiter, name.as_str()).await.unwrap());
    }
    let (mine, set) = (token("mine"), ResourceSet::new(names.clone()).unwrap());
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
            notification_of(name),
            "there was an earlier notification"
        );
    }
}

#[tokio::test]
async fn names_with_special_characters_have_their_own_notifications() {
    let server = Server::start().unwrap();
    let node = node(&server);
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
        assert_eq!(next(notifications).await, notification_of(name), "{name:?}");
        assert!(
            notifications.next().now_or_never().is_none(),
            "{name:?} has received another notification"
        );
    }
}

#[tokio::test]
async fn subscribers_share_one_connection() {
    let server = Server::start().unwrap();
    let node = node(&server);
    assert!(votes(&node).await);
    assert_eq!(subscribed_connections(&server), 0);
    let names: Vec<_> = (0..300).map(|number| format!("r{number}")).collect();
    let subscribed = join_all(names.iter().map(|name| subscribe(&node, name))).await;
    let mut all: Vec<_> = subscribed.into_iter().map(Result::unwrap).collect();
    assert_eq!(subscribed_connections(&server), 1);
    acquire_and_release(&node, "r299").await;
    assert_eq!(next(&mut all[299]).await, notification_of("r299"));
    let last = all.pop();
    drop(all);
    let channels = || {
        server
            .cmd::<Vec<String>>(&["PUBSUB", "CHANNELS"])
            .unwrap()
            .len()
    };
    until(PATIENCE, || async { channels() == 1 }).await;
    assert_eq!(subscribed_connections(&server), 1);
    drop(last);
    until(PATIENCE, || async {
        server.connections().unwrap().len() == 1
    })
    .await;
    let mut again = subscribe(&node, "r").await.unwrap();
    acquire_and_release(&node, "r").await;
    assert_eq!(next(&mut again).await, notification_of("r"));
}

#[tokio::test]
async fn subscriptions_end_when_the_server_dies() {
    let mut server = Server::start().unwrap();
    let node = node(&server);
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
    until(RETURN, || async { subscribe(&node, "a").await.is_ok() }).await;
    let mut notifications = subscribe(&node, "a").await.unwrap();
    until(RETURN, || votes(&node)).await;
    acquire_and_release(&node, "a").await;
    assert_eq!(next(&mut notifications).await, notification_of("a"));
}

#[tokio::test]
async fn a_closed_connection_ends_only_its_subscriptions() {
    let server = Server::start().unwrap();
    let node = node(&server);
    for _ in 0..10 {
        let mut notifications = subscribe(&node, "r").await.unwrap();
        server
            .cmd::<()>(&["CLIENT", "KILL", "TYPE", "pubsub"])
            .unwrap();
        acquire_and_release(&node, "r").await;
        assert_eq!(next(&mut notifications).await, None);
    }
}

#[tokio::test]
async fn subscriptions_to_a_server_that_hangs_time_out() {
    let server = Server::start().unwrap();
    let short = Duration::from_millis(250);
    let node = node(&server).connect_timeout(short).response_timeout(short);
    let mut notifications = subscribe_with_retries(&node, "r").await;
    server.stop();
    let error = subscribe(&node, "s").await.err().unwrap();
    assert_eq!(error.kind(), FailureKind::TimedOut, "{error}");
    assert_eq!(next(&mut notifications).await, None);
    server.cont();
    drop(subscribe_with_retries(&node, "r").await);
}

#[tokio::test]
async fn locks_can_be_released_without_permission_to_publish() {
    let server = Server::start().unwrap();
    let needed = [
        "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha",
    ];
    let cases: [&[&str]; 3] = [
        &[],
        &["+publish", "resetchannels"],
        &["+publish", "resetchannels", "&other:*"],
    ];
    let listener = node(&server);
    let _notices = subscribe(&listener, "r").await.unwrap();
    for rules in cases {
        let node = user(&server, &[&needed, rules].concat());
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

#[tokio::test]
async fn the_documented_permissions_are_sufficient() {
    let server = Server::start().unwrap();
    let rules = [
        "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha", "+ping",
    ];
    let more = ["+publish", "+subscribe", "+unsubscribe", "&redlocks:*"];
    let queue = ["+exists", "+zadd", "+zrem", "+zrange", "+zcard"];
    let node = user(
        &server,
        &[&rules[..], &["resetchannels"], &more, &queue].concat(),
    );
    let mut notifications = subscribe(&node, "r").await.unwrap();
    acquire_and_release(&node, "r").await;
    assert_eq!(next(&mut notifications).await, notification_of("r"));
    drop(notifications);
    until(PATIENCE, || async { subscribed_connections(&server) == 0 }).await;
}

#[tokio::test]
async fn a_slow_subscriber_loses_notifications_and_delays_no_other() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let mut slow = subscribe(&node, "r").await.unwrap();
    let mut end = subscribe(&node, "end").await.unwrap();
    for _ in 0..1_000 {
        node.notify(&resource("r")).await.unwrap();
    }
    acquire_and_release(&node, "r").await;
    acquire_and_release(&node, "end").await;
    assert_eq!(next(&mut end).await, notification_of("end"));
    let kept: Vec<_> = std::iter::from_fn(|| slow.next().now_or_never().flatten()).collect();
    assert!(kept.len() < 100, "{} are kept", kept.len());
    assert_eq!(
        kept.last().copied(),
        notification_of("r"),
        "the newest one is kept"
    );
}

#[tokio::test]
async fn a_subscription_can_be_dropped_at_any_poll() {
    let server = Server::start().unwrap();
    let node = node(&server);
    for polls in 0..10_000 {
        let is_done = poll_and_drop(subscribe(&node, "r"), polls).await;
        if is_done {
            break;
        }
    }
    until(PATIENCE, || async { subscribed_connections(&server) == 0 }).await;
    let mut notifications = subscribe(&node, "r").await.unwrap();
    acquire_and_release(&node, "r").await;
    assert_eq!(next(&mut notifications).await, notification_of("r"));
}

#[tokio::test]
async fn a_release_notifies_also_without_memory_or_scripts() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let mut notifications = subscribe(&node, "r").await.unwrap();
    let (name, mine) = (resource("r"), token("r"));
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
async fn cannot_subscribe_for_now(node: &Node) {
    let error = subscribe(node, "r").await.err().unwrap();
    assert!(!error.kind().is_permanent(), "{error}");
}

#[tokio::test]
async fn a_busy_server_rejects_subscriptions_for_now() {
    let server = Server::start().unwrap();
    let node = node(&server);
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
    until(PATIENCE, async || is_busy()).await;
    cannot_subscribe_for_now(&node).await;
    server.cmd::<()>(&["SCRIPT", "KILL"]).unwrap();
    until(PATIENCE, async || subscribe(&node, "r").await.is_ok()).await;
}

#[tokio::test]
async fn a_server_with_too_many_clients_rejects_subscriptions_for_now() {
    let server = Server::start().unwrap();
    let node = node(&server);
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
    until(PATIENCE, async || subscribe(&node, "r").await.is_ok()).await;
}

#[tokio::test]
async fn subscribing_while_the_server_is_loading_causes_no_permanent_error() {
    let server = start_loading();
    let node = node(&server);
    // The server accepts subscriptions while it is loading, but not all commands that client
    // libraries send before them.
    if let Err(error) = subscribe(&node, "r").await {
        assert!(!error.kind().is_permanent(), "{error}");
    }
    load_quickly(&server);
    until(PATIENCE, async || subscribe(&node, "r").await.is_ok()).await;
}

#[test]
fn subscriptions_end_with_their_runtime_and_can_be_renewed_on_another() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let build = || {
        Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap()
    };
    let (first, second) = (build(), build());
    let _opened = first.block_on(subscribe(&node, "r")).unwrap();
    let mut shared = second.block_on(subscribe(&node, "r")).unwrap();
    assert_eq!(subscribed_connections(&server), 1);
    first.shutdown_timeout(PATIENCE);
    second.block_on(async {
        assert_eq!(next(&mut shared).await, None);
        until(PATIENCE, || async { subscribed_connections(&server) == 0 }).await;
        let mut renewed = subscribe(&node, "r").await.unwrap();
        acquire_and_release(&node, "r").await;
        assert_eq!(next(&mut renewed).await, notification_of("r"));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_notification_is_lost_while_others_subscribe_and_leave() {
    let server = Server::start().unwrap();
    let node = node(&server);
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
    timeout(PATIENCE, join_all(all)).await.unwrap();
    until(PATIENCE, || async { subscribed_connections(&server) == 0 }).await;
}

#[tokio::test]
async fn without_permission_to_unsubscribe_other_subscriptions_continue() {
    let server = Server::start().unwrap();
    let node = user(&server, &["+@all", "-unsubscribe", "allchannels"]);
    let mut stays = subscribe(&node, "stays").await.unwrap();
    drop(subscribe(&node, "leaves").await.unwrap());
    // Once this subscription is confirmed, the server has already rejected the `UNSUBSCRIBE`.
    let _later = subscribe(&node, "later").await.unwrap();
    acquire_and_release(&node, "stays").await;
    assert_eq!(next(&mut stays).await, notification_of("stays"));
}
