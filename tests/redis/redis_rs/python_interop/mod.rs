//! Verifies that `PythonLockNode` interoperates with Python processes running python-redis-lock,
//! against a real Redis server.
//!
//! `scripts/test --full` installs the package and points `REDLOCKS_PYTHON` at its directory.

mod program;

use std::time::{Duration, Instant};

use redlock_core::{KeyState, LockNode, Redlock, Refusal, Vote};
use redlock_testkit::NodeExt;
use redlocks::redis_rs::{PythonLockNode, RedisNode};
use redlocks_tests::{adapter::TEST_TIMEOUT, server::Server};

use self::program::Program;
use crate::support::{assert_eventually, pttl, resource, token, ttl};

fn node(server: &Server) -> PythonLockNode {
    let node = RedisNode::open(server.url()).unwrap();
    node.connect_timeout(TEST_TIMEOUT)
        .response_timeout(TEST_TIMEOUT)
        .into()
}

fn redlock(server: &Server) -> Redlock {
    let redlock = Redlock::builder().node(node(server));
    redlock
        .ttl(10 * TEST_TIMEOUT)
        .node_timeout(TEST_TIMEOUT)
        .build()
        .unwrap()
}

/// Returns the lock's remaining TTL, as reported by a refused acquire.
async fn remaining_ttl(node: &PythonLockNode) -> Option<Duration> {
    match node
        .acquire(&resource("r"), &token("other"), ttl(1_000))
        .await
        .unwrap()
    {
        Vote::Refused(Refusal::HeldByAnother { remaining, .. }) => remaining,
        other => panic!("expected `HeldByAnother`, got {other:?}"),
    }
}

async fn acquire(node: &PythonLockNode) {
    let vote = node
        .acquire(&resource("r"), &token("mine"), ttl(60_000))
        .await
        .unwrap();
    assert_eq!(vote, Vote::granted());
}

async fn release(node: &PythonLockNode) {
    let reply = node
        .release_and_notify(&resource("r"), &token("mine"))
        .await
        .unwrap();
    assert_eq!(reply, Vote::granted());
}

/// Waits until exactly `count` connections are blocked waiting for a signal.
async fn wait_until_blocked(server: &Server, count: u64) {
    let waits = format!("blocked_clients:{count}\r\n");
    assert_eventually(TEST_TIMEOUT, async || {
        server
            .cmd::<String>(&["INFO", "clients"])
            .unwrap()
            .contains(&waits)
    })
    .await;
}

fn assert_one_signal(server: &Server) {
    let keys = server.keys().unwrap();
    let signals: u64 = server.cmd(&["LLEN", "lock-signal:r"]).unwrap();
    let remaining_ttl = pttl(server, "lock-signal:r");
    assert!(keys.iter().all(|key| key == "lock-signal:r"), "{keys:?}");
    assert_eq!(signals, 1);
    assert!((1..=1_000).contains(&remaining_ttl), "{remaining_ttl}");
}

#[tokio::test]
#[ignore = "needs python-redis-lock"]
async fn mutual_exclusion_holds_between_rust_and_python() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let mut python = Program::start(&server, "expire=60").await;
    acquire(&node).await;
    assert_eq!(
        python.evaluate("lock.acquire(blocking=False)").await,
        "False"
    );
    assert_eq!(python.evaluate("lock.locked()").await, "True");
    assert_eq!(python.evaluate("lock.get_owner_id()").await, "'mine'");
    assert_eq!(
        python.evaluate("lock.release()").await,
        "raised NotAcquired"
    );
    release(&node).await;
    assert_one_signal(&server);
    assert_eq!(
        python.evaluate("lock.acquire(blocking=False)").await,
        "True"
    );
    let remaining_ttl = remaining_ttl(&node).await.unwrap();
    assert!(
        (Duration::from_secs(50)..=Duration::from_secs(60)).contains(&remaining_ttl),
        "{remaining_ttl:?}"
    );
    let refused = node.release(&resource("r"), &token("mine")).await.unwrap();
    assert!(
        matches!(refused, Vote::Refused(Refusal::HeldByAnother { .. })),
        "{refused:?}"
    );
    assert_eq!(python.evaluate("lock.release()").await, "None");
    assert_one_signal(&server);
    acquire(&node).await;
}

