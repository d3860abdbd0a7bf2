//! Verifies against a real Redis server that the ACLs in `docs/redis.md` let an application
//! use its own locks but not touch anyone else's.

use redlock_core::{FailureKind, LockNode, Redlock, RestartPolicy};
use redlock_testkit::NodeExt;
use redlocks_tests::{Adapter, adapter::TEST_TIMEOUT, each_adapter, server::Server};

use crate::{
    connections::kind::{Kind, Timeouts},
    support::{HOUR, assert_eventually, resource, token, ttl},
};

/// Runs the documented `ACL SETUSER` commands for `user` and returns a URL with its credentials.
fn documented_user(server: &Server, user: &str) -> String {
    let page = include_str!("../../../docs/redis.md");
    let commands: Vec<_> = page
        .lines()
        .filter(|line| line.starts_with(&format!("ACL SETUSER {user} ")))
        .collect();
    assert!(!commands.is_empty(), "user {user} is not documented");
    for command in commands {
        server
            .cmd::<()>(&command.split(' ').collect::<Vec<_>>())
            .unwrap();
    }
    format!("redis://{user}:secret@127.0.0.1:{}", server.port())
}

fn redlock(node: impl LockNode, prefix: &str) -> Redlock {
    let redlock = Redlock::builder()
        .node(node)
        .node_timeout(TEST_TIMEOUT)
        .ttl(10 * TEST_TIMEOUT);
    redlock.key_prefix(prefix).build().unwrap()
}

each_adapter!(documented_acl_users_can_use_their_locks);
async fn documented_acl_users_can_use_their_locks(adapter: Adapter) {
    assert_documented_users_can_lock(async |url| adapter.open(url)).await;
}

#[tokio::test]
async fn documented_acl_users_can_lock_on_borrowed_connection() {
    assert_documented_users_can_lock(async |url| {
        let node = Kind::ConnectionManager.open(url, Timeouts::Long, RestartPolicy::default());
        node.await.unwrap()
    })
    .await;
}

async fn assert_documented_users_can_lock<N: LockNode>(open: impl AsyncFn(&str) -> N) {
    for (user, prefix) in [("locks", "any:"), ("app", "app:"), ("tagged", "{app}:")] {
        // Braces affect how fencing counters and channels are named.
        for name in ["r", "{shop}:r", "r}"] {
            use_locks(&open, user, prefix, name).await;
        }
    }
}

async fn use_locks<N: LockNode>(
    open: impl AsyncFn(&str) -> N,
    user: &str,
    prefix: &str,
    name: &str,
) {
    let server = Server::start().unwrap();
    let url = documented_user(&server, user);
    let clients = [
        redlock(open(&url).await, prefix),
        redlock(open(&url).await, prefix),
    ];
    clients[0].check().await.unwrap();
    let holder = clients[0].lock(name).fenced().await.unwrap();
    let other = clients[1].lock(name).timeout(TEST_TIMEOUT);
    let waiting = tokio::spawn(async move { other.await.map(drop) });
    assert_eventually(TEST_TIMEOUT, async || {
        let channels: Vec<String> = server.cmd(&["PUBSUB", "CHANNELS", "*"]).unwrap();
        !channels.is_empty()
    })
    .await;
    holder.release().await;
    waiting.await.unwrap().unwrap();
    clients[0]
        .lock_all(["a", "b"])
        .await
        .unwrap()
        .release()
        .await;
}

each_adapter!(documented_acl_denies_access_to_other_prefixes);
async fn documented_acl_denies_access_to_other_prefixes(adapter: Adapter) {
    let server = Server::start().unwrap();
    let url = documented_user(&server, "app");
    let theirs = redlock(adapter.node(&server), "other:");
    // Include names that embed the restricted user's prefix.
    let mut held = Vec::new();
    for name in ["r", "{app:}", "}app:"] {
        held.push(theirs.lock(name).fenced().await.unwrap());
    }
    let error = redlock(adapter.open(&url), "other:")
        .lock("r")
        .try_acquire()
        .await
        .unwrap_err();
    assert!(error.to_string().contains("permissions"), "{error}");
    let mut keys = server.keys().unwrap();
    assert_eq!(
        keys.len(),
        6,
        "expected a key and a counter per lock: {keys:?}"
    );
    keys.extend(["redlocks:epoch", "redlocks:cache:other:r"].map(str::to_owned));
    for key in &keys {
        for command in [&["SET", key, "1"][..], &["DEL", key], &["GET", key]] {
            let dry_run = [&["ACL", "DRYRUN", "app"], command].concat();
            let reply: String = server.cmd(&dry_run).unwrap();
            assert!(reply.contains("permissions"), "{command:?}: {reply}");
        }
    }
    for suffix in keys
        .iter()
        .filter_map(|key| key.strip_prefix("redlocks:fence"))
    {
        let publish = [
            "ACL",
            "DRYRUN",
            "app",
            "PUBLISH",
            &format!("redlocks:released{suffix}"),
            "-",
        ];
        assert!(
            server
                .cmd::<String>(&publish)
                .unwrap()
                .contains("permissions"),
            "{suffix}"
        );
    }
    let cache = ["ACL", "DRYRUN", "app", "SET", "redlocks:cache:app:r", "1"];
    assert_eq!(server.cmd::<String>(&cache).unwrap(), "OK");
    for guard in held {
        guard.release().await;
    }
}

each_adapter!(documented_acl_allows_only_own_quarantine_key);
async fn documented_acl_allows_only_own_quarantine_key(adapter: Adapter) {
    let server = Server::start().unwrap();
    let url = documented_user(&server, "app");
    let node = adapter
        .open(&url)
        .restart_policy(RestartPolicy::Quarantine { max_ttl: ttl(HOUR) })
        .unwrap();
    let acquire = async |name| {
        let node = node.clone().quarantine_name(name);
        node.acquire(&resource("app:r"), &token("mine"), ttl(HOUR))
            .await
            .unwrap_err()
    };
    assert_eq!(acquire("app").await.kind(), FailureKind::Quarantined);
    let error = acquire("other").await;
    assert!(error.to_string().contains("permissions"), "{error}");
    assert_eq!(server.keys().unwrap(), ["redlocks:epoch:app"]);
}

each_adapter!(reserved_key_names_are_rejected);
async fn reserved_key_names_are_rejected(adapter: Adapter) {
    let server = Server::start().unwrap();
    let node = adapter.node(&server);
    for name in ["redlocks:fence:{pay}", "redlocks:epoch"] {
        let error = node
            .acquire(&resource(name), &token("mine"), ttl(HOUR))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
        assert!(error.to_string().contains("reserved"), "{error}");
        let error = node.reset(&resource(name)).await.unwrap_err();
        assert!(error.to_string().contains("reserved"), "{error}");
    }
    assert!(server.keys().unwrap().is_empty());
    node.acquire(&resource("k#redlocks:compute"), &token("mine"), ttl(HOUR))
        .await
        .unwrap();
}
