//! Verifies listing and resetting locks on a real Redis server.

use std::collections::BTreeMap;

use futures::StreamExt;
use redlock_core::{Delivery, FailureKind, Fence, LockNode, ResourceSet};
use redlock_testkit::NodeExt;
use redlocks_tests::{
    Adapter, each_adapter,
    server::{FakeReply, FakeServer, Server},
};

use crate::support::{HOUR, exists, list_locks, node_with_acl, pttl, resource, token, ttl};

each_adapter!(only_locks_are_listed);
async fn only_locks_are_listed(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    node.acquire(&resource("lock"), &token(b"\xff\0"), ttl(HOUR))
        .await
        .unwrap();
    for args in [
        &["SET", "endless", "v"][..],
        &["SET", "redlocks:epoch", "v", "PX", "60000"],
        &["SET", "redlocks:fence:{lock}", "7", "PX", "60000"],
        &["SET", "long", &"x".repeat(1025), "PX", "60000"],
        &["SET", "empty", "", "PX", "60000"],
        &["SET", "", "unnamed", "PX", "60000"],
        &["RPUSH", "list", "v"],
        &["HSET", "hash", "f", "v"],
        &["SADD", "set", "v"],
    ] {
        server.cmd::<()>(args).unwrap();
    }
    server
        .cmd::<()>(&["EVAL", r"redis.call('SET', 'l\255', 'v', 'PX', 60000)", "0"])
        .unwrap();
    let found = list_locks(&node, "").await;
    assert_eq!(
        found,
        BTreeMap::from([("lock".to_owned(), b"\xff\0".to_vec())])
    );

    server
        .cmd::<()>(&["SET", "longest", &"x".repeat(1024), "PX", "60000"])
        .unwrap();
    let found = list_locks(&node, "longest").await;
    assert_eq!(found.len(), 1);

    for name in ["endless", "empty", "list", "hash"] {
        let error = node.reset(&resource(name)).await.unwrap_err();
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
        assert!(exists(&server, name), "{name}");
    }
    assert!(pttl(&server, "lock") > 0);
}

each_adapter!(key_without_expiry_is_rejected_and_left_intact);
async fn key_without_expiry_is_rejected_and_left_intact(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let name = resource("settings");
    let mine = token("mine");
    let data = r#"{"theme":"dark"}"#;
    server.cmd::<()>(&["SET", "settings", data]).unwrap();
    let both = ResourceSet::new([resource("other"), name.clone()]).unwrap();
    for error in [
        node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err(),
        node.acquire(&both, &mine, ttl(HOUR)).await.unwrap_err(),
        node.acquire_fenced(&name, &mine, ttl(HOUR), Fence::default())
            .await
            .unwrap_err(),
        node.inspect(&name).await.unwrap_err(),
        node.reset(&name).await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
        assert_eq!(error.delivery(), Delivery::Refused, "{error}");
        assert!(
            error.to_string().contains("a key that is not a lock"),
            "{error}"
        );
    }
    assert_eq!(server.keys().unwrap(), ["settings"]);
    assert_eq!(server.cmd::<String>(&["GET", "settings"]).unwrap(), data);
}

each_adapter!(replayed_reset_does_not_delete_next_holders_lock);
/// Replaying a reset leaves the next holder's lock intact. This matters because some client
/// libraries resend commands after reconnecting.
async fn replayed_reset_does_not_delete_next_holders_lock(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let name = resource("r");
    node.acquire(&name, &token("first"), ttl(HOUR))
        .await
        .unwrap();
    // Record every command in the slow log, which lists the newest first.
    server
        .cmd::<()>(&["CONFIG", "SET", "slowlog-log-slower-than", "0"])
        .unwrap();
    assert_eq!(node.reset(&name).await.unwrap(), Some(token("first")));
    let log: Vec<(u64, u64, u64, Vec<String>, String, String)> =
        server.cmd(&["SLOWLOG", "GET", "100"]).unwrap();
    let commands = log.iter().rev().map(|entry| &entry.3);
    let scripts: Vec<_> = commands.filter(|args| args[0] == "EVALSHA").collect();
    // The first case is a control: it proves that the replayed commands do delete the lock.
    for (holder, survives) in [("first", false), ("next", true)] {
        node.acquire(&name, &token(holder), ttl(HOUR))
            .await
            .unwrap();
        for args in &scripts {
            server
                .cmd::<()>(&args.iter().map(String::as_str).collect::<Vec<_>>())
                .unwrap();
        }
        assert_eq!(exists(&server, "r"), survives, "{holder}");
    }
}

