//! Helpers for tests that send requests directly to a node and inspect its Redis server.

pub(crate) mod clock;
pub(crate) mod cluster;
pub(crate) mod notifications;

use std::{
    collections::BTreeMap,
    future::{Future, poll_fn},
    pin::pin,
    task::Poll,
    time::{Duration, Instant},
};

use futures::stream::BoxStream;
use redlock_core::{LockNode, Notification, Resource, Token, Ttl, Vote};
use redlock_testkit::NodeExt;
use redlocks::adapter::{UrlError, UrlProblem};
use redlocks_tests::{
    Adapter,
    adapter::{AnyNode, TEST_TIMEOUT},
    server::{Options, Server},
};

pub(crate) fn resource(name: &str) -> Resource {
    Resource::new(name).unwrap()
}

pub(crate) fn reports_eviction(node: &impl LockNode) -> bool {
    node.info().risks().any(|(kind, _)| kind == "eviction")
}

/// Advances the clock until the next settings check is due. The previous check must have completed,
/// since that's when the node starts counting.
pub(crate) async fn advance_one_minute() {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(61)).await;
    tokio::time::resume();
}

pub(crate) fn is_paused(node: &dyn LockNode) -> bool {
    format!("{:?}", node.info()).contains("just started")
}

pub(crate) fn token(bytes: impl AsRef<[u8]>) -> Token {
    Token::from_bytes(bytes.as_ref()).unwrap()
}

pub(crate) fn ttl(millis: u64) -> Ttl {
    Ttl::new(Duration::from_millis(millis)).unwrap()
}

/// Returns the key's TTL in milliseconds, -1 if it never expires, or -2 if it doesn't exist.
pub(crate) fn pttl(server: &Server, key: &str) -> i64 {
    server.cmd(&["PTTL", key]).unwrap()
}

/// Returns `true` if the key's TTL was set to `millis` within the last minute.
pub(crate) fn has_ttl(server: &Server, key: &str, millis: u64) -> bool {
    let millis = i64::try_from(millis).unwrap();
    (millis - MINUTE..=millis).contains(&pttl(server, key))
}

pub(crate) fn exists(server: &Server, key: &str) -> bool {
    server.cmd(&["EXISTS", key]).unwrap()
}

/// Asserts that `error` reports `problem` without leaking `secret` or `123` from the URL.
pub(crate) fn assert_url_problem(url: &str, error: impl std::error::Error, problem: UrlProblem) {
    assert_eq!(
        error.to_string(),
        UrlError::from(problem).to_string(),
        "{url}"
    );
    for output in [error.to_string(), format!("{error:?}")] {
        assert!(!output.contains("secret"), "{url}: {output}");
        assert!(!output.contains("123"), "{url}: {output}");
    }
}

/// Returns `true` if the node grants a lock on a fresh resource.
pub(crate) async fn grants_lock(node: &dyn LockNode) -> bool {
    let name = resource(&format!("probe:{:?}", Instant::now()));
    matches!(
        node.acquire(&name, &token("probe"), ttl(HOUR)).await,
        Ok(Vote::Granted { .. })
    )
}

