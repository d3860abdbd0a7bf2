//! Tests retries, acquire timeouts and the resulting errors against in-memory nodes.

use crate::support::{MS, Nodes, SECOND};
use std::time::Duration;

use redlock_testkit::{Fault, NodeExt, RequestKind};
use redlocks::{
    Error, Retry,
    node::{Capability, Delivery, FailureKind, Resource, Token, Ttl, Vote},
    settings::RestartPolicy,
};
use tokio::time::{Instant, sleep};

#[tokio::test(start_paused = true)]
async fn retry_limit_applies_to_no_quorum_but_not_contention() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let retry = Retry::fixed(200 * MS)
        .jitter(0.0)
        .unwrap()
        .attempts(3)
        .unwrap();
    let lock = redlock.lock("r").retry(retry);
    (0..2).for_each(|node| nodes.memory(node).crash());
    let start = Instant::now();
    let error = lock.clone().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert_eq!(
        start.elapsed(),
        400 * MS,
        "no delay should follow the last attempt"
    );
    (0..2).for_each(|node| nodes.memory(node).restart());

    nodes.occupy([0, 1], "r", 60 * SECOND).await;
    let start = Instant::now();
    drop(lock.await.unwrap());
    assert!(start.elapsed() >= 59 * SECOND);
}

/// The retry count resets whenever a quorum responds. No single outage exhausts the retry limit,
/// but together they would.
#[tokio::test(start_paused = true)]
async fn reaching_quorum_resets_retry_count() {
    let nodes = Nodes::new(3);
    (0..2).for_each(|node| nodes.memory(node).restart_policy(RestartPolicy::Trust));
    let redlock = nodes.redlock();
    nodes.occupy([0, 1, 2], "r", 10 * SECOND).await;
    (0..3).for_each(|node| nodes.memory(node).disable(Capability::Notifications));
    let retry = Retry::fixed(200 * MS)
        .jitter(0.0)
        .unwrap()
        .attempts(4)
        .unwrap();
    let waiting = tokio::spawn(redlock.lock("r").retry(retry).into_future());
    // A task in the local queue sends no requests, but keeps its own count.
    let queued_retry = retry.attempts(6).unwrap();
    let queued = tokio::spawn(redlock.lock("r").retry(queued_retry).into_future());
    for _ in 0..8 {
        sleep(500 * MS).await;
        (0..2).for_each(|node| nodes.memory(node).crash());
        sleep(500 * MS).await;
        (0..2).for_each(|node| nodes.memory(node).restart());
    }
    drop(waiting.await.unwrap().unwrap());
    drop(queued.await.unwrap().unwrap());
}

#[tokio::test(start_paused = true)]
async fn timeout_spans_all_attempts() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.occupy([0, 1], "r", 60 * SECOND).await;
    let retry = Retry::fixed(70 * MS).attempts(2).unwrap();
    for lock in [
        redlock.lock("r").retry(retry),
        redlock
            .lock("r")
            .retry(Retry::exponential(MS, 10 * SECOND).unwrap()),
    ] {
        let start = Instant::now();
        let error = lock.clone().timeout(2 * SECOND).await.unwrap_err();
        let elapsed = start.elapsed();
        assert!(elapsed <= 2 * SECOND && elapsed >= 1900 * MS, "{elapsed:?}");
        assert!(matches!(error, Error::TimedOut { .. }), "{error}");
        let start = Instant::now();
        lock.clone().timeout(SECOND).await.unwrap_err();
        assert!(start.elapsed() <= SECOND);
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_below_node_timeout_still_allows_retries() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.occupy([0, 1], "r", 10 * MS).await;
    let lock = redlock.lock("r").retry(Retry::fixed(5 * MS));
    let start = Instant::now();
    let guard = lock.clone().timeout(40 * MS).await.unwrap();
    assert!(start.elapsed() >= 10 * MS && start.elapsed() <= 40 * MS);
    guard.release().await;

    nodes.occupy([0, 1], "r", SECOND).await;
    let start = Instant::now();
    let error = lock.clone().timeout(40 * MS).await.unwrap_err();
    assert!(matches!(error, Error::TimedOut { .. }), "{error}");
    assert!(
        start.elapsed() >= 20 * MS,
        "gave up after only {:?}",
        start.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn zero_timeout_allows_one_attempt() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    drop(redlock.lock("r").timeout(Duration::ZERO).await.unwrap());
    nodes.assert_clean(&redlock).await;
    nodes.occupy([0, 1, 2], "r", SECOND).await;
    nodes.memory(0).reset_calls();
    let error = redlock.lock("r").timeout(Duration::ZERO).await.unwrap_err();
    assert!(matches!(error, Error::TimedOut { .. }), "{error}");
    assert_eq!(nodes.memory(0).calls().acquire, 1);
}

#[tokio::test(start_paused = true)]
async fn waiter_acquires_the_lock_after_it_expires() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let guard = redlock.lock("r").await.unwrap();
    std::mem::forget(guard);
    let next = redlock.lock("r").timeout(5 * SECOND).await.unwrap();
    assert!(next.is_valid());
}

