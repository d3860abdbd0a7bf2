//! Helpers for the tests of all Redis adapters.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    task::Poll,
    time::{Duration, Instant},
};

use futures::stream::BoxStream;
use redlock_core::{
    Delivery, FailureKind, KeyState, LockNode, Notification, Resource, Token, Ttl, Vote,
};
use redlock_redis::{UrlError, UrlProblem};
use redlock_testkit::NodeExt;
use redlocks_tests::server::{Options, Server, Stopwatch, without_pauses};

/// rustls cannot choose a provider by itself in a build with all features.
pub(crate) fn install_crypto_provider() {
    // This fails if another test has installed it.
    #[cfg(feature = "tls-ring")]
    let _ = rustls::crypto::ring::default_provider().install_default();
}

pub(crate) fn resource(name: &str) -> Resource {
    Resource::new(name).unwrap()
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
pub(crate) fn expect_problem(url: &str, error: UrlError, problem: UrlProblem) {
    assert_eq!(error.problem(), problem, "{url}");
    for shown in [
        error.to_string(),
        format!("{error:?}"),
        error.at(1).to_string(),
    ] {
        assert!(!shown.contains("secret"), "{url}: {shown}");
        assert!(!shown.contains("123"), "{url}: {shown}");
    }
}

/// Whether the node grants a lock on a new resource.
pub(crate) async fn votes(node: &dyn LockNode) -> bool {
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
    let (name, start) = (resource(name), Instant::now());
    loop {
        match node.subscribe(&name).await {
            Ok(notifications) => return notifications,
            Err(error) => assert!(start.elapsed() < PATIENCE, "{error}"),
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

/// Cancels a lock's requests after every possible number of polls, and calls `check` each time.
/// Releasing the lock must always work afterwards.
pub(crate) async fn drop_requests_at_any_poll(node: &dyn LockNode, check: impl Fn()) {
    let (name, mine, theirs) = (resource("r"), token("mine"), token("theirs"));
    for polls in 0..10_000 {
        let all_finished = [
            poll_and_drop(node.acquire(&name, &mine, ttl(60_000)), polls).await,
            poll_and_drop(node.acquire(&name, &theirs, ttl(60_000)), polls).await,
            poll_and_drop(node.extend(&name, &mine, ttl(90_000)), polls).await,
            poll_and_drop(node.inspect(&name), polls).await,
            poll_and_drop(node.release(&name, &mine), polls).await,
        ] == [true; 5];
        // Earlier requests are carried out before these.
        node.release(&name, &mine).await.unwrap();
        node.release(&name, &theirs).await.unwrap();
        assert_eq!(node.inspect(&name).await.unwrap(), KeyState::Free);
        check();
        if all_finished {
            return;
        }
    }
    panic!("the requests never finish");
}

/// Restarts the server. The first request after that must succeed.
pub(crate) async fn restart_costs_no_vote(node: &dyn LockNode, mut server: Server) {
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

/// Kills a suspended server that has not answered a request. The request must fail at once.
pub(crate) async fn death_ends_a_request(node: &dyn LockNode, mut server: Server) {
    let (name, mine) = (resource("r"), token("t"));
    let mut acquire = pin!(node.acquire(&name, &mine, ttl(HOUR)));
    for _ in 0..20 {
        assert!(futures::poll!(&mut acquire).is_pending());
        tokio::task::yield_now().await;
    }
    server.kill();
    // The node must report the closed connection instead of waiting for its timeout.
    let error = acquire.await.unwrap_err();
    assert_eq!(error.kind(), FailureKind::Closed, "{error}");
    assert_eq!(error.delivery(), Delivery::Unknown);
}

/// Closes the connections of a node repeatedly. The node votes again within a second each time.
pub(crate) async fn close_connections_repeatedly(node: &dyn LockNode, server: &Server) {
    for _ in 0..20 {
        assert!(votes(node).await);
        server
            .cmd::<()>(&["CLIENT", "KILL", "TYPE", "normal"])
            .unwrap();
        until(RETURN, || votes(node)).await;
    }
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
        let (first, last) = (first.to_string(), last.to_string());
        server
            .cmd::<()>(&["EVAL", script, "0", prefix, &first, &last])
            .unwrap();
    }
}

/// Calls `probe` until it returns `true`. Panics after `limit`, with extra time allowed on a busy
/// machine.
pub(crate) async fn until<F, P>(limit: Duration, mut probe: P) -> Duration
where
    F: Future<Output = bool>,
    P: FnMut() -> F,
{
    // A stopwatch needs a thread, and would not lengthen a long limit.
    let (start, watch) = (Instant::now(), (limit < PATIENCE).then(Stopwatch::start));
    loop {
        let done = probe().await;
        let is_late = watch
            .as_ref()
            .map_or(start.elapsed() > limit, |watch| watch.exceeds(limit));
        assert!(!is_late, "not within {limit:?}");
        if done {
            return start.elapsed();
        }
        let pause =
            (start.elapsed() / 10).clamp(Duration::from_millis(2), Duration::from_millis(50));
        tokio::time::sleep(pause).await;
    }
}

/// Runs a test that depends on a short time, and repeats it if it misses a time limit while the
/// machine pauses.
///
/// Some times cannot be set: a sentinel must answer within 500 ms.
pub(crate) fn without_long_pauses(test: impl AsyncFn()) {
    without_pauses(Duration::from_millis(100), || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().unwrap().block_on(test());
    });
}

/// Long enough for a busy machine. If a test reaches this timeout, something is wrong.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// The longest time until a node votes again after an outage.
pub(crate) const RETURN: Duration = Duration::from_secs(1);

/// A TTL in milliseconds that does not end during a test.
pub(crate) const HOUR: u64 = 3_600_000;
const MINUTE: i64 = 60_000;
