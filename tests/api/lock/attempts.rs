//! Every outcome of an attempt. No outcome may leave a key behind.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    task::Poll,
};

use super::custom_node::CustomNode;
use crate::support::{MS, Nodes, SECOND, VALIDITY};
use futures::{FutureExt, future::join_all};
use redlock_testkit::{Fault, MemoryNode, RequestKind};
use redlocks::{
    Error, Guard, Redlock, ReleaseOutcome, Retry,
    node::{Delivery, FailureKind, Ttl, Vote},
    settings::RestartPolicy,
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::{Instant, advance, sleep};

#[tokio::test(start_paused = true)]
async fn all_nodes_grant_the_lock() {
    let nodes = Nodes::new(5);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    assert_eq!(nodes.count_keys(), 5);
    assert_eq!(guard.remaining(), VALIDITY);
    let release = guard.release().await;
    assert_eq!(release.outcome(), ReleaseOutcome::Released);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn another_client_holds_the_lock() {
    let nodes = Nodes::new(5);
    let redlock = nodes.redlock();
    nodes.occupy([0, 1, 2], "r", SECOND).await;
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_none());
    // The attempt has already released its own keys, so that the next one can succeed.
    assert_eq!(
        nodes
            .tokens("r")
            .iter()
            .filter(|token| token.is_some())
            .count(),
        3
    );
    nodes.vacate([0, 1, 2], "r").await;
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn too_many_nodes_fail() {
    let nodes = Nodes::new(5);
    let redlock = nodes.redlock();
    for node in [1, 3, 4] {
        nodes.memory(node).crash();
    }
    let error = redlock.lock("r").try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn all_replies_are_lost() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    for node in 0..3 {
        nodes.script(node, RequestKind::Acquire, Fault::DropReply);
    }
    let error = redlock.lock("r").try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn a_request_that_was_not_sent_is_not_released() {
    let nodes = Nodes::new(1);
    let redlock = nodes.redlock();
    let fault = Fault::Fail {
        kind: FailureKind::Unreachable,
        delivery: Delivery::NotSent,
    };
    nodes.script(0, RequestKind::Acquire, fault);
    redlock.lock("r").try_acquire().await.unwrap_err();
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(nodes.memory(0).calls().total(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_lock_is_granted_too_late() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    for node in 0..3 {
        nodes.script(node, RequestKind::Acquire, Fault::DelayReply(10 * MS));
    }
    let lock = redlock.lock("r");
    let mut attempt = pin!(lock.try_acquire());
    assert!((&mut attempt).now_or_never().is_none());
    // Pause the process past the validity but within the TTL. The replies are waiting when it
    // resumes.
    advance(VALIDITY + MS).await;
    let error = attempt.await.unwrap_err();
    assert!(matches!(error, Error::TooSlow(_)), "{error}");
    assert!(
        error.to_string().contains("the quorum responded too late"),
        "{error}"
    );
    assert_eq!(nodes.count_keys(), 0);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn the_timeout_passes_while_nodes_hang() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    for node in 0..3 {
        nodes.memory(node).hang();
    }
    let start = Instant::now();
    let error = redlock.lock("r").timeout(20 * MS).await.unwrap_err();
    assert_eq!(start.elapsed(), 20 * MS);
    let Error::TimedOut { last, timeout, .. } = &error else {
        panic!("{error}")
    };
    assert_eq!(*timeout, 20 * MS);
    assert!(matches!(**last, Error::Unavailable(_)), "{error}");
    assert!(!error.is_contended());
    // The nodes resume and grant the lock late, so their keys must be released.
    for node in 0..3 {
        nodes.memory(node).resume();
    }
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn the_timeout_passes_while_another_client_holds_the_lock() {
    let nodes = Nodes::new(3);
    let _held = nodes.redlock().lock("r").await.unwrap();
    let another = nodes.redlock();
    let error = another.lock("r").timeout(20 * MS).await.unwrap_err();
    assert!(matches!(error, Error::TimedOut { .. }), "{error}");
    assert!(error.is_contended());
}

#[tokio::test(start_paused = true)]
async fn a_guard_can_be_dropped_on_any_thread() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    drop(redlock.lock("r").await.unwrap());
    nodes.assert_clean(&redlock).await;

    let guard = redlock.lock("r").await.unwrap();
    std::thread::spawn(move || drop(guard)).join().unwrap();
    nodes.assert_clean(&redlock).await;

    let guard = redlock.lock("r").await.unwrap();
    let panicked = std::thread::spawn(move || {
        let _guard = guard;
        panic!("while the guard is held");
    });
    panicked.join().unwrap_err();
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn a_failure_after_the_decision_turns_a_refusal_into_an_outage() {
    let nodes = Nodes::new(5);
    // One refusal and two failures decide the attempt. The third failure is known at the same time.
    nodes.occupy([0], "r", 60 * SECOND).await;
    for node in 1..4 {
        nodes.memory(node).crash();
    }
    let error = nodes.redlock().lock("r").try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn queued_tries_fail_with_the_timeout_of_a_running_one() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    for node in &nodes.0 {
        node.set_rule(|_, _| Fault::Hang);
    }
    let start = Instant::now();
    let (earlier, later) = futures::join!(burst(&redlock, "earlier"), async {
        sleep(25 * MS).await;
        burst(&redlock, "later").await
    });
    assert!(earlier.iter().chain(&later).all(is_unavailable));
    assert_eq!(start.elapsed(), 50 * MS);
}

/// Requests time out while the runtime is blocked, but that is only noticed afterwards. By then, new
/// calls may wait behind them in the admission queue.
#[tokio::test(start_paused = true)]
async fn a_try_after_a_blocked_runtime_does_not_fail_with_an_earlier_timeout() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    for node in &nodes.0 {
        node.set_rule(|_, _| Fault::Hang);
    }
    let mut earlier = pin!(burst(&redlock, "earlier"));
    assert!(futures::poll!(&mut earlier).is_pending());
    // The runtime is blocked: time passes, but nothing polls the calls.
    advance(SECOND).await;
    for node in &nodes.0 {
        node.heal();
    }

    // In this order, the new calls join the queue before the earlier ones notice their timeout.
    let (later, earlier) = futures::join!(burst(&redlock, "later"), earlier);
    assert!(earlier.iter().all(is_unavailable));
    for result in later {
        assert!(result.unwrap().is_some());
    }
}

/// Tries more locks than a new client admits at once.
async fn burst(redlock: &Redlock, prefix: &str) -> Vec<Result<Option<Guard>, Error>> {
    let try_lock = |number| redlock.lock(format!("{prefix}{number}")).try_acquire();
    join_all((0..20).map(try_lock)).await
}

const fn is_unavailable(result: &Result<Option<Guard>, Error>) -> bool {
    matches!(result, Err(Error::Unavailable(_)))
}

/// An error returned from `main` is printed with `Debug`.
#[tokio::test(start_paused = true)]
async fn debug_and_display_print_the_same_sentence() {
    let nodes = Nodes::new(3);
    for node in 0..3 {
        nodes.memory(node).crash();
    }
    let error = nodes.redlock().lock("r").try_acquire().await.unwrap_err();
    assert!(
        error.to_string().starts_with("could not acquire \"r\""),
        "{error}"
    );
    assert_eq!(format!("{error:?}"), error.to_string());
}

#[tokio::test(start_paused = true)]
async fn a_dropped_lock_can_be_tried_at_once() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    for _ in 0..3 {
        drop(redlock.lock("r").try_acquire().await.unwrap().unwrap());
    }
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn a_lock_waits_until_a_quarantine_has_passed() {
    let nodes = Nodes::new(3);
    for node in 0..3 {
        let max_ttl = Ttl::new(60 * SECOND).unwrap();
        nodes
            .memory(node)
            .restart_policy(RestartPolicy::Quarantine { max_ttl });
        nodes.memory(node).crash_with_data_loss();
        nodes.memory(node).restart();
    }
    let redlock = nodes.redlock();
    let start = Instant::now();
    let guard = redlock.lock("r").await.unwrap();
    assert!(start.elapsed() > 60 * SECOND, "{:?}", start.elapsed());
    guard.release().await;
    nodes.assert_clean(&redlock).await;
}

#[test]
fn a_guard_may_outlive_its_runtime_and_the_redlock_works_in_the_next() {
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_time().start_paused(true).build().unwrap()
    };
    let first = runtime();
    let nodes = first.block_on(async { Nodes::new(3) });
    let redlock = nodes.redlock();
    let guard = first.block_on(async { redlock.lock("r").await.unwrap() });
    drop(first);
    // The lock is released, as at the end of a program.
    drop(guard);
    assert_eq!(nodes.count_keys(), 0);

    let second = runtime();
    second.block_on(async {
        drop(redlock.lock("other").await.unwrap());
        assert!(redlock.flush(FLUSH_TIMEOUT).await);
        assert_eq!(nodes.tokens("other"), [None, None, None]);
    });
}

#[test]
fn without_a_runtime_no_request_is_sent() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let error = futures::executor::block_on(redlock.lock("r").into_future()).unwrap_err();
    assert!(matches!(error, Error::NoRuntime(_)), "{error}");
    assert_eq!(nodes.memory(0).calls().total(), 0);
}

#[test]
fn without_timers_no_request_is_sent() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let error = runtime
        .block_on(redlock.lock("r").try_acquire())
        .unwrap_err();
    assert!(matches!(error, Error::NoRuntime(_)), "{error}");
    assert_eq!(nodes.memory(0).calls().total(), 0);
    // The redlock works on another runtime with timers.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    runtime.block_on(async { drop(redlock.lock("r").try_acquire().await.unwrap().unwrap()) });
}

#[tokio::test(start_paused = true)]
async fn a_node_that_panics_has_no_vote_and_is_released() {
    for after_granting in [false, true] {
        let nodes = Nodes::new(2);
        let memory = MemoryNode::named("inner");
        let acquires = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&acquires);
        let panicking = CustomNode::new("panics", memory.clone(), move |operation, answer| {
            if operation != RequestKind::Acquire {
                return answer;
            }
            count.fetch_add(1, Ordering::Relaxed);
            async move {
                if after_granting {
                    answer.await?;
                    sleep(5 * MS).await;
                }
                panic!("a node that panics");
            }
            .boxed()
        });
        let redlock = nodes.builder().node(panicking).ttl(SECOND).build().unwrap();
        let guard = redlock.lock("r").await.unwrap();
        sleep(10 * MS).await;
        guard.release().await;
        nodes.assert_clean(&redlock).await;
        assert!(memory.keys().is_empty());

        nodes.memory(0).crash();
        let error = redlock.lock("r").try_acquire().await.unwrap_err();
        assert!(matches!(error, Error::Unavailable(_)), "{error}");
        assert!(
            error
                .to_string()
                .ends_with("panics failed: the node panicked"),
            "{error}"
        );
        nodes.memory(0).restart();
        nodes.assert_clean(&redlock).await;
        assert!(memory.keys().is_empty());
        assert_eq!(acquires.load(Ordering::Relaxed), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn each_attempt_has_a_new_token() {
    let nodes = Nodes::new(1);
    let redlock = nodes.redlock();
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..100 {
        let guard = redlock.lock("r").await.unwrap();
        assert_eq!(nodes.tokens("r"), [Some(guard.token().clone())]);
        assert!(seen.insert(guard.token().clone()));
        guard.release().await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_validity_starts_with_the_successful_attempt() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.occupy([0, 1], "r", 300 * MS).await;
    let retry = Retry::fixed(100 * MS).jitter(0.0).unwrap();
    let start = Instant::now();
    let guard = redlock.lock("r").retry(retry).await.unwrap();
    assert!(start.elapsed() >= 300 * MS);
    assert_eq!(guard.remaining(), VALIDITY);
    drop(guard);
    nodes.assert_clean(&redlock).await;
}

#[test]
fn dropping_a_call_after_its_runtime_has_ended_polls_no_node() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let polls_outside = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&polls_outside);
    // Timers panic when they are polled outside of their runtime, so the node counts such polls
    // instead.
    let inner = runtime.block_on(async { MemoryNode::named("inner") });
    let node = CustomNode::new("c", inner, move |_, _| {
        let count = Arc::clone(&count);
        async move {
            let mut timer = pin!(sleep(SECOND));
            std::future::poll_fn(|context| {
                if tokio::runtime::Handle::try_current().is_err() {
                    count.fetch_add(1, Ordering::Relaxed);
                    return Poll::Pending;
                }
                timer.as_mut().poll(context)
            })
            .await;
            Ok(Vote::not_held())
        }
        .boxed()
    });
    let nodes = runtime.block_on(async { Nodes::new(2) });
    let redlock = nodes.builder().node(node).ttl(60 * SECOND).build().unwrap();
    let guard = runtime
        .block_on(redlock.lock("held").into_future())
        .unwrap();
    for hung in [0, 1] {
        nodes.memory(hung).hang();
    }
    let lock = redlock.lock("r");
    let lease = guard.lease();
    let mut acquire = Box::pin(lock.clone().into_future());
    let mut extend = Box::pin(guard.extend(60 * SECOND));
    let mut release = Box::pin(redlock.release(&lease));
    runtime.block_on(async {
        assert!(acquire.as_mut().now_or_never().is_none());
        assert!(extend.as_mut().now_or_never().is_none());
        assert!(release.as_mut().now_or_never().is_none());
    });
    drop(runtime);
    drop(acquire);
    drop(extend);
    drop(release);
    assert_eq!(polls_outside.load(Ordering::Relaxed), 0);
}

/// A request reuses the timer of an earlier request, which had another deadline.
#[tokio::test(start_paused = true)]
async fn a_node_timeout_does_not_depend_on_earlier_requests() {
    for (earlier_ttl, pause) in [(200 * MS, 10 * MS), (200 * MS, SECOND), (60 * SECOND, MS)] {
        let nodes = Nodes::new(1);
        let redlock = nodes.builder().build().unwrap();
        nodes.script(0, RequestKind::Acquire, Fault::DelayReply(MS));
        let _held = redlock.lock("earlier").ttl(earlier_ttl).await.unwrap();
        sleep(pause).await;
        nodes.memory(0).hang();
        let start = Instant::now();
        redlock.lock("r").try_acquire().await.unwrap_err();
        assert_eq!(start.elapsed(), 2 * SECOND);
    }
}