#[tokio::test(start_paused = true)]
async fn unresponsive_minority_adds_no_delay_but_quorum_loss_takes_node_timeout() {
    let nodes = Nodes::new(5);
    let redlock = nodes.redlock();
    nodes.memory(4).hang();
    let start = Instant::now();
    let guard = redlock.lock("r").try_acquire().await.unwrap().unwrap();
    guard.release().await;
    assert_eq!(start.elapsed(), Duration::ZERO);

    nodes.memory(0).hang();
    nodes.memory(2).hang();
    let error = redlock.lock("r").try_acquire().await.unwrap_err();
    assert_eq!(start.elapsed(), 50 * MS);
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn releasing_a_possible_grant_does_not_delay_the_caller() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    nodes.occupy([0, 1], "r", SECOND).await;
    nodes.script(2, RequestKind::Acquire, Fault::DropReply);
    nodes.script(2, RequestKind::Release, Fault::DelayRequest(40 * MS));
    let start = Instant::now();
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_none());
    assert_eq!(start.elapsed(), Duration::ZERO);
    nodes.assert_clean(&redlock).await;
}

#[tokio::test(start_paused = true)]
async fn error_message_names_every_node_that_did_not_grant() {
    let nodes = Nodes::new(5);
    let redlock = nodes.redlock();
    nodes.occupy([1, 2], "orders:42", SECOND).await;
    let down = Fault::Fail {
        kind: FailureKind::Unreachable,
        delivery: Delivery::NotSent,
    };
    nodes.memory(4).hang();
    // The votes are split, so there is a second attempt.
    for _ in 0..2 {
        nodes.script(3, RequestKind::Acquire, down);
        // Delay these two replies, or the attempt would fail before `d` responds.
        nodes.script(1, RequestKind::Acquire, Fault::DelayReply(49 * MS));
        nodes.script(2, RequestKind::Acquire, Fault::DelayReply(49 * MS));
    }
    let error = redlock
        .lock("orders:42")
        .timeout(Duration::ZERO)
        .await
        .unwrap_err();
    let message = "could not acquire \"orders:42\": 1 of 5 nodes granted, 3 needed; \
                    held by another client on b, c; d unreachable; no response yet from e";
    assert_eq!(error.to_string(), message);

    nodes.script(3, RequestKind::Acquire, down);
    nodes.script(1, RequestKind::Acquire, Fault::Hang);
    let error = redlock
        .lock("orders:42")
        .timeout(Duration::ZERO)
        .await
        .unwrap_err();
    let message = "could not acquire \"orders:42\": 1 of 5 nodes granted, 3 needed; \
                    held by another client on c; b timed out after 50 ms; d unreachable; \
                    e timed out after 50 ms";
    assert_eq!(error.to_string(), message);
    let report = error.report().unwrap();
    assert_eq!(report.granted(), 1);
    assert_eq!(
        report.nodes()[4].error().unwrap().kind(),
        FailureKind::TimedOut
    );
    let error = redlock
        .lock("orders:42")
        .timeout(SECOND / 2)
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("could not acquire \"orders:42\" within 500ms: ")
    );
}

