//! Listing and resetting locks. Every adapter runs these tests with its own `common` module.

use std::{collections::BTreeMap, time::Duration};

use futures::StreamExt;
use redlock_core::{Delivery, FailureKind, Fence, LockNode, ResourceSet};
use redlock_testkit::NodeExt;
use redlocks_tests::server::{Answer, FakeServer, Server};

use crate::common::{HOUR, Node, create_locks, exists, node, open, pttl, resource, token, ttl};

/// The resources and tokens of all locks with this prefix.
async fn list(node: &Node, prefix: &str) -> BTreeMap<String, Vec<u8>> {
    let (mut found, mut from) = (BTreeMap::new(), None);
    loop {
        let page = node.list(prefix, from.as_ref()).await.unwrap();
        for held in page.locks {
            assert!(
                held.remaining.unwrap() <= Duration::from_millis(HOUR),
                "{held:?}"
            );
            found.insert(held.resource.to_string(), held.token.as_bytes().to_vec());
        }
        from = page.next;
        if from.is_none() {
            return found;
        }
    }
}

/// Returns how often the server has run each command since the last call, including commands within
/// scripts.
///
/// Unlike times, these numbers do not depend on the load of the machine.
fn take_command_counts(server: &Server) -> BTreeMap<String, u64> {
    let info: String = server.cmd(&["INFO", "commandstats"]).unwrap();
    server.cmd::<()>(&["CONFIG", "RESETSTAT"]).unwrap();
    let count = |line: &str| {
        let (command, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
        Some((command.to_owned(), rest.split(',').next()?.parse().ok()?))
    };
    info.lines().filter_map(count).collect()
}

/// Whether these commands are little work, however many keys the server has.
fn is_bounded(commands: &BTreeMap<String, u64>, limit: u64) -> bool {
    !commands.contains_key("keys") && commands.values().sum::<u64>() <= limit
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn listing_thousands_of_locks_does_not_block_the_server() {
    list_without_blocking(20_000).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn listing_a_hundred_thousand_locks_does_not_block_the_server() {
    list_without_blocking(100_000).await;
}

async fn list_without_blocking(locks: usize) {
    let server = Server::start().unwrap();
    let node = node(&server);
    create_locks(&server, "job:", locks);
    create_locks(&server, "other:", 20_000);
    assert!(
        !is_bounded(&take_command_counts(&server), 1000),
        "commands in scripts must count"
    );
    server.cmd::<()>(&["KEYS", "none"]).unwrap();
    assert!(
        !is_bounded(&take_command_counts(&server), 1000),
        "`KEYS` reads all keys"
    );

    let (mut found, mut from, mut pages) = (BTreeMap::new(), None, 0);
    loop {
        let page = node.list("job:", from.as_ref()).await.unwrap();
        let commands = take_command_counts(&server);
        assert!(is_bounded(&commands, 1000), "page {pages}: {commands:?}");
        assert_eq!(commands.get("scan"), Some(&1), "page {pages}");
        pages += 1;
        assert!(
            page.locks.len() < 500,
            "{} locks in one page",
            page.locks.len()
        );
        found.extend(
            page.locks
                .into_iter()
                .map(|held| (held.resource, held.token)),
        );
        from = page.next;
        if from.is_none() {
            break;
        }
    }
    assert_eq!(found.len(), locks);
    assert_eq!(found[&resource("job:77")], token("t77"));
    assert!(
        pages >= (locks + 20_000) / 500,
        "each of the {pages} pages reads too many keys"
    );

    for (name, token) in found.iter().take(200) {
        assert_eq!(node.reset(name).await.unwrap().as_ref(), Some(token));
        let commands = take_command_counts(&server);
        assert!(
            is_bounded(&commands, 30) && !commands.contains_key("scan"),
            "{commands:?}"
        );
    }
    assert_eq!(list(&node, "job:").await.len(), locks - 200);
}

#[tokio::test]
async fn only_locks_are_listed() {
    let server = Server::start().unwrap();
    let node = node(&server);
    node.acquire(&resource("lock"), &token(b"\xff\0"), ttl(HOUR))
        .await
        .unwrap();
    for words in [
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
        server.cmd::<()>(words).unwrap();
    }
    server
        .cmd::<()>(&["EVAL", r"redis.call('SET', 'l\255', 'v', 'PX', 60000)", "0"])
        .unwrap();
    let found = list(&node, "").await;
    assert_eq!(
        found,
        BTreeMap::from([("lock".to_owned(), b"\xff\0".to_vec())])
    );

    server
        .cmd::<()>(&["SET", "longest", &"x".repeat(1024), "PX", "60000"])
        .unwrap();
    let found = list(&node, "longest").await;
    assert_eq!(found.len(), 1);

    for name in ["endless", "empty", "list", "hash"] {
        let error = node.reset(&resource(name)).await.unwrap_err();
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
        assert!(exists(&server, name), "{name}");
    }
    assert!(pttl(&server, "lock") > 0);
}

#[tokio::test]
async fn data_without_an_expiry_is_not_a_lock_and_stays() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let (name, mine) = (resource("settings"), token("mine"));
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

/// Some client libraries send a command again after they have reconnected.
#[tokio::test]
async fn a_repeated_reset_does_not_delete_the_lock_of_the_next_holder() {
    let server = Server::start().unwrap();
    let (node, name) = (node(&server), resource("r"));
    node.acquire(&name, &token("first"), ttl(HOUR))
        .await
        .unwrap();
    // The server records all commands in its log, the latest one first.
    server
        .cmd::<()>(&["CONFIG", "SET", "slowlog-log-slower-than", "0"])
        .unwrap();
    assert_eq!(node.reset(&name).await.unwrap(), Some(token("first")));
    let log: Vec<(u64, u64, u64, Vec<String>, String, String)> =
        server.cmd(&["SLOWLOG", "GET", "100"]).unwrap();
    let commands = log.iter().rev().map(|entry| &entry.3);
    let scripts: Vec<_> = commands.filter(|words| words[0] == "EVALSHA").collect();
    // The first case shows that the recorded commands are those that delete the lock.
    for (holder, stays) in [("first", false), ("next", true)] {
        node.acquire(&name, &token(holder), ttl(HOUR))
            .await
            .unwrap();
        for words in &scripts {
            server
                .cmd::<()>(&words.iter().map(String::as_str).collect::<Vec<_>>())
                .unwrap();
        }
        assert_eq!(exists(&server, "r"), stays, "{holder}");
    }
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
async fn locks_can_be_reset_without_permission_to_publish() {
    let server = Server::start().unwrap();
    let (name, mine) = (resource("r"), token("mine"));
    let mut notifications = node(&server).subscribe(&name).await.unwrap();
    for rules in [
        &["+@all", "allchannels", "-publish"][..],
        &["+@all", "resetchannels"],
        &["+@all", "allchannels", "-pubsub"],
    ] {
        let node = user(&server, rules);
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

#[tokio::test]
async fn the_documented_permissions_are_sufficient() {
    let server = Server::start().unwrap();
    let lock = [
        "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha",
    ];
    let operator = user(&server, &[&lock[..], &["+scan", "+getrange"]].concat());
    operator
        .acquire(&resource("r"), &token("mine"), ttl(HOUR))
        .await
        .unwrap();
    assert_eq!(list(&operator, "").await.len(), 1);
    assert_eq!(
        operator.reset(&resource("r")).await.unwrap(),
        Some(token("mine"))
    );

    let error = user(&server, &lock).list("", None).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
}

#[tokio::test]
async fn an_invalid_cursor_is_rejected() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let cursor = redlock_core::Cursor::new(*b"x 1");
    let error = node.list("", Some(&cursor)).await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
    assert_eq!(error.delivery(), Delivery::NotSent, "{error}");
    assert!(
        error
            .to_string()
            .contains("does not belong to a listing of this node"),
        "{error}"
    );
}

#[tokio::test]
async fn a_listing_ends_even_if_the_server_never_reports_the_end() {
    let server = Server::start().unwrap();
    let fake = FakeServer::start(&server).unwrap();
    let node = open(&fake.url());
    node.inspect(&resource("r")).await.unwrap();
    fake.answer("EVALSHA", Answer::Bytes(b"*1\r\n$1\r\n5\r\n"));
    let page = node.list("", None).await.unwrap();
    let error = node.list("", page.next.as_ref()).await.unwrap_err();
    assert!(
        error.to_string().contains("never reports the end"),
        "{error}"
    );
    // A scan that keeps returning new cursors must also stop, at the page limit.
    let last = redlock_core::Cursor::new(*b"7 10000000 0 ");
    let error = node.list("", Some(&last)).await.unwrap_err();
    assert!(
        error.to_string().contains("never reports the end"),
        "{error}"
    );
}