each_adapter!(reset_works_without_acl_permission_to_publish);
async fn reset_works_without_acl_permission_to_publish(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let name = resource("r");
    let mine = token("mine");
    let mut notifications = adapter
        .node(&server)
        .subscribe_to(&name, None)
        .await
        .unwrap();
    for rules in [
        &["+@all", "allchannels", "-publish"][..],
        &["+@all", "resetchannels"],
        &["+@all", "allchannels", "-pubsub"],
    ] {
        let node = node_with_acl(adapter, &server, rules);
        node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
        assert_eq!(
            node.reset(&name).await.unwrap(),
            Some(mine.clone()),
            "{rules:?}"
        );
        assert!(!exists(&server, "r"));
        assert_eq!(node.reset(&name).await.unwrap(), None);
    }
    // Only the last user is allowed to publish.
    assert!(notifications.next().await.is_some());
}

each_adapter!(documented_acl_allows_list_and_reset);
async fn documented_acl_allows_list_and_reset(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let lock = [
        "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha", "+info",
    ];
    let operator = node_with_acl(
        adapter,
        &server,
        &[&lock[..], &["+scan", "+getrange"]].concat(),
    );
    operator
        .acquire(&resource("r"), &token("mine"), ttl(HOUR))
        .await
        .unwrap();
    assert_eq!(list_locks(&operator, "").await.len(), 1);
    assert_eq!(
        operator.reset(&resource("r")).await.unwrap(),
        Some(token("mine"))
    );

    let error = node_with_acl(adapter, &server, &lock)
        .list("", None)
        .await
        .unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
}

each_adapter!(oversized_token_is_a_permanent_error);
async fn oversized_token_is_a_permanent_error(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let long = token("x".repeat(1025));
    let vote = node.acquire(&resource("r"), &long, ttl(HOUR)).await;
    let error = vote.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
}

each_adapter!(sparse_listing_scans_a_bounded_number_of_keys_per_page);
async fn sparse_listing_scans_a_bounded_number_of_keys_per_page(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let fill = "for key = 1, 20000 do redis.call('SET', key, 'v', 'PX', 3600000) end";
    server.cmd::<()>(&["EVAL", fill, "0"]).unwrap();
    let mut pages = 1;
    let mut page = node.list("1234", None).await.unwrap();
    let mut found = page.locks.len();
    while let Some(next) = page.next {
        page = node.list("1234", Some(&next)).await.unwrap();
        found += page.locks.len();
        pages += 1;
    }
    // 1234, and 12340 to 12349.
    assert_eq!(found, 11);
    assert!((10..=25).contains(&pages), "{pages} pages");
}

each_adapter!(invalid_cursor_is_rejected);
async fn invalid_cursor_is_rejected(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let node = adapter.node(&server);
    let cursor = redlock_core::Cursor::new(*b"x 1");
    let error = node.list("", Some(&cursor)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
    assert!(
        error
            .to_string()
            .contains("does not belong to a listing of this node"),
        "{error}"
    );
}

each_adapter!(listing_fails_if_scan_never_terminates);
async fn listing_fails_if_scan_never_terminates(adapter: Adapter) {
    let server = Server::start_settled().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    let node = adapter.open(&fake.url());
    node.inspect(&resource("r")).await.unwrap();
    fake.set_reply("EVALSHA", FakeReply::ScriptResult(b"*1\r\n$1\r\n5\r\n"));
    let page = node.list("", None).await.unwrap();
    let error = node.list("", page.next.as_ref()).await.unwrap_err();
    assert!(
        error.to_string().contains("scan does not terminate"),
        "{error}"
    );
    // A scan that keeps returning new cursors must also stop, at the page limit.
    let last = redlock_core::Cursor::new(*b"7 10000000 0 ");
    let error = node.list("", Some(&last)).await.unwrap_err();
    assert!(
        error.to_string().contains("scan does not terminate"),
        "{error}"
    );
}