/// A waiter keeps trying until its timeout elapses, even if the timeout is short.
#[tokio::test(start_paused = true)]
async fn waiter_uses_its_full_timeout() {
    let nodes = Nodes::new(3);
    let redlock = nodes.builder().build().unwrap();
    let guard = nodes.redlock().lock("r").ttl(60 * SECOND).await.unwrap();
    for timeout in [30 * MS, 200 * MS, SECOND] {
        let start = Instant::now();
        redlock.lock("r").timeout(timeout).await.unwrap_err();
        assert_eq!(start.elapsed(), timeout);
    }
    let waiting = tokio::spawn(async move { redlock.lock("r").timeout(200 * MS).await });
    sleep(199 * MS).await;
    guard.release().await;
    waiting.await.unwrap().unwrap().release().await;
}

/// The final attempt leaves time for the response, even if the node has slowed down a little.
#[tokio::test(start_paused = true)]
async fn polling_waiter_makes_a_final_attempt_before_its_timeout() {
    for (latency, timeout) in [
        (Duration::ZERO, SECOND),
        (10 * MS, SECOND),
        (10 * MS, 40 * MS),
    ] {
        let nodes = Nodes::new(1);
        nodes.memory(0).disable(Capability::Notifications);
        nodes.occupy([0], "r", 60 * SECOND).await;
        nodes.script(0, RequestKind::Acquire, Fault::DelayReply(latency));
        nodes.script(0, RequestKind::Acquire, Fault::DelayReply(latency + MS));
        let lock = nodes.redlock().lock("r").retry(Retry::fixed(60 * SECOND));
        let waiter = tokio::spawn(lock.timeout(timeout).into_future());
        sleep(MS).await;
        nodes.vacate([0], "r").await;
        let result = waiter.await.unwrap();
        assert!(result.is_ok(), "{latency:?} latency: {result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_reports_contention_while_retry_awaits_admission() {
    let nodes = Nodes::new(1);
    nodes.memory(0).disable(Capability::Notifications);
    nodes.occupy([0], "r", 60 * SECOND).await;
    let redlock = nodes.builder().build().unwrap();
    let waiter = tokio::spawn(redlock.lock("r").timeout(SECOND).into_future());
    sleep(MS).await;
    // These attempts use up the client's limit on concurrent requests.
    nodes.memory(0).hang();
    for index in 0..200 {
        tokio::spawn(redlock.lock(format!("other:{index}")).into_future());
    }
    let error = waiter.await.unwrap().unwrap_err();
    nodes.memory(0).resume();
    assert!(error.is_contended(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn long_wait_does_not_increase_split_vote_backoff() {
    let nodes = Nodes::new(3);
    (0..3).for_each(|node| nodes.memory(node).disable(Capability::Notifications));
    nodes.occupy(0..3, "r", 60 * SECOND).await;
    // The backoff is a multiple of the round-trip time.
    for node in &nodes.0 {
        node.set_rule(|_, _| Fault::DelayReply(MS));
    }
    let retry = Retry::fixed(SECOND).jitter(0.0).unwrap();
    let waiter = tokio::spawn(nodes.redlock().lock("r").retry(retry).into_future());
    sleep(10_500 * MS).await;

    // The next poll, in about 500 ms, gets one refusal, one error and one grant.
    nodes.vacate([1, 2], "r").await;
    nodes.script(1, RequestKind::Acquire, Fault::DropRequest);
    let start = Instant::now();
    drop(waiter.await.unwrap().unwrap());
    assert!(start.elapsed() < 525 * MS, "{:?}", start.elapsed());
}

/// An overtaken waiter only overrides its retry policy to catch a reservation. There won't be one
/// if the holders use another library, or if the node has no queue.
#[tokio::test(start_paused = true)]
async fn overtaken_waiter_respects_retry_delay_if_it_expects_no_reservation() {
    for unsupported in [&[][..], &[Capability::Notifications, Capability::Queue]] {
        let nodes = Nodes::new(1);
        let node = nodes.memory(0);
        for &capability in unsupported {
            node.disable(capability);
        }
        nodes.occupy([0], "r", 60 * SECOND).await;
        let retry = Retry::fixed(2 * SECOND).jitter(0.0).unwrap();
        let waiter = tokio::spawn(nodes.redlock().lock("r").retry(retry).into_future());
        sleep(SECOND).await;

        nodes.vacate([0], "r").await;
        let resource = Resource::new("r").unwrap();
        let overtaker = Token::from_bytes("overtaker").unwrap();
        node.acquire(&resource, &overtaker, Ttl::MAX).await.unwrap();
        node.reset_calls();
        sleep(10 * SECOND).await;
        assert_eq!(node.calls().acquire, 5, "without {unsupported:?}");
        waiter.abort();
    }
}

/// A waiter still gets the lock when competing with other Redlock libraries, which don't send
/// release notifications.
#[tokio::test(start_paused = true)]
async fn waiter_is_not_starved_by_other_libraries() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    for client in 0..4_u32 {
        let nodes = nodes.0.clone();
        // This task runs until the runtime shuts down.
        tokio::spawn(async move {
            let resource = Resource::new("r").unwrap();
            let ttl = Ttl::new(10 * SECOND).unwrap();
            for attempt in 0_u32.. {
                let token =
                    Token::from_bytes(format!("client {client}, attempt {attempt}")).unwrap();
                let mut votes = 0;
                for node in &nodes {
                    let vote = node.acquire(&resource, &token, ttl).await.unwrap();
                    votes += u32::from(matches!(vote, Vote::Granted { .. }));
                }
                if votes >= 2 {
                    sleep(2 * MS).await;
                }
                for node in &nodes {
                    node.release(&resource, &token).await.unwrap();
                }
                sleep(MS * (1 + (attempt * 7 + client) % 5)).await;
            }
        });
    }
    let start = Instant::now();
    for _ in 0..10 {
        sleep(7 * MS).await;
        redlock.lock("r").await.unwrap().release().await;
    }
    assert!(start.elapsed() < 20 * SECOND, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn default_node_timeout_is_quarter_of_ttl_capped_at_two_seconds() {
    let nodes = Nodes::new(1);
    let redlock = nodes.builder().build().unwrap();
    nodes.memory(0).hang();
    for (ttl, expected) in [(SECOND, 250 * MS), (60 * SECOND, 2 * SECOND)] {
        let start = Instant::now();
        redlock.lock("r").ttl(ttl).try_acquire().await.unwrap_err();
        assert_eq!(start.elapsed(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn process_pause_during_attempt_does_not_delay_retry_at_expiry() {
    let nodes = Nodes::new(1);
    nodes.memory(0).disable(Capability::Notifications);
    nodes.occupy([0], "r", 2 * SECOND).await;
    nodes.script(0, RequestKind::Acquire, Fault::DelayReply(MS));
    let start = Instant::now();
    let mut acquire = nodes
        .redlock()
        .lock("r")
        .retry(Retry::fixed(60 * SECOND))
        .into_future();
    assert!(futures::poll!(&mut acquire).is_pending());
    sleep(1500 * MS).await;
    drop(acquire.await.unwrap());
    // The extra time allows for the response having arrived anywhere in the 50 ms node timeout.
    assert_eq!(start.elapsed(), 2051 * MS);
}
