//! The documented user that can change only the locks of its application.

use redlock_core::{FailureKind, LockNode, Redlock, RestartPolicy};
use redlock_testkit::NodeExt;
use redlocks_tests::{Adapter, adapter::TEST_TIMEOUT, each_adapter, server::Server};

use crate::{
    connections::kind::{Kind, Timeouts},
    support::{HOUR, resource, token, ttl, until},
};

/// Creates this user from the documentation, and returns its URL.
fn documented_user(server: &Server, user: &str) -> String {
    let page = include_str!("../../../docs/redis-admin.md");
    let commands: Vec<_> = page
        .lines()
        .filter(|line| line.starts_with(&format!("ACL SETUSER {user} ")))
        .collect();
    assert!(!commands.is_empty(), "the page has no user {user}");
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

each_adapter!(the_documented_users_can_use_all_of_their_locks);
async fn the_documented_users_can_use_all_of_their_locks(adapter: Adapter) {
    assert_documented_users_can_lock(async |url| adapter.open(url)).await;
}

#[tokio::test]
async fn the_documented_users_can_lock_on_a_borrowed_connection() {
    assert_documented_users_can_lock(async |url| {
        let node = Kind::ConnectionManager.open(url, Timeouts::Long, RestartPolicy::Trust);
        node.await.unwrap()
    })
    .await;
}

async fn assert_documented_users_can_lock<N: LockNode>(open: impl AsyncFn(&str) -> N) {
    for (user, prefix) in [("locks", "any:"), ("app", "app:"), ("tagged", "{app}:")] {
        // Braces change the names of counters and channels.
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
    until(TEST_TIMEOUT, async || {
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

each_adapter!(the_documented_user_cannot_change_the_locks_of_others);
async fn the_documented_user_cannot_change_the_locks_of_others(adapter: Adapter) {
    let server = Server::start().unwrap();
    let url = documented_user(&server, "app");
    let theirs = redlock(adapter.node(&server), "other:");
    // Names can contain the prefix of the documented user.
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
    assert_eq!(keys.len(), 6, "each lock has a key and a counter: {keys:?}");
    keys.extend(["redlocks:epoch", "redlocks:cache:other:r"].map(str::to_owned));
    for key in &keys {
        for command in [&["SET", key, "1"][..], &["DEL", key], &["GET", key]] {
            let dry_run = [&["ACL", "DRYRUN", "app"], command].concat();
            let answer: String = server.cmd(&dry_run).unwrap();
            assert!(answer.contains("permissions"), "{command:?}: {answer}");
        }
    }
    for rest in keys
        .iter()
        .filter_map(|key| key.strip_prefix("redlocks:fence"))
    {
        let publish = [
            "ACL",
            "DRYRUN",
            "app",
            "PUBLISH",
            &format!("redlocks:released{rest}"),
            "-",
        ];
        assert!(
            server
                .cmd::<String>(&publish)
                .unwrap()
                .contains("permissions"),
            "{rest}"
        );
    }
    let cache = ["ACL", "DRYRUN", "app", "SET", "redlocks:cache:app:r", "1"];
    assert_eq!(server.cmd::<String>(&cache).unwrap(), "OK");
    for guard in held {
        guard.release().await;
    }
}

each_adapter!(the_documented_user_can_use_only_its_own_quarantine);
async fn the_documented_user_can_use_only_its_own_quarantine(adapter: Adapter) {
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

each_adapter!(names_of_internal_keys_are_rejected);
async fn names_of_internal_keys_are_rejected(adapter: Adapter) {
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