#[tokio::test]
#[ignore = "needs python-redis-lock"]
async fn rust_release_wakes_python_waiter() {
    let server = Server::start().unwrap();
    // The lock has no expiry, so only a signal can wake the Python program.
    let node = node(&server);
    let mut python = Program::start(&server, "").await;
    // Release both with and without a notification.
    for notify in [true, false] {
        acquire(&node).await;
        python.start_expression("lock.acquire()").await;
        wait_until_blocked(&server, 1).await;
        if notify {
            release(&node).await;
        } else {
            let vote = node.release(&resource("r"), &token("mine")).await.unwrap();
            assert_eq!(vote, Vote::granted());
        }
        assert_eq!(python.result().await, "True");
        assert_eq!(
            remaining_ttl(&node).await,
            None,
            "expected no expiry on a lock created without `expire`"
        );
        assert_eq!(server.keys().unwrap(), ["lock:r"]);
        assert_eq!(python.evaluate("lock.release()").await, "None");
    }
}

#[tokio::test]
#[ignore = "needs python-redis-lock"]
async fn lock_expires_after_python_holder_crashes() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let mut python = Program::start(&server, "expire=6").await;
    assert_eq!(python.evaluate("lock.acquire()").await, "True");
    assert!(remaining_ttl(&node).await.unwrap() <= Duration::from_secs(6));
    python.kill().await;
    redlock(&server)
        .lock("r")
        .timeout(TEST_TIMEOUT)
        .await
        .unwrap()
        .release()
        .await;
}

#[tokio::test]
#[ignore = "needs python-redis-lock"]
async fn lock_renewed_by_python_stays_held() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let mut python = Program::start(&server, "expire=6, auto_renewal=True").await;
    assert_eq!(python.evaluate("lock.acquire()").await, "True");
    let start = Instant::now();
    while start.elapsed() < Duration::from_secs(9) {
        assert!(
            pttl(&server, "lock:r") > 100,
            "Python did not renew its lock"
        );
        assert!(remaining_ttl(&node).await.unwrap() <= Duration::from_secs(6));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(python.evaluate("lock.release()").await, "None");
    acquire(&node).await;
}

#[tokio::test]
#[ignore = "needs python-redis-lock"]
async fn either_side_can_extend_and_release_by_id() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let name = resource("r");
    acquire(&node).await;
    let mut python = Program::start(&server, "expire=90, id='mine'").await;
    assert_eq!(python.evaluate("lock.extend()").await, "None");
    assert!((60_001..=90_000).contains(&pttl(&server, "lock:r")));
    assert_eq!(python.evaluate("lock.release()").await, "None");
    assert_one_signal(&server);

    let mut python = Program::start(&server, "expire=60").await;
    assert_eq!(python.evaluate("lock.acquire()").await, "True");
    let id = python.evaluate("lock.id").await;
    let id = token(id.trim_matches('\''));
    let KeyState::Held { token, .. } = node.inspect(&name).await.unwrap() else {
        panic!("expected the lock to be held")
    };
    assert_eq!(token, id);
    assert_eq!(
        node.extend(&name, &id, ttl(90_000)).await.unwrap(),
        Vote::granted()
    );
    assert!((60_001..=90_000).contains(&pttl(&server, "lock:r")));
    let reply = node.release_and_notify(&name, &id).await.unwrap();
    assert_eq!(reply, Vote::granted());
    assert_one_signal(&server);
    assert_eq!(
        python.evaluate("lock.release()").await,
        "raised NotAcquired"
    );
}

#[tokio::test]
#[ignore = "needs python-redis-lock"]
async fn extensions_behave_as_in_python_but_never_shorten() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let name = resource("r");
    let mine = token("mine");
    let mut python = Program::start(&server, "expire=60, id='mine'").await;

    // The program does not hold the lock.
    assert_eq!(python.evaluate("lock.extend()").await, "raised NotAcquired");
    assert_eq!(
        node.extend(&name, &mine, ttl(60_000)).await.unwrap(),
        Vote::not_held()
    );
    server
        .cmd::<()>(&["SET", "lock:r", "theirs", "PX", "30000"])
        .unwrap();
    assert_eq!(python.evaluate("lock.extend()").await, "raised NotAcquired");
    let refused = node.extend(&name, &mine, ttl(60_000)).await.unwrap();
    assert!(
        matches!(refused, Vote::Refused(Refusal::HeldByAnother { .. })),
        "{refused:?}"
    );

    // The program holds the lock, but the key has no expiry.
    server.cmd::<()>(&["SET", "lock:r", "mine"]).unwrap();
    assert_eq!(
        python.evaluate("lock.extend()").await,
        "raised NotExpirable"
    );
    assert_eq!(
        node.extend(&name, &mine, ttl(60_000)).await.unwrap(),
        Vote::granted()
    );
    assert_eq!(pttl(&server, "lock:r"), -1);

    // The program holds the lock, and the key has an expiry.
    server
        .cmd::<()>(&["SET", "lock:r", "mine", "PX", "30000"])
        .unwrap();
    assert_eq!(
        node.extend(&name, &mine, ttl(90_000)).await.unwrap(),
        Vote::granted()
    );
    assert_eq!(
        node.extend(&name, &mine, ttl(60_000)).await.unwrap(),
        Vote::granted()
    );
    assert!(
        (60_001..=90_000).contains(&pttl(&server, "lock:r")),
        "the node must not shorten the TTL"
    );
    assert_eq!(python.evaluate("lock.extend()").await, "None");
    assert!(
        (1..=60_000).contains(&pttl(&server, "lock:r")),
        "Python should have shortened the TTL"
    );
}