/// Subscribes to `name`, retrying in case the node times out on a loaded machine.
pub(crate) async fn subscribe_with_retries(
    node: &dyn LockNode,
    name: &str,
) -> BoxStream<'static, Notification> {
    let name = resource(name);
    let start = Instant::now();
    loop {
        match node.subscribe_to(&name, None).await {
            Ok(notifications) => return notifications,
            Err(error) => assert!(start.elapsed() < TEST_TIMEOUT, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Polls a future up to `polls` times, then drops it. Returns `true` if it completed.
///
/// After the first 20 polls, the future is only polled when woken, so a slow server takes no more
/// polls than a fast one.
pub(crate) async fn poll_and_drop<T>(call: impl Future<Output = T>, polls: usize) -> bool {
    let mut call = pin!(call);
    let early = polls.min(20);
    for _ in 0..early {
        if futures::poll!(&mut call).is_ready() {
            return true;
        }
        tokio::task::yield_now().await;
    }
    let mut remaining = polls - early;
    remaining > 0
        && poll_fn(|context| {
            remaining -= 1;
            let is_done = call.as_mut().poll(context).is_ready();
            if is_done || remaining == 0 {
                Poll::Ready(is_done)
            } else {
                Poll::Pending
            }
        })
        .await
}

/// Restarts the server and asserts that the very next acquire succeeds.
pub(crate) async fn assert_grants_after_restart(node: &dyn LockNode, mut server: Server) {
    let restarted = tokio::task::spawn_blocking(move || {
        server.restart().unwrap();
        server
    });
    let _server = restarted.await.unwrap();
    // A node only checks its connection after being idle this long, and the restart may have been
    // quicker than that.
    tokio::time::sleep(Duration::from_millis(100)).await;
    // Let the node's tasks notice the closed connection. This relies on a single-threaded runtime.
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
    let vote = node.acquire(&resource("r"), &token("t"), ttl(HOUR)).await;
    assert_eq!(vote.unwrap(), Vote::granted());
}

/// Starts a server that keeps loading its append-only file for about 20 seconds, or until
/// [`load_quickly`] is called.
pub(crate) fn start_loading() -> Server {
    // The delay is in microseconds.
    let slow = Options::new()
        .persistent()
        .args(["--key-load-delay", "200"]);
    let mut server = slow.start().unwrap();
    let fill = "for i = 1, 100000 do redis.call('SET', i, i) end";
    server.cmd::<()>(&["EVAL", fill, "0"]).unwrap();
    server.kill();
    server.restart_loading().unwrap();
    server
}

pub(crate) fn load_quickly(server: &Server) {
    // Ignore errors: versions before Redis 7 reject `CONFIG SET` while loading.
    let _ = server.cmd::<()>(&["CONFIG", "SET", "key-load-delay", "0"]);
}

/// Creates `locks` locks, each named `prefix` followed by a number.
///
/// They're created in batches because a single script could exceed the harness's command timeout.
pub(crate) fn create_locks(server: &Server, prefix: &str, locks: usize) {
    const BATCH_SIZE: usize = 25_000;
    let script = "for i = ARGV[2], ARGV[3] do \
                  redis.call('SET', ARGV[1] .. i, 't' .. i, 'PX', 600000) end";
    for first in (1..=locks).step_by(BATCH_SIZE) {
        let last = locks.min(first + BATCH_SIZE - 1);
        let first = first.to_string();
        let last = last.to_string();
        server
            .cmd::<()>(&["EVAL", script, "0", prefix, &first, &last])
            .unwrap();
    }
}

/// Returns the token of every lock under `prefix`, keyed by resource name.
pub(crate) async fn list_locks(node: &dyn LockNode, prefix: &str) -> BTreeMap<String, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut cursor = None;
    loop {
        let page = node.list(prefix, cursor.as_ref()).await.unwrap();
        for held in page.locks {
            assert!(
                held.remaining.unwrap() <= Duration::from_millis(HOUR),
                "{held:?}"
            );
            found.insert(
                held.resource.to_string(),
                held.token.unwrap().as_bytes().to_vec(),
            );
        }
        cursor = page.next;
        if cursor.is_none() {
            return found;
        }
    }
}

/// Calls `probe` until it returns `true`. Panics after `limit`.
pub(crate) async fn assert_eventually<F, P>(limit: Duration, mut probe: P)
where
    F: Future<Output = bool>,
    P: FnMut() -> F,
{
    let start = Instant::now();
    loop {
        let done = probe().await;
        assert!(
            start.elapsed() < limit,
            "condition not met within {limit:?}"
        );
        if done {
            return;
        }
        let delay =
            (start.elapsed() / 10).clamp(Duration::from_millis(2), Duration::from_millis(50));
        tokio::time::sleep(delay).await;
    }
}

/// How long a node may take to start voting again after an outage.
///
/// Reconnecting takes a fraction of a second, whereas a node that waits out its own timeout takes
/// [`TEST_TIMEOUT`].
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// A TTL, in milliseconds, that outlasts any test.
pub(crate) const HOUR: u64 = 3_600_000;

pub(crate) const MINUTE: i64 = 60_000;

/// Creates the ACL user `u` with access to all keys plus `rules`, and returns a node that
/// authenticates as that user.
pub(crate) fn node_with_acl(adapter: Adapter, server: &Server, rules: &[&str]) -> AnyNode {
    server
        .cmd::<()>(
            &[
                &["ACL", "SETUSER", "u", "reset", "on", ">secret", "~*"],
                rules,
            ]
            .concat(),
        )
        .unwrap();
    adapter.open(&format!("redis://u:secret@127.0.0.1:{}", server.port()))
}

/// Starts recording every command in the server's slow log.
pub(crate) fn record_commands(server: &Server) {
    for (name, value) in [
        ("slowlog-max-len", "100000"),
        ("slowlog-log-slower-than", "0"),
    ] {
        server.cmd::<()>(&["CONFIG", "SET", name, value]).unwrap();
    }
    server.cmd::<()>(&["SLOWLOG", "RESET"]).unwrap();
}

/// Returns the recorded `name` commands that include `argument`, newest first.
pub(crate) fn recorded_commands(server: &Server, name: &str, argument: &str) -> Vec<Vec<String>> {
    let log: Vec<(u64, u64, u64, Vec<String>, String, String)> =
        server.cmd(&["SLOWLOG", "GET", "100000"]).unwrap();
    log.into_iter()
        .map(|entry| entry.3)
        .filter(|args| args[0] == name && args.iter().any(|arg| arg == argument))
        .collect()
}

/// Asserts that the node still responds after more requests than the client library has capacity
/// for were started and then left unpolled.
pub(crate) async fn assert_unpolled_requests_do_not_block(node: &impl LockNode) {
    let name = resource("r");
    node.inspect(&name).await.unwrap();
    let mut unpolled: Vec<_> = (0..500).map(|_| node.inspect(&name)).collect();
    for request in &mut unpolled {
        assert!(futures::poll!(tokio::task::coop::unconstrained(request)).is_pending());
    }
    node.inspect(&name).await.unwrap();
}
