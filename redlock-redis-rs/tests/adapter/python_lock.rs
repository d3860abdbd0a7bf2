//! `PythonLockNode` on a real server: the format of python-redis-lock.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, StreamExt, stream::BoxStream};
use redlock_core::{FailureKind, KeyState, LockNode, Notification, Redlock, Retry, Vote};
use redlock_redis_rs::{PythonLockNode, redis};
use redlock_testkit::{
    NodeExt,
    server::{Options, Server},
};
use tokio::time::timeout;

use crate::common::{HOUR, PATIENCE, exists, has_ttl, resource, token, ttl, until};

/// A node with signals that do not expire during a test.
pub(crate) fn node(server: &Server) -> PythonLockNode {
    open(&server.url()).signal_lifetime(ttl(HOUR))
}

/// A node with timeouts that are long enough for a busy machine.
pub(crate) fn open(url: &str) -> PythonLockNode {
    crate::common::open(url).into()
}

/// The length of the signal list of `r`. A release leaves one element.
pub(crate) fn signals(server: &Server) -> u64 {
    server.cmd(&["LLEN", "lock-signal:r"]).unwrap()
}

/// Another client that waits like python-redis-lock, without a timeout. Returns `true` after a signal.
pub(crate) async fn blocked_client(server: &Server) -> tokio::task::JoinHandle<bool> {
    let client = redis::Client::open(server.url()).unwrap();
    let config =
        redis::AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    let mut connection =
        client.get_multiplexed_async_connection_with_config(&config).await.unwrap();
    let before = blocked(server);
    let waiting = tokio::spawn(async move {
        let mut blpop = redis::cmd("BLPOP");
        let woken =
            blpop.arg("lock-signal:r").arg(0).query_async::<(String, String)>(&mut connection);
        woken.await.unwrap() == ("lock-signal:r".into(), "1".into())
    });
    until(PATIENCE, async || blocked(server) > before).await;
    waiting
}

/// The number of connections that wait for a signal.
pub(crate) fn blocked(server: &Server) -> u64 {
    let info: String = server.cmd(&["INFO", "clients"]).unwrap();
    let line = info.lines().find_map(|line| line.strip_prefix("blocked_clients:")).unwrap();
    line.trim_end().parse().unwrap()
}

/// Waits until all waiter tasks have exited and put back their unused signals. Only the task that
/// drives the command connection remains.
pub(crate) async fn settled() {
    let tasks = tokio::runtime::Handle::current();
    until(PATIENCE, async || tasks.metrics().num_alive_tasks() == 1).await;
}

pub(crate) async fn subscribed(node: &PythonLockNode) -> BoxStream<'static, Notification> {
    node.subscribe(&resource("r")).await.unwrap()
}

/// Subscribes, and waits until the server has blocked the connection.
pub(crate) async fn waiting(
    node: &PythonLockNode,
    server: &Server,
) -> BoxStream<'static, Notification> {
    let before = blocked(server);
    let notifications = subscribed(node).await;
    until(PATIENCE, async || blocked(server) > before).await;
    notifications
}

pub(crate) async fn next(notifications: &mut BoxStream<'static, Notification>) -> Notification {
    timeout(PATIENCE, notifications.next()).await.unwrap().unwrap()
}

pub(crate) async fn take(node: &PythonLockNode, holder: &str) {
    let vote = node.acquire(&resource("r"), &token(holder), ttl(HOUR)).await;
    assert_eq!(vote.unwrap(), Vote::granted());
}

pub(crate) async fn release(node: &PythonLockNode, holder: &str) {
    let reply = node.release_and_notify(&resource("r"), &token(holder)).await.unwrap();
    assert_eq!(reply.vote, Vote::granted());
    assert_eq!(reply.subscribers, 0, "the number is unknown");
}

#[tokio::test]
async fn the_key_has_a_prefix_and_contains_the_token() {
    let server = Server::start().unwrap();
    let node = node(&server);
    take(&node, "mine").await;
    assert_eq!(server.keys().unwrap(), ["lock:r"]);
    assert_eq!(server.cmd::<String>(&["GET", "lock:r"]).unwrap(), "mine");
    assert!(has_ttl(&server, "lock:r", HOUR));
    assert_eq!(server.calls("set").unwrap(), 1);
    let scripts = server.calls("eval").unwrap() + server.calls("evalsha").unwrap();
    assert_eq!(scripts, 2, "those of the new connection");
}