#[tokio::test]
#[ignore = "needs python-redis-lock"]
async fn either_side_can_reset_the_others_locks() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let mut python = Program::start(&server, "").await;
    acquire(&node).await;
    assert_eq!(python.evaluate("lock.reset()").await, "None");
    assert_one_signal(&server);
    acquire(&node).await;
    assert_eq!(
        python.evaluate("redis_lock.reset_all(client)").await,
        "None"
    );
    assert_eq!(server.keys().unwrap(), ["lock-signal:r"]);

    for all in [false, true] {
        acquire(&node).await;
        python.start_expression("lock.acquire()").await;
        wait_until_blocked(&server, 1).await;
        if all {
            assert_eq!(node.reset_all().await.unwrap(), 1);
        } else {
            assert!(node.reset(&resource("r")).await.unwrap().is_some());
        }
        assert_eq!(python.result().await, "True");
        // Python holds it now.
        assert!(node.reset(&resource("r")).await.unwrap().is_some());
        assert_eq!(
            python.evaluate("lock.release()").await,
            "raised NotAcquired"
        );
    }
}

/// Increments a counter non-atomically, so updates are lost unless the lock works.
const INCREMENT_LOOP: &str = "[(lock.acquire(), client.set('count', int(client.get('count') or 0) + 1), \
                     lock.release()) for _ in range(100)] and 'done'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs python-redis-lock"]
async fn concurrent_increments_in_rust_and_python_are_not_lost() {
    let server = Server::start().unwrap();
    // Python doesn't poll, so it relies on the other clients' signals.
    let mut programs = Vec::new();
    for _ in 0..2 {
        let mut program = Program::start(&server, "").await;
        program.start_expression(INCREMENT_LOOP).await;
        programs.push(program);
    }
    let work = (0..2).map(|_| {
        let redlock = redlock(&server);
        let client = redis::Client::open(server.url()).unwrap();
        tokio::spawn(async move {
            let config = redis::AsyncConnectionConfig::new()
                .set_connection_timeout(None)
                .set_response_timeout(None);
            let mut connection = client
                .get_multiplexed_async_connection_with_config(&config)
                .await
                .unwrap();
            let lock = redlock.lock("r");
            for _ in 0..100 {
                let guard = lock.clone().timeout(Duration::from_secs(60)).await.unwrap();
                let mut get = redis::cmd("GET");
                let count: Option<u64> =
                    get.arg("count").query_async(&mut connection).await.unwrap();
                let mut set = redis::cmd("SET");
                set.arg("count").arg(count.unwrap_or(0) + 1);
                set.query_async::<()>(&mut connection).await.unwrap();
                guard.release().await;
            }
        })
    });
    for outcome in futures::future::join_all(work).await {
        outcome.unwrap();
    }
    for program in &mut programs {
        assert_eq!(program.result().await, "'done'");
    }
    assert_eq!(server.cmd::<u64>(&["GET", "count"]).unwrap(), 400);
}

#[tokio::test]
#[ignore = "needs python-redis-lock"]
async fn lock_alternates_between_rust_and_python() {
    let server = Server::start().unwrap();
    let redlock = redlock(&server);
    let lock = redlock.lock("r");
    let mut python = Program::start(&server, "").await;
    for _ in 0..5 {
        let guard = lock.clone().timeout(TEST_TIMEOUT).await.unwrap();
        python.start_expression("lock.acquire()").await;
        wait_until_blocked(&server, 1).await;
        guard.release().await;
        assert_eq!(python.result().await, "True");
        let waiter_lock = redlock.lock("r");
        let attempts = server.calls("set").unwrap();
        let waiting = tokio::spawn(async move { waiter_lock.clone().timeout(TEST_TIMEOUT).await });
        assert_eventually(TEST_TIMEOUT, async || {
            server.calls("set").unwrap() > attempts
        })
        .await;
        assert_eq!(python.evaluate("lock.release()").await, "None");
        waiting.await.unwrap().unwrap().release().await;
    }
}
