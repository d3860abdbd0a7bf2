//! Verifies that `PythonLockNode` follows python-redis-lock's key and signal format on a real Redis
//! server.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use redlock_core::{
    Capability, FailureKind, KeyState, LockNode, Redlock, Refusal, ResourceSet, Vote,
};
use redlock_testkit::NodeExt;
use redlocks::redis_rs::PythonLockNode;
use redlocks_tests::{
    adapter::TEST_TIMEOUT,
    server::{Options, Server},
};
use tokio::time::timeout;

use super::multiplexed;
use crate::support::{HOUR, assert_eventually, exists, has_ttl, pttl, resource, token, ttl};

/// Opens a node whose signals outlive the test.
fn node(server: &Server) -> PythonLockNode {
    open(&server.url()).signal_ttl(ttl(HOUR))
}

/// Opens a node with timeouts generous enough for a loaded machine.
fn open(url: &str) -> PythonLockNode {
    super::open(url).into()
}

/// Returns the length of the signal list for `r`. A release leaves one element in it.
fn signals(server: &Server) -> u64 {
    server.cmd(&["LLEN", "lock-signal:r"]).unwrap()
}

/// Spawns a client that blocks on the signal list with no timeout, as python-redis-lock does. The
/// task returns `true` once it is signaled.
async fn blocked_client(server: &Server) -> tokio::task::JoinHandle<bool> {
    let mut connection = multiplexed(server).await;
    let before = blocked(server);
    let waiting = tokio::spawn(async move {
        let mut blpop = redis::cmd("BLPOP");
        let woken = blpop
            .arg("lock-signal:r")
            .arg(0)
            .query_async::<(String, String)>(&mut connection);
        woken.await.unwrap() == ("lock-signal:r".into(), "1".into())
    });
    assert_eventually(TEST_TIMEOUT, async || blocked(server) > before).await;
    waiting
}

/// Returns the number of connections blocked waiting for a signal.
fn blocked(server: &Server) -> u64 {
    let info: String = server.cmd(&["INFO", "clients"]).unwrap();
    let line = info
        .lines()
        .find_map(|line| line.strip_prefix("blocked_clients:"))
        .unwrap();
    line.trim_end().parse().unwrap()
}

async fn acquire(node: &PythonLockNode, holder: &str) {
    let vote = node
        .acquire(&resource("r"), &token(holder), ttl(HOUR))
        .await;
    assert_eq!(vote.unwrap(), Vote::granted());
}

async fn release(node: &PythonLockNode, holder: &str) {
    let reply = node
        .release_and_notify(&resource("r"), &token(holder))
        .await
        .unwrap();
    assert_eq!(reply, Vote::granted());
}

#[tokio::test]
async fn key_is_prefixed_and_stores_token() {
    let server = Server::start().unwrap();
    let node = node(&server);
    acquire(&node, "mine").await;
    assert_eq!(server.keys().unwrap(), ["lock:r"]);
    assert_eq!(server.cmd::<String>(&["GET", "lock:r"]).unwrap(), "mine");
    assert!(has_ttl(&server, "lock:r", HOUR));
    assert_eq!(server.calls("set").unwrap(), 1);
    let scripts = server.calls("eval").unwrap() + server.calls("evalsha").unwrap();
    assert_eq!(scripts, 2, "only the connection checks should run scripts");
}

#[tokio::test]
async fn multi_lock_is_unsupported() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let both = ResourceSet::new(["a", "b"].map(resource)).unwrap();
    let vote = node.acquire(&both, &token("mine"), ttl(HOUR)).await;
    assert_eq!(vote.unwrap_err().kind(), FailureKind::Unsupported);
    assert_eq!(server.keys().unwrap(), [""; 0]);
}

#[tokio::test]
async fn cluster_is_unsupported() {
    let node = open("redis-cluster://127.0.0.1:1");
    let vote = node
        .acquire(&resource("r"), &token("mine"), ttl(HOUR))
        .await;
    assert_eq!(vote.unwrap_err().kind(), FailureKind::Unsupported);
}

