//! Helpers for the tests that send requests to a single node.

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

pub(crate) fn token(bytes: impl AsRef<[u8]>) -> Token {
    Token::from_bytes(bytes.as_ref()).unwrap()
}

pub(crate) fn ttl(millis: u64) -> Ttl {
    Ttl::new(Duration::from_millis(millis)).unwrap()
}

/// The remaining milliseconds of a key: -1 without an expiry, and -2 if the key does not exist.
pub(crate) fn pttl(server: &Server, key: &str) -> i64 {
    server.cmd(&["PTTL", key]).unwrap()
}

/// Whether the expiry of a key was set to this TTL within the last minute.
pub(crate) fn has_ttl(server: &Server, key: &str, millis: u64) -> bool {
    let millis = i64::try_from(millis).unwrap();
    (millis - MINUTE..=millis).contains(&pttl(server, key))
}

pub(crate) fn exists(server: &Server, key: &str) -> bool {
    server.cmd(&["EXISTS", key]).unwrap()
}

/// Checks that an error names this problem, and does not show the parts `secret` and `123` of the
/// URL.
pub(crate) fn assert_url_problem(url: &str, error: impl std::error::Error, problem: UrlProblem) {
    assert_eq!(
        error.to_string(),
        UrlError::from(problem).to_string(),
        "{url}"
    );
    for shown in [error.to_string(), format!("{error:?}")] {
        assert!(!shown.contains("secret"), "{url}: {shown}");
        assert!(!shown.contains("123"), "{url}: {shown}");
    }
}

/// Whether the node grants a lock on a new resource.
pub(crate) async fn grants_lock(node: &dyn LockNode) -> bool {
    let name = resource(&format!("probe:{:?}", Instant::now()));
    matches!(
        node.acquire(&name, &token("probe"), ttl(HOUR)).await,
        Ok(Vote::Granted { .. })
    )
}

/// Subscribes with a node that may time out on a busy machine.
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

/// Polls a future this many times, and drops it. Returns whether it had finished.
///
/// After the first 20 polls, the future is polled only when it is woken. So a slow server needs no
/// more polls than a fast one.
pub(crate) async fn poll_and_drop<T>(call: impl Future<Output = T>, polls: usize) -> bool {
    let mut call = pin!(call);
    let early = polls.min(20);
    for _ in 0..early {
        if futures::poll!(&mut call).is_ready() {
            return true;
        }
        tokio::task::yield_now().await;
    }
    let mut left = polls - early;
    left > 0
        && poll_fn(|context| {
            left -= 1;
            let is_done = call.as_mut().poll(context).is_ready();
            if is_done || left == 0 {
                Poll::Ready(is_done)
            } else {
                Poll::Pending
            }
        })
        .await
}

/// Restarts the server. The first request after that must succeed.
pub(crate) async fn assert_grants_after_restart(node: &dyn LockNode, mut server: Server) {
    let restarted = tokio::task::spawn_blocking(move || {
        server.restart().unwrap();
        server
    });
    let _server = restarted.await.unwrap();
    // A node checks its connection only after this time without a request, and a restart can be
    // faster.
    tokio::time::sleep(Duration::from_millis(100)).await;
    // Lets the tasks of the node see the end of the connection. The runtime must have only this
    // thread.
    for _ in 0..20 {
        tokio::task::yield_now().await;
    }
    let vote = node.acquire(&resource("r"), &token("t"), ttl(HOUR)).await;
    assert_eq!(vote.unwrap(), Vote::granted());
}

/// A server that is loading its append-only file, for about 20 seconds or until [`load_quickly`].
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
    // This fails before Redis 7, where the configuration cannot be changed while the server is
    // loading.
    let _ = server.cmd::<()>(&["CONFIG", "SET", "key-load-delay", "0"]);
}

/// Creates this many locks. Their resources are the prefix and a number.
///
/// A single script for all of them could take longer than the timeout of the testkit.
pub(crate) fn create_locks(server: &Server, prefix: &str, locks: usize) {
    const PIECE: usize = 25_000;
    let script = "for i = ARGV[2], ARGV[3] do \
                  redis.call('SET', ARGV[1] .. i, 't' .. i, 'PX', 600000) end";
    for first in (1..=locks).step_by(PIECE) {
        let last = locks.min(first + PIECE - 1);
        let first = first.to_string();
        let last = last.to_string();
        server
            .cmd::<()>(&["EVAL", script, "0", prefix, &first, &last])
            .unwrap();
    }
}

/// The resources and tokens of all locks with this prefix.
pub(crate) async fn list_locks(node: &dyn LockNode, prefix: &str) -> BTreeMap<String, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut from = None;
    loop {
        let page = node.list(prefix, from.as_ref()).await.unwrap();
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
        from = page.next;
        if from.is_none() {
            return found;
        }
    }
}

/// Calls `probe` until it returns `true`. Panics after `limit`.
pub(crate) async fn until<F, P>(limit: Duration, mut probe: P)
where
    F: Future<Output = bool>,
    P: FnMut() -> F,
{
    let start = Instant::now();
    loop {
        let done = probe().await;
        assert!(start.elapsed() < limit, "not within {limit:?}");
        if done {
            return;
        }
        let pause =
            (start.elapsed() / 10).clamp(Duration::from_millis(2), Duration::from_millis(50));
        tokio::time::sleep(pause).await;
    }
}

/// The time limit for a node to vote again after an outage.
///
/// A reconnect takes a fraction of a second. A node that waits for its own timeout takes
/// [`TEST_TIMEOUT`].
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// A TTL in milliseconds that does not end during a test.
pub(crate) const HOUR: u64 = 3_600_000;

pub(crate) const MINUTE: i64 = 60_000;

/// A node for the user `u`, which may use all keys and has these further rules.
pub(crate) fn user(adapter: Adapter, server: &Server, rules: &[&str]) -> AnyNode {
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

/// Makes the server record all further commands in its slow log.
pub(crate) fn record_commands(server: &Server) {
    for (name, value) in [
        ("slowlog-max-len", "100000"),
        ("slowlog-log-slower-than", "0"),
    ] {
        server.cmd::<()>(&["CONFIG", "SET", name, value]).unwrap();
    }
    server.cmd::<()>(&["SLOWLOG", "RESET"]).unwrap();
}

/// The words of the recorded commands that have this name and this argument, the latest first.
pub(crate) fn recorded(server: &Server, name: &str, argument: &str) -> Vec<Vec<String>> {
    let log: Vec<(u64, u64, u64, Vec<String>, String, String)> =
        server.cmd(&["SLOWLOG", "GET", "100000"]).unwrap();
    log.into_iter()
        .map(|entry| entry.3)
        .filter(|words| words[0] == name && words.iter().any(|word| word == argument))
        .collect()
}

/// Starts more requests than a client library has places, and stops polling them. The node must
/// still answer another one.
pub(crate) async fn assert_unpolled_requests_do_not_block(node: &impl LockNode) {
    let name = resource("r");
    node.inspect(&name).await.unwrap();
    let mut unpolled: Vec<_> = (0..500).map(|_| node.inspect(&name)).collect();
    for request in &mut unpolled {
        assert!(futures::poll!(tokio::task::coop::unconstrained(request)).is_pending());
    }
    node.inspect(&name).await.unwrap();
}
