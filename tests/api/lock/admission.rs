//! Tests how requests in the admission queue time out, fail and get cancelled, against in-memory
//! nodes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use futures::{
    FutureExt, TryFutureExt,
    future::{BoxFuture, join_all},
};
use redlock_testkit::{Fault, RequestKind};
use redlocks::{Error, Guard, Redlock};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::{Instant, sleep, timeout};

use crate::support::{MS, Nodes, SECOND, paused_runtime};

/// The number of requests that a new client sends before it starts queueing them.
const INITIAL_LIMIT: usize = 8;

#[tokio::test(start_paused = true)]
async fn queue_keeps_moving_while_unpolled_attempts_fill_the_limit() {
    let nodes = Nodes::new(1);
    let redlock = nodes.redlock();
    let _stalled = stall_attempts(&nodes, &redlock, INITIAL_LIMIT);
    // Fast responses would raise the limit.
    nodes.0[0].set_rule(|_, _| Fault::DelayReply(30 * MS));

    for name in ["first", "second", "third"] {
        drop(redlock.lock(name).timeout(SECOND).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_reports_overload_only_if_the_attempt_was_never_sent() {
    // One request from the queue is always allowed in flight, even over the limit.
    for (ahead, is_overloaded) in [(INITIAL_LIMIT, false), (INITIAL_LIMIT + 1, true)] {
        let nodes = Nodes::new(1);
        let redlock = nodes.redlock();
        let _stalled = stall_attempts(&nodes, &redlock, ahead);
        nodes.script(0, RequestKind::Acquire, Fault::Hang);

        let error = redlock.lock("r").timeout(20 * MS).await.unwrap_err();
        let Error::TimedOut { last, .. } = error else {
            panic!("expected a timeout, got {error}");
        };
        assert_eq!(matches!(*last, Error::Overloaded), is_overloaded, "{last}");
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_bounds_a_try_that_is_stuck_in_the_queue() {
    type Try = fn(&Redlock, Duration) -> BoxFuture<'static, Result<(), Error>>;
    let tries: [(&str, Try); 5] = [
        ("try_acquire", |redlock, limit| {
            let lock = redlock.lock("r").timeout(limit);
            lock.try_acquire().map_ok(drop).boxed()
        }),
        ("try_run", |redlock, limit| {
            let lock = redlock.lock("r").timeout(limit);
            lock.try_run(async |_| ()).map_ok(drop).boxed()
        }),
        ("semaphore", |redlock, limit| {
            let semaphore = redlock.semaphore("r", 2).timeout(limit);
            semaphore.try_acquire().map_ok(drop).boxed()
        }),
        ("try_read", |redlock, limit| {
            let lock = redlock.rw_lock("r").timeout(limit);
            lock.try_read().map_ok(drop).boxed()
        }),
        ("try_write", |redlock, limit| {
            let lock = redlock.rw_lock("r").timeout(limit);
            lock.try_write().map_ok(drop).boxed()
        }),
    ];
    for (name, try_lock) in tries {
        let nodes = Nodes::new(1);
        let redlock = nodes.redlock();
        let _stalled = stall_attempts(&nodes, &redlock, INITIAL_LIMIT + 1);

        let start = Instant::now();
        let result = try_lock(&redlock, 20 * MS).await;
        assert_eq!(start.elapsed(), 20 * MS, "{name}: {result:?}");
        let is_timeout = matches!(result, Err(Error::TimedOut { .. }));
        assert!(is_timeout, "{name}: {result:?}");

        // The try never left the queue, and isn't sent once the queue moves again.
        sleep(SECOND).await;
        let calls = nodes.memory(0).calls();
        assert_eq!((calls.acquire, calls.inspect), (0, 0), "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn flush_waits_for_cleanup_of_cancelled_queued_attempt() {
    let nodes = Nodes::new(1);
    let redlock = nodes.redlock();
    let _stalled = stall_attempts(&nodes, &redlock, INITIAL_LIMIT);
    nodes.script(0, RequestKind::Acquire, Fault::DelayReply(30 * MS));

    timeout(10 * MS, redlock.lock("r")).await.unwrap_err();
    assert_eq!(nodes.count_keys(), 1);
    nodes.assert_clean(&redlock).await;
}

/// In a cluster, one master can be down while the others keep serving their keys.
#[tokio::test(start_paused = true)]
async fn failure_of_one_resource_does_not_fail_queued_attempts() {
    for fault in [Fault::Hang, Fault::DropRequest] {
        let nodes = Nodes::new(1);
        // This is the first attempt to be sent from the queue, so the rest are waiting behind it.
        let broken = INITIAL_LIMIT;
        nodes.0[0].set_rule(move |_, resource| {
            if resource.as_str() == broken.to_string() {
                fault
            } else {
                Fault::DelayReply(15 * MS)
            }
        });

        let mut results = burst(&nodes.redlock()).await;
        results.remove(broken).unwrap_err();
        for result in results {
            assert!(matches!(result, Ok(Some(_))), "{fault:?}: {result:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn queued_reads_detect_quorum_loss_within_one_node_timeout() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.memory(0).hang();
    nodes.memory(1).hang();

    let start = Instant::now();
    let results = join_all((0..100).map(|_| redlock.is_locked("r"))).await;
    assert!(results.iter().all(Result::is_err), "{results:?}");
    assert_eq!(start.elapsed(), 50 * MS);
}

#[tokio::test(start_paused = true)]
async fn queued_attempt_blames_only_the_nodes_that_caused_quorum_loss() {
    let nodes = Nodes::new(3);
    nodes.memory(0).hang();
    nodes.memory(1).hang();

    let error = burst(&nodes.redlock()).await.pop().unwrap().unwrap_err();
    assert_eq!(
        error.report().unwrap().to_string(),
        "0 of 3 nodes granted, 2 needed; a timed out after 50 ms; b timed out after 50 ms"
    );
}

#[tokio::test(start_paused = true)]
async fn node_timeout_throttles_the_next_burst() {
    let nodes = Nodes::new(1);
    let redlock = nodes.redlock();
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    nodes.0[0].set_rule(move |kind, _| {
        if kind == RequestKind::Acquire {
            counter.fetch_add(1, Ordering::Relaxed);
        }
        Fault::Hang
    });

    // Each burst sends up to the limit, plus one request from the queue.
    for limit in [INITIAL_LIMIT, 1] {
        burst(&redlock).await;
        assert_eq!(requests.swap(0, Ordering::Relaxed), limit + 1);
    }
}

/// Uses a small stack, which would overflow if each discarded request recursed into the next.
#[test]
fn runtime_shutdown_fails_a_long_queue_without_overflowing_the_stack() {
    let runtime = paused_runtime();
    let nodes = Nodes::new(1);
    let redlock = nodes.redlock();
    let mut attempts = runtime.block_on(async {
        let attempts = stall_attempts(&nodes, &redlock, 2_000);
        sleep(MS).await;
        attempts
    });

    let small_stack = thread::Builder::new().stack_size(256 * 1024);
    small_stack.spawn(|| drop(runtime)).unwrap().join().unwrap();
    let result = attempts.pop().unwrap().now_or_never();
    assert!(
        matches!(result, Some(Err(Error::NoRuntime(_)))),
        "{result:?}"
    );
}

type AttemptResult = Result<Option<Guard>, Error>;

/// Starts `count` attempts that get no response. They can't time out while they aren't polled.
fn stall_attempts(
    nodes: &Nodes,
    redlock: &Redlock,
    count: usize,
) -> Vec<BoxFuture<'static, AttemptResult>> {
    let stall = |number| {
        nodes.script(0, RequestKind::Acquire, Fault::Hang);
        let mut attempt = redlock
            .lock(format!("stalled{number}"))
            .try_acquire()
            .boxed();
        assert!(attempt.as_mut().now_or_never().is_none());
        attempt
    };
    (0..count).map(stall).collect()
}

/// Concurrently tries to acquire 100 locks, each named after its index, and waits for cleanup.
async fn burst(redlock: &Redlock) -> Vec<AttemptResult> {
    let try_lock = |number: usize| redlock.lock(number.to_string()).try_acquire();
    let results = join_all((0..100).map(try_lock)).await;
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    results
}