#[tokio::test]
async fn reset_releases_any_lock_and_wakes_one_waiter() {
    let server = Server::start().unwrap();
    let node = node(&server);
    server.cmd::<()>(&["SET", "lock:r", "theirs"]).unwrap();
    let mut notifications = waiting(&node, &server).await;
    assert_eq!(node.reset(&resource("r")).await.unwrap(), Some(token("theirs")));
    next(&mut notifications).await;
    drop(notifications);
    settled().await;
    assert_eq!(
        server.cmd::<u64>(&["DEL", "lock-signal:r"]).unwrap(),
        1,
        "the signal was not returned"
    );
    assert_eq!(node.reset(&resource("r")).await.unwrap(), None);
    assert_eq!(signals(&server), 1, "there is no signal");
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
    server.cmd::<()>(&["HSET", "lock:hash", "no", "lock"]).unwrap();
    assert_eq!(node.reset_all().await.unwrap(), 2_500);
    let (signals, kept): (Vec<_>, Vec<_>) =
        server.keys().unwrap().into_iter().partition(|key| key.starts_with("lock-signal:"));
    assert_eq!(kept, ["block:r", "lock:", "lock:empty", "lock:hash"]);
    assert!(signals.len() <= 2_500);
    assert_eq!(node.reset_all().await.unwrap(), 0);
}