#[tokio::test]
async fn release_leaves_one_signal_with_configured_ttl() {
    let server = Server::start().unwrap();
    let nodes = [
        (open(&server.url()), Duration::from_secs(1)),
        (node(&server), Duration::from_millis(HOUR)),
        (
            node(&server).signal_ttl(ttl(500)),
            Duration::from_millis(500),
        ),
    ];
    for (node, lifetime) in &nodes {
        let first_start = Instant::now();
        loop {
            assert!(
                first_start.elapsed() < TEST_TIMEOUT,
                "no round was faster than {lifetime:?}"
            );
            acquire(node, "mine").await;
            let start = Instant::now();
            release(node, "mine").await;
            let keys = server.keys().unwrap();
            let count = signals(&server);
            let left = u128::try_from(pttl(&server, "lock-signal:r")).unwrap_or(0);
            // On a loaded machine the signal may already have expired, in which case we retry.
            if start.elapsed() < *lifetime {
                assert_eq!((keys, count), (vec!["lock-signal:r".to_owned()], 1));
                assert!((1..=lifetime.as_millis()).contains(&left), "{left}");
                break;
            }
        }
    }
    assert_eventually(TEST_TIMEOUT, async || server.keys().unwrap().is_empty()).await;
}

#[tokio::test]
async fn refused_release_leaves_no_signal() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let name = resource("r");
    let mine = token("mine");
    let theirs = token("theirs");
    assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::not_held());
    acquire(&node, "theirs").await;
    let reply = node.release_and_notify(&name, &mine).await.unwrap();
    assert!(
        matches!(reply, Vote::Refused(Refusal::HeldByAnother { .. })),
        "{reply:?}"
    );
    assert_eq!(server.keys().unwrap(), ["lock:r"]);
    assert_eq!(node.release(&name, &theirs).await.unwrap(), Vote::granted());
}

#[tokio::test]
async fn release_without_notification_still_wakes_blocked_clients() {
    let server = Server::start().unwrap();
    let node = node(&server);
    acquire(&node, "attempt").await;
    let other = blocked_client(&server).await;
    assert_eq!(
        node.release(&resource("r"), &token("attempt"))
            .await
            .unwrap(),
        Vote::granted()
    );
    assert!(timeout(TEST_TIMEOUT, other).await.unwrap().unwrap());
}

#[tokio::test]
async fn reset_releases_any_lock_and_wakes_one_waiter() {
    let server = Server::start().unwrap();
    let node = node(&server);
    server.cmd::<()>(&["SET", "lock:r", "theirs"]).unwrap();
    let other = blocked_client(&server).await;
    assert_eq!(
        node.reset(&resource("r")).await.unwrap(),
        Some(token("theirs"))
    );
    assert!(timeout(TEST_TIMEOUT, other).await.unwrap().unwrap());
    assert_eq!(signals(&server), 0);
    assert_eq!(node.reset(&resource("r")).await.unwrap(), None);
    assert_eq!(
        signals(&server),
        1,
        "resetting a free lock should still signal"
    );
    assert!(has_ttl(&server, "lock-signal:r", HOUR));
}

#[tokio::test]
async fn reset_all_deletes_all_locks_and_nothing_else() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let create = "for i = 1, 2500 do redis.call('SET', 'lock:r' .. i, 'theirs') end";
    server.cmd::<()>(&["EVAL", create, "0"]).unwrap();
    server.cmd::<()>(&["SET", "block:r", "kept"]).unwrap();
    server.cmd::<()>(&["SET", "lock:", "kept"]).unwrap();
    server.cmd::<()>(&["SET", "lock:empty", ""]).unwrap();
    server
        .cmd::<()>(&["HSET", "lock:hash", "no", "lock"])
        .unwrap();
    assert_eq!(node.reset_all().await.unwrap(), 2_500);
    let (signals, kept): (Vec<_>, Vec<_>) = server
        .keys()
        .unwrap()
        .into_iter()
        .partition(|key| key.starts_with("lock-signal:"));
    assert_eq!(kept, ["block:r", "lock:", "lock:empty", "lock:hash"]);
    assert!(signals.len() <= 2_500);
    assert_eq!(node.reset_all().await.unwrap(), 0);
}

#[tokio::test]
async fn non_lock_keys_are_left_intact() {
    let server = Server::start().unwrap();
    let node = node(&server);
    server.cmd::<()>(&["SET", "lock:empty", ""]).unwrap();
    let error = node.reset(&resource("empty")).await.unwrap_err();
    assert!(
        error.to_string().contains("a key that is not a lock"),
        "{error}"
    );
    server.cmd::<()>(&["RPUSH", "lock:r", "mine"]).unwrap();
    let name = resource("r");
    let mine = token("mine");
    for error in [
        node.acquire(&name, &mine, ttl(HOUR)).await.unwrap_err(),
        node.release(&name, &mine).await.unwrap_err(),
        node.extend(&name, &mine, ttl(HOUR)).await.unwrap_err(),
        node.inspect(&name).await.unwrap_err(),
        node.reset(&name).await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
        assert!(error.to_string().contains("WRONGTYPE"), "{error}");
    }
    assert_eq!(server.keys().unwrap(), ["lock:empty", "lock:r"]);
}

