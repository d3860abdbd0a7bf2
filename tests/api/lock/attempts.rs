//! Tests each outcome of an acquire attempt against in-memory nodes. None may leak a key.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    task::Poll,
    time::Duration,
};

use super::custom_node::CustomNode;
use crate::support::{MS, Nodes, SECOND, VALIDITY};
use futures::{FutureExt, future::join_all};
use redlock_testkit::{Fault, MemoryNode, RequestKind};
use redlocks::{
    Error, Guard, Redlock, ReleaseOutcome, Retry,
    node::{Delivery, FailureKind, Token, Ttl, Vote},
    settings::RestartPolicy,
};
use redlocks_tests::FLUSH_TIMEOUT;
use tokio::time::{Instant, advance, sleep};

#[tokio::test(start_paused = true)]
async fn acquire_succeeds_when_all_nodes_grant() {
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
async fn contended_attempt_releases_partial_grants() {
    let nodes = Nodes::new(5);
    let redlock = nodes.redlock();
    nodes.occupy([0, 1, 2], "r", SECOND).await;
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_none());
    // The failed attempt has already released its keys, so they can't block the next one.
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

/// A late release from the first attempt could delete a key that a retry set with the same token.
#[tokio::test(start_paused = true)]
async fn try_acquire_with_token_does_not_retry_split_vote() {
    let nodes = Nodes::new(2);
    let redlock = nodes.redlock();
    nodes.occupy([0], "r", 60 * SECOND).await;
    let token = Token::from_bytes("chosen by the caller").unwrap();
    let result = redlock.lock("r").try_acquire_with_token(token).await;
    assert!(
        matches!(result, Err(Error::AttemptRefused(_))),
        "{result:?}"
    );
    nodes.assert_clean(&redlock).await;
    assert_eq!(nodes.memory(1).calls().acquire, 1);
}

/// After a split vote, an attempt stops waiting long before the 50 ms node timeout.
#[tokio::test(start_paused = true)]
async fn split_vote_does_not_report_slow_node_as_timed_out() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.occupy([0], "r", 60 * SECOND).await;
    nodes.0[2].set_rule(|_, _| Fault::DelayReply(40 * MS));
    let error = redlock.lock("r").timeout(20 * MS).await.unwrap_err();
    assert!(error.is_contended(), "{error}");
    assert!(
        error.to_string().ends_with("no response yet from c"),
        "{error}"
    );
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn acquire_fails_with_no_quorum() {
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
async fn acquire_fails_and_cleans_up_when_all_replies_are_lost() {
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
async fn unsent_acquire_needs_no_release() {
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
async fn quorum_reached_after_validity_is_rejected() {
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
async fn timeout_with_unresponsive_nodes_reports_unavailable() {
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
async fn timeout_behind_another_holder_reports_contention() {
    let nodes = Nodes::new(3);
    let _held = nodes.redlock().lock("r").await.unwrap();
    let another = nodes.redlock();
    let error = another.lock("r").timeout(20 * MS).await.unwrap_err();
    assert!(matches!(error, Error::TimedOut { .. }), "{error}");
    assert!(error.is_contended());
}

#[tokio::test(start_paused = true)]
async fn guard_can_be_dropped_on_any_thread() {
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
        panic!("injected panic while holding the guard");
    });
    panicked.join().unwrap_err();
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn failure_after_decision_turns_contention_into_unavailable() {
    let nodes = Nodes::new(5);
    // One refusal and two failures decide the attempt, but a third failure arrives along with them.
    nodes.occupy([0], "r", 60 * SECOND).await;
    for node in 1..4 {
        nodes.memory(node).crash();
    }
    let error = nodes.redlock().lock("r").try_acquire().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn queued_attempts_fail_when_in_flight_attempt_times_out() {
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

#[tokio::test(start_paused = true)]
async fn attempts_with_zero_timeout_wait_for_admission() {
    let nodes = Nodes::new(1);
    nodes.0[0].set_rule(|_, _| Fault::DelayReply(10 * MS));
    let redlock = nodes.builder().timeout(Duration::ZERO).build().unwrap();
    for result in burst(&redlock, "r").await {
        assert!(result.unwrap().is_some());
    }
}

/// By the time the first requests complete, the queued calls have only half a round trip left.
#[tokio::test(start_paused = true)]
async fn queued_attempts_are_shed_if_they_cannot_finish_in_time() {
    let nodes = Nodes::new(1);
    nodes.0[0].set_rule(|_, _| Fault::DelayReply(100 * MS));
    let redlock = nodes.builder().timeout(150 * MS).build().unwrap();
    let results = burst(&redlock, "r").await;
    let acquired = results.iter().filter(|result| result.is_ok()).count();
    // One more request is sent anyway, in case the node has sped up.
    assert_eq!(nodes.memory(0).calls().acquire, acquired as u64 + 1);
}

/// The background task runs queued attempts even if their callers aren't being polled.
#[tokio::test(start_paused = true)]
async fn queued_attempts_report_grants_that_expired_unclaimed() {
    let nodes = Nodes::new(1);
    let redlock = nodes.redlock();
    nodes.0[0].set_rule(|_, _| Fault::DelayReply(MS));
    let mut calls = pin!(burst(&redlock, "r"));
    assert!(futures::poll!(&mut calls).is_pending());
    sleep(2 * SECOND).await;
    for result in calls.await {
        let Err(Error::TooSlow(report)) = result else {
            panic!("{result:?}")
        };
        assert_eq!(report.granted(), 1);
    }
}

/// New calls aren't failed by an earlier request's stale timeout. A timeout that elapses while the
/// runtime is blocked isn't noticed until it resumes. By then, new calls may be waiting behind the
/// expired requests in the admission queue.
#[tokio::test(start_paused = true)]
async fn attempt_after_blocked_runtime_ignores_stale_timeout() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    for node in &nodes.0 {
        node.set_rule(|_, _| Fault::Hang);
    }
    let mut earlier = pin!(burst(&redlock, "earlier"));
    assert!(futures::poll!(&mut earlier).is_pending());
    // Simulate a blocked runtime: time passes, but nothing polls the calls.
    advance(SECOND).await;
    for node in &nodes.0 {
        node.heal();
    }

    // Poll the new calls first, so they join the queue before the earlier ones see their timeout.
    let (later, earlier) = futures::join!(burst(&redlock, "later"), earlier);
    assert!(earlier.iter().all(is_unavailable));
    for result in later {
        assert!(result.unwrap().is_some());
    }
}

/// Attempts more locks concurrently than a new client's admission limit allows.
async fn burst(redlock: &Redlock, prefix: &str) -> Vec<Result<Option<Guard>, Error>> {
    let try_lock = |number| redlock.lock(format!("{prefix}{number}")).try_acquire();
    join_all((0..20).map(try_lock)).await
}

const fn is_unavailable(result: &Result<Option<Guard>, Error>) -> bool {
    matches!(result, Err(Error::Unavailable(_)))
}

/// `Debug` matches `Display`, because an error returned from `main` is printed with `Debug`.
#[tokio::test(start_paused = true)]
async fn error_debug_output_matches_display() {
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
async fn try_acquire_succeeds_immediately_after_guard_drop() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    for _ in 0..3 {
        drop(redlock.lock("r").try_acquire().await.unwrap().unwrap());
    }
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn acquire_waits_out_restart_quarantine() {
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
fn guard_and_client_can_outlive_their_runtime() {
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_time().start_paused(true).build().unwrap()
    };
    let first = runtime();
    let nodes = first.block_on(async { Nodes::new(3) });
    let redlock = nodes.redlock();
    let guard = first.block_on(async { redlock.lock("r").await.unwrap() });
    drop(first);
    // Dropping the guard still releases the lock, as it would at process exit.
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
fn acquire_without_runtime_sends_no_request() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let error = futures::executor::block_on(redlock.lock("r").into_future()).unwrap_err();
    assert!(matches!(error, Error::NoRuntime(_)), "{error}");
    assert_eq!(nodes.memory(0).calls().total(), 0);
}

#[test]
fn acquire_without_timers_sends_no_request() {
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
    // The same client works on a runtime that has timers enabled.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    runtime.block_on(async { drop(redlock.lock("r").try_acquire().await.unwrap().unwrap()) });
}

#[tokio::test(start_paused = true)]
async fn panicking_node_counts_as_failed_and_is_cleaned_up() {
    for after_granting in [false, true] {
        let nodes = Nodes::new(2);
        let memory = MemoryNode::named("inner");
        let acquires = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&acquires);
        let panicking = CustomNode::new("panics", memory.clone(), move |operation, response| {
            if operation != RequestKind::Acquire {
                return response;
            }
            count.fetch_add(1, Ordering::Relaxed);
            async move {
                if after_granting {
                    response.await?;
                    sleep(5 * MS).await;
                }
                panic!("injected node panic");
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
async fn validity_starts_at_successful_attempt() {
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
fn dropping_call_after_runtime_shutdown_polls_no_node() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let polls_outside = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&polls_outside);
    // Polling a timer outside its runtime would panic, so the node counts those polls instead.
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

/// Requests reuse timers, and must not inherit the previous request's deadline.
#[tokio::test(start_paused = true)]
async fn node_timeout_is_independent_of_earlier_requests() {
    for (earlier_ttl, delay) in [(200 * MS, 10 * MS), (200 * MS, SECOND), (60 * SECOND, MS)] {
        let nodes = Nodes::new(1);
        let redlock = nodes.builder().build().unwrap();
        nodes.script(0, RequestKind::Acquire, Fault::DelayReply(MS));
        let _held = redlock.lock("earlier").ttl(earlier_ttl).await.unwrap();
        sleep(delay).await;
        nodes.memory(0).hang();
        let start = Instant::now();
        redlock.lock("r").try_acquire().await.unwrap_err();
        assert_eq!(start.elapsed(), 2 * SECOND);
    }
}