#[tokio::test]
async fn keys_that_are_not_locks_stay() {
    let server = Server::start().unwrap();
    let node = node(&server);
    server.cmd::<()>(&["SET", "lock:empty", ""]).unwrap();
    let error = node.reset(&resource("empty")).await.unwrap_err();
    assert!(error.to_string().contains("a key that is not a lock"), "{error}");
    server.cmd::<()>(&["RPUSH", "lock:r", "mine"]).unwrap();
    let (name, mine) = (resource("r"), token("mine"));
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
async fn a_server_without_free_memory_releases_and_leaves_a_signal() {
    let server = Server::start().unwrap();
    let node = node(&server);
    take(&node, "mine").await;
    server.cmd::<()>(&["CONFIG", "SET", "maxmemory", "1"]).unwrap();
    release(&node, "mine").await;
    assert!(!exists(&server, "lock:r"));
    assert_eq!(node.inspect(&resource("r")).await.unwrap(), KeyState::Free);
    assert_eq!(signals(&server), 1);
}

#[tokio::test]
async fn without_permission_for_signals_locks_can_be_released() {
    let base = ["+set", "+get", "+del", "+pttl", "+pexpire", "+eval", "+evalsha"];
    let extra = ["+exists", "+rpush", "+blpop", "+multi", "+exec"];
    let keys = ["~lock:*", "~lock-signal:*"];
    let server = Options::new()
        .user("signal", "secret", keys[..1].iter().chain(&base).chain(&extra).copied())
        .user("push", "secret", keys.iter().chain(&base).copied())
        .user("end", "secret", keys.iter().chain(&base).chain(&extra).copied().chain(["-pexpire"]))
        .user("enough", "secret", keys.iter().chain(&base).chain(&extra).copied())
        .start()
        .unwrap();
    for user in ["signal", "push", "end", "enough"] {
        let node = open(&server.url_of(user).unwrap()).signal_lifetime(ttl(HOUR));
        take(&node, "mine").await;
        release(&node, "mine").await;
        assert_eq!(server.keys().unwrap().len(), usize::from(user == "enough"), "{user}");
        take(&node, "mine").await;
        match node.subscribe(&resource("r")).await {
            Ok(mut notifications) => {
                assert!(["end", "enough"].contains(&user), "{user} can listen");
                while notifications.next().now_or_never().is_some() {}
                drop(notifications);
                // Without permission for `CLIENT UNBLOCK`, the wait ends by itself.
                until(PATIENCE, async || blocked(&server) == 0).await;
            }
            Err(error) => {
                assert!(["signal", "push"].contains(&user), "{user} cannot listen: {error}");
                assert_eq!(error.kind(), FailureKind::Misconfigured, "{error}");
                assert!(error.to_string().contains("NOPERM"), "{error}");
            }
        }
        server.cmd::<()>(&["FLUSHALL"]).unwrap();
    }
}

/// A redlock that polls only once a minute.
fn redlock(server: &Server) -> Redlock {
    let node = node(server);
    let rarely = Retry::fixed(Duration::from_secs(60));
    let redlock = Redlock::builder().node(node).retry(rarely);
    redlock.ttl(Duration::from_millis(HOUR)).node_timeout(PATIENCE).build().unwrap()
}

#[tokio::test]
async fn a_redlock_is_woken_by_a_signal_of_another_client() {
    let server = Server::start().unwrap();
    let lock = redlock(&server).lock("r");
    server.cmd::<()>(&["SET", "lock:r", "theirs"]).unwrap();
    let waiting = tokio::spawn(async move { lock.clone().timeout(PATIENCE).await });
    until(PATIENCE, async || blocked(&server) == 1).await;
    let release = "redis.call('DEL', 'lock:r') redis.call('LPUSH', 'lock-signal:r', 1)";
    server.cmd::<()>(&["EVAL", release, "0"]).unwrap();
    let guard = timeout(PATIENCE, waiting).await.unwrap().unwrap().unwrap();
    assert_eq!(server.keys().unwrap(), ["lock:r"], "the signal was not taken");
    guard.release().await;
    assert_eq!(signals(&server), 1);
    until(PATIENCE, async || blocked(&server) == 0).await;
}

#[tokio::test]
async fn a_redlock_acquires_a_lock_that_has_expired() {
    let server = Server::start().unwrap();
    let lock = redlock(&server).lock("r");
    server.cmd::<()>(&["SET", "lock:r", "theirs", "PX", "1500"]).unwrap();
    let guard = lock.clone().timeout(PATIENCE).await.unwrap();
    guard.release().await;
    assert_eq!(signals(&server), 1);
}

#[tokio::test]
async fn a_cancelled_waiter_leaves_the_signal_to_others() {
    for round in 0..20 {
        let server = Server::start().unwrap();
        // Use two redlocks, because waiters that share one would queue inside the process.
        let (redlock, other) = (redlock(&server), redlock(&server));
        let holder = redlock.lock("r").timeout(PATIENCE).await.unwrap();
        let lock = other.lock("r");
        let waiting = tokio::spawn(async move { lock.clone().timeout(PATIENCE).await.map(drop) });
        until(PATIENCE, async || blocked(&server) == 1).await;
        let other = blocked_client(&server).await;
        if round % 2 == 0 {
            waiting.abort();
            holder.release().await;
        } else {
            holder.release().await;
            waiting.abort();
        }
        let woken = timeout(PATIENCE, other).await.expect("a signal is lost");
        assert!(woken.unwrap(), "{round}");
        until(PATIENCE, async || blocked(&server) == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_waiters_acquire_the_lock_one_after_the_other() {
    let server = Server::start().unwrap();
    let inside = Arc::new(AtomicU32::new(0));
    let redlocks = [redlock(&server), redlock(&server), redlock(&server)];
    let work = redlocks.iter().cycle().take(24).map(|redlock| {
        let (lock, inside) = (redlock.lock("r"), Arc::clone(&inside));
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
    for done in futures::future::join_all(work).await {
        done.unwrap();
    }
    until(PATIENCE, async || blocked(&server) == 0).await;
    assert!(!exists(&server, "lock:r"));
}

#[test]
fn errors_and_debug_output_do_not_show_the_password() {
    let error = PythonLockNode::open("redis://h/secret").unwrap_err();
    assert!(!error.to_string().contains("secret"), "{error}");
    let node = PythonLockNode::open("redis://:secret@h").unwrap();
    assert!(!format!("{node:?}").contains("secret"));
}

#[test]
fn without_a_runtime_subscribing_is_an_error() {
    let node = PythonLockNode::open("redis://h").unwrap();
    let error = futures::executor::block_on(node.subscribe(&resource("r"))).err().unwrap();
    assert_eq!(error.kind(), FailureKind::Other, "{error}");
}