#[tokio::test]
async fn release_signals_when_server_is_out_of_memory() {
    let server = Server::start().unwrap();
    let node = node(&server);
    acquire(&node, "mine").await;
    server
        .cmd::<()>(&["CONFIG", "SET", "maxmemory", "1"])
        .unwrap();
    release(&node, "mine").await;
    assert!(!exists(&server, "lock:r"));
    assert_eq!(node.inspect(&resource("r")).await.unwrap(), KeyState::Free);
    assert_eq!(signals(&server), 1);
}

#[tokio::test]
async fn release_succeeds_when_acl_denies_signals() {
    let base = [
        "+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha", "+info",
    ];
    let extra = ["+rpush"];
    let keys = ["~lock:*", "~lock-signal:*"];
    let server = Options::new()
        .user(
            "signal",
            "secret",
            keys[..1].iter().chain(&base).chain(&extra).copied(),
        )
        .user("push", "secret", keys.iter().chain(&base).copied())
        .user(
            "end",
            "secret",
            keys.iter().chain(&base).chain(&extra).copied(),
        )
        .user(
            "enough",
            "secret",
            keys.iter().chain(&base).chain(&extra).copied(),
        )
        .start()
        .unwrap();
    // The first three users are denied the signal key, `RPUSH` and `PEXPIRE`, respectively.
    for user in ["signal", "push", "end", "enough"] {
        let node = open(&server.url_for(user).unwrap()).signal_ttl(ttl(HOUR));
        acquire(&node, "mine").await;
        if user == "end" {
            server
                .cmd::<()>(&["ACL", "SETUSER", user, "-pexpire"])
                .unwrap();
        }
        release(&node, "mine").await;
        assert_eq!(
            server.keys().unwrap().len(),
            usize::from(user == "enough"),
            "{user}"
        );
        server.cmd::<()>(&["FLUSHALL"]).unwrap();
    }
}

fn redlock(server: &Server) -> Redlock {
    let redlock = Redlock::builder().node(node(server));
    redlock
        .ttl(Duration::from_millis(HOUR))
        .node_timeout(TEST_TIMEOUT)
        .build()
        .unwrap()
}

#[tokio::test]
async fn waiter_polls_until_lock_without_expiry_is_released() {
    let server = Server::start().unwrap();
    assert!(!node(&server).info().supports(Capability::Notifications));
    let lock = redlock(&server).lock("r");
    server.cmd::<()>(&["SET", "lock:r", "theirs"]).unwrap();
    let waiting = tokio::spawn(async move { lock.timeout(TEST_TIMEOUT).await });
    assert_eventually(TEST_TIMEOUT, async || server.calls("set").unwrap() > 2).await;
    assert!(!waiting.is_finished());
    server.cmd::<()>(&["DEL", "lock:r"]).unwrap();
    waiting.await.unwrap().unwrap().release().await;
    assert_eq!(signals(&server), 1);
}

#[tokio::test]
async fn waiter_acquires_expired_lock() {
    let server = Server::start().unwrap();
    let lock = redlock(&server).lock("r");
    server
        .cmd::<()>(&["SET", "lock:r", "theirs", "PX", "1500"])
        .unwrap();
    let guard = lock.clone().timeout(TEST_TIMEOUT).await.unwrap();
    guard.release().await;
    assert_eq!(signals(&server), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mutual_exclusion_holds_under_contention() {
    let server = Server::start().unwrap();
    let inside = Arc::new(AtomicU32::new(0));
    let redlocks = [redlock(&server), redlock(&server), redlock(&server)];
    let work = redlocks.iter().cycle().take(24).map(|redlock| {
        let lock = redlock.lock("r");
        let inside = Arc::clone(&inside);
        tokio::spawn(async move {
            for _ in 0..10 {
                let guard = lock.clone().timeout(Duration::from_secs(60)).await.unwrap();
                assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
                tokio::task::yield_now().await;
                assert_eq!(inside.fetch_sub(1, Ordering::SeqCst), 1);
                guard.release().await;
            }
        })
    });
    for outcome in futures::future::join_all(work).await {
        outcome.unwrap();
    }
    assert!(!exists(&server, "lock:r"));
}

#[test]
fn errors_and_debug_output_do_not_show_the_password() {
    let error = PythonLockNode::open("redis://h/secret").unwrap_err();
    assert!(!error.to_string().contains("secret"), "{error}");
    let node = PythonLockNode::open("redis://:secret@h").unwrap();
    assert!(!format!("{node:?}").contains("secret"));
}
