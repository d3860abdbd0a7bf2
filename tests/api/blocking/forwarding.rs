//! Verifies, on in-memory nodes, that blocking methods forward their arguments to the async API and
//! return its results. The async API itself is covered by the `lock` and `recipes` modules.

use std::{
    thread,
    time::{Duration, Instant},
};

use redlock_testkit::{Fault, FaultyNode, MemoryNode, RequestKind};
use redlocks::{
    Error, LossReason, Renewal, Retry, blocking,
    node::{Resource, Token},
};

use super::support::{LONG, MS, Nodes, SECOND};

#[test]
fn nodes_can_be_listed_and_checked() {
    let nodes = Nodes::new();
    let builder = nodes.builder().ttl(LONG).retry(Retry::none());
    let redlock = blocking::Redlock::new(builder).unwrap();
    assert_eq!(redlock.nodes().collect::<Vec<_>>(), ["a", "b", "c"]);
    nodes.node(0).crash();
    assert_eq!(redlock.check().unwrap().granted(), 2);
    nodes.node(1).crash();
    let error = redlock.check().unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
}

#[test]
fn lock_can_be_acquired_extended_and_released() {
    let nodes = Nodes::new();
    let lock = nodes.redlock().lock_options("r").ttl(LONG);
    let guard = lock.acquire().unwrap();
    assert!(guard.is_valid() && guard.remaining() <= LONG);
    assert_eq!((guard.spare_nodes(), nodes.count_keys("r")), (1, 3));
    assert!(lock.try_acquire().unwrap().is_none());

    guard.extend(2 * LONG).unwrap();
    let loss = guard.loss_signal();
    assert!(loss.is_valid() && loss.reason().is_none());
    assert!(loss.remaining() > LONG && loss.remaining() <= 2 * LONG);
    assert!(matches!(guard.extend(MS / 2), Err(Error::Config(_))));

    assert!(guard.release().unwrap().is_released());
    assert_eq!(nodes.count_keys("r"), 0);
}

#[test]
fn acquire_respects_timeout() {
    let redlock = Nodes::new().redlock_with_default_timeout();
    let lock = redlock.lock_options("r").ttl(LONG);
    let guard = lock.acquire().unwrap();
    let error = lock.clone().timeout(50 * MS).acquire().unwrap_err();
    let Error::TimedOut { timeout, last, .. } = &error else {
        panic!("{error}")
    };
    assert_eq!(*timeout, 50 * MS);
    assert!(matches!(**last, Error::AttemptRefused(_)), "{error}");
    assert_eq!(error.report().unwrap().nodes().len(), 3);
    thread::spawn(move || {
        thread::sleep(50 * MS);
        guard.release().unwrap();
    });
    assert!(
        lock.clone()
            .timeout(LONG)
            .acquire()
            .unwrap()
            .release()
            .unwrap()
            .is_released()
    );
}

#[test]
fn no_quorum_is_reported_as_unavailable() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let retry = Retry::fixed(MS).attempts(2).unwrap();
    let guard = redlock.lock_options("r").acquire().unwrap();
    nodes.node(0).crash();
    nodes.node(1).crash();
    let error = redlock
        .lock_options("other")
        .retry(retry)
        .acquire()
        .unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert!(error.to_string().contains("a unreachable"), "{error}");
    nodes.node(0).restart();
    nodes.node(1).restart();
    guard.release().unwrap();
}

#[test]
fn acquire_respects_retry_policy() {
    let node = FaultyNode::new(MemoryNode::named("a"));
    node.script(RequestKind::Acquire, [Fault::DropRequest; 2]);
    let builder = redlocks::Redlock::builder().node(node).ttl(LONG);
    let lock = blocking::Redlock::new(builder).unwrap().lock_options("r");
    let error = lock.clone().retry(Retry::none()).acquire().unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert!(lock.retry(Retry::fixed(MS)).acquire().unwrap().is_valid());
}

#[test]
fn waiter_without_queue_takes_no_ticket() {
    let nodes = Nodes::new();
    let guard = nodes.redlock_with_long_ttl().lock("r").unwrap();
    let node = nodes.node(0);
    node.reset_calls();
    let lock = nodes.redlock_with_long_ttl().lock_options("r");
    let waiter = thread::spawn(|| lock.without_queue().timeout(LONG).acquire());

    // A waiter would normally join the queue on its second attempt.
    let start = Instant::now();
    while node.calls().acquire < 2 {
        assert!(start.elapsed() < LONG, "the waiter never retried");
        thread::sleep(MS);
    }
    assert_eq!(node.queue(guard.resource()), []);
    drop(guard);
    assert!(waiter.join().unwrap().unwrap().is_valid());
}

#[test]
fn invalid_settings_are_rejected_before_any_request() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let lock = redlock.lock_options("r");
    for lock in [
        redlock.lock_options(""),
        lock.clone().ttl(Duration::ZERO),
        lock.clone().renewal(Renewal::every(2 * SECOND)),
        lock.clone().max_hold(SECOND),
        lock.clone().min_hold(3 * SECOND),
    ] {
        for error in [
            lock.try_acquire().unwrap_err(),
            lock.acquire().unwrap_err(),
            lock.clone().timeout(SECOND).acquire().unwrap_err(),
            lock.run(|_| ()).unwrap_err(),
        ] {
            assert!(matches!(error, Error::Config(_)), "{error}");
        }
    }
    let error = redlock.lock_options("").try_acquire().unwrap_err();
    assert!(matches!(error, Error::Config(_)), "{error}");
    assert_eq!(nodes.count_calls(), 0);
}

#[test]
fn try_acquire_with_token_uses_given_token() {
    let redlock = Nodes::new().redlock();
    let token = Token::from_bytes(*b"0123456789abcdef-order-42").unwrap();
    let lock = redlock.lock_options("r").ttl(LONG);
    let guard = lock.try_acquire_with_token(token.clone()).unwrap().unwrap();
    assert_eq!(guard.lease().token(), &token);
    let other = Token::from_bytes(*b"0123456789abcdef-order-43").unwrap();
    assert!(lock.try_acquire_with_token(other).unwrap().is_none());
    assert!(guard.release().unwrap().is_released());
}

#[test]
fn lease_can_be_extended_adopted_and_released() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let guard = redlock.lock_options("r").ttl(LONG).acquire().unwrap();
    let lease = redlock.extend(&guard.into_lease(), 2 * LONG).unwrap();
    let guard = redlock.adopt(&lease).unwrap();
    assert!(guard.remaining() > LONG);
    assert!(redlock.release(&guard.into_lease()).unwrap().is_released());
    assert_eq!(nodes.count_keys("r"), 0);
}

#[test]
fn fenced_guard_can_be_released_or_turned_into_a_lease() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock_with_long_ttl();
    let lock = redlock.lock_options("r").fenced();
    let first = lock.acquire().unwrap();
    let first_fence = first.fence();
    assert!(first.release().unwrap().is_released());
    assert_eq!(nodes.count_keys("r"), 0);

    let second = lock.acquire().unwrap();
    let second_fence = second.fence();
    assert!(second_fence > first_fence);
    assert_eq!(second.into_lease().fence(), Some(second_fence));
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.count_keys("r"), 3);
}

#[test]
fn multi_lock_holds_every_resource() {
    let nodes = Nodes::new();
    let _guard = nodes.redlock_with_long_ttl().lock_all(["a", "b"]).unwrap();
    assert_eq!((nodes.count_keys("a"), nodes.count_keys("b")), (3, 3));
}

#[test]
fn multi_lock_can_be_reentrant() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let lock = redlock.lock_all_options(["a", "b"]).ttl(LONG).owner("me");
    let owner = lock.reentrant();
    let outer = owner.acquire().unwrap();
    let inner = owner.try_acquire().unwrap().unwrap();
    assert!(lock.reentrant().try_acquire().unwrap().is_none());
    for guard in [&outer, &inner] {
        assert!(
            guard
                .resources()
                .iter()
                .map(Resource::as_str)
                .eq(["a", "b"])
        );
        assert_eq!(guard.owner(), Some("me"));
    }
    inner.extend(2 * LONG).unwrap();
    assert!(outer.remaining() > LONG);
    let mut keys = nodes.all().flat_map(|node| node.keys());
    assert!(keys.all(|key| key.remaining > LONG));

    drop(owner.acquire().unwrap());
    assert!(outer.release().unwrap().is_none());
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!((nodes.count_keys("a"), nodes.count_keys("b")), (3, 3));
    assert!(inner.release().unwrap().unwrap().is_released());
    assert_eq!((nodes.count_keys("a"), nodes.count_keys("b")), (0, 0));
}

#[test]
fn lost_lock_cannot_be_reentered() {
    let redlock = Nodes::new().redlock();
    let owner = redlock
        .lock_options("r")
        .ttl(200 * MS)
        .renewal(Renewal::off())
        .reentrant();
    let old = owner.acquire().unwrap();
    assert_eq!(old.lost(LONG).unwrap(), Some(LossReason::Expired));
    let error = owner.acquire().unwrap_err();
    assert!(
        matches!(
            error,
            Error::Lost {
                reason: LossReason::Expired,
                ..
            }
        ),
        "{error}"
    );
    let token = old.lease().token().clone();
    drop(old);
    let next = owner.acquire().unwrap();
    assert_ne!(next.lease().token(), &token);
    next.release().unwrap();
}

#[test]
fn locks_can_be_inspected_listed_and_reset() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let acquire = |name| redlock.lock_options(name).ttl(LONG).owner("me").acquire();
    let _guards = ["order:1", "other"].map(|name| acquire(name).unwrap());
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(redlock.inspect("other").unwrap().owner(), Some("me"));
    let listed: Vec<_> = redlock
        .list("order:")
        .unwrap()
        .map(Result::unwrap)
        .collect();
    let owners: Vec<_> = listed.iter().map(|lock| lock.owner()).collect();
    assert_eq!(owners, [Some("me"); 3]);

    redlock.reset_all("order:").unwrap().for_each(drop);
    assert!(redlock.flush(LONG).unwrap());
    assert!(!redlock.is_locked("order:1").unwrap() && redlock.is_locked("other").unwrap());
    assert_eq!(redlock.reset("other").unwrap().removed(), 3);
    assert_eq!(nodes.count_keys("other"), 0);
}

#[test]
fn invalid_names_are_rejected() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let assert_rejected = |error: Error| assert!(matches!(error, Error::Config(_)), "{error}");
    assert_rejected(redlock.inspect("").unwrap_err());
    assert_rejected(redlock.is_locked("").unwrap_err());
    assert_rejected(redlock.reset("").unwrap_err());
    assert_rejected(
        redlock
            .lock_options("r")
            .owner("two words")
            .try_acquire()
            .unwrap_err(),
    );
    let error = redlock.reset_all("").unwrap_err();
    assert!(matches!(error, Error::Config(_)), "{error}");
    assert_eq!(nodes.count_calls(), 0);
}

#[test]
fn leadership_lasts_until_resign_or_drop() {
    let nodes = Nodes::new();
    let spawn = |owner: &str| {
        let election = nodes.redlock().leader("l").progress_timeout(LONG);
        let election = election.configure_lock(|lock| lock.ttl(LONG).owner(owner));
        election.spawn().unwrap()
    };
    let first = spawn("first");
    let term = first.elected(LONG).unwrap().unwrap();
    assert_eq!(term.token().owner(), Some("first"));
    let second = spawn("second");
    assert!(second.elected(20 * MS).unwrap().is_none());
    assert!(first.term().is_some() && second.term().is_none());

    first.resign().unwrap();
    assert!(!term.loss_signal().is_valid());
    let next = second.elected(LONG).unwrap().unwrap();
    assert!(next.fence() > term.fence());
    drop(second);
    assert_eq!(next.loss_signal().lost(LONG).unwrap(), None);
    assert!(!next.loss_signal().is_valid());
}

#[test]
fn leader_is_reelected_after_step_down() {
    let nodes = Nodes::new();
    let election = nodes.redlock().leader("l");
    let leadership = election
        .configure_lock(|lock| lock.ttl(LONG))
        .spawn()
        .unwrap();
    let first = leadership.elected(LONG).unwrap().unwrap();
    leadership.step_down(&first);
    let second = leadership.elected(LONG).unwrap().unwrap();
    assert!(second.fence() > first.fence());
    assert!(!first.loss_signal().is_valid());
}

#[test]
fn election_rejects_zero_progress_timeout() {
    let election = Nodes::new().redlock().leader("l");
    let leadership = election.progress_timeout(Duration::ZERO).spawn().unwrap();
    let error = leadership.elected(LONG).unwrap_err();
    assert!(matches!(error, Error::Config(_)), "{error}");
}

#[test]
fn reentrant_while_held_reports_a_loss_during_or_before_its_body() {
    let redlock = Nodes::new().redlock();
    let owner = redlock.lock_options("r").ttl(LONG).reentrant();
    let guard = owner.acquire().unwrap();
    assert_eq!(guard.while_held(|| 7).unwrap(), 7);
    assert_eq!(guard.lost(MS).unwrap(), None);
    let during = guard.while_held(|| drop(redlock.reset("r").unwrap()));
    assert!(matches!(during, Err(Error::Lost { .. })), "{during:?}");
    let before = guard.while_held::<()>(|| panic!("ran without the lock"));
    assert!(matches!(before, Err(Error::Lost { .. })), "{before:?}");
}

#[test]
fn job_runs_once_per_tick_under_the_configured_lock() {
    let redlock = Nodes::new().redlock_with_long_ttl();
    for job in [
        redlock.once("job", 1, 10 * LONG),
        redlock.once("job", 2, 10 * LONG),
        redlock.once("other job", 1, 10 * LONG),
        redlock.once_per_tick("job", 10 * LONG),
        redlock.once_per_tick("other job", 10 * LONG),
    ] {
        let job = job.configure_lock(|lock| lock.owner("me"));
        let run = || job.run(|guard| assert_eq!(guard.owner(), Some("me")));
        assert_eq!(run().unwrap(), Some(()));
        assert_eq!(run().unwrap(), None);
    }
}

#[test]
fn job_can_be_skipped_while_it_is_running() {
    let redlock = Nodes::new().redlock();
    let job = redlock.once("job", 1, 10 * LONG);
    let nested = |_: &_| assert_eq!(job.clone().skip_if_running().run(|_| ()).unwrap(), None);
    assert_eq!(job.run(nested).unwrap(), Some(()));
}

#[test]
fn job_rejects_zero_window_or_period() {
    let redlock = Nodes::new().redlock();
    for job in [
        redlock.once("job", 1, Duration::ZERO),
        redlock.once_per_tick("job", Duration::ZERO),
    ] {
        let error = job.run(|_| ()).unwrap_err();
        assert!(matches!(error, Error::Config(_)), "{error}");
    }
}

#[test]
fn failed_job_runs_again_unless_marked_done_on_error() {
    let redlock = Nodes::new().redlock_with_long_ttl();
    let job = redlock.once("job", 1, 10 * LONG);
    let fail = |_: &_| Err::<(), _>(anyhow::anyhow!("out of paper"));
    for job in [job.clone(), job.clone().mark_done_on_error()] {
        assert_eq!(job.run(fail).unwrap_err().to_string(), "out of paper");
    }
    assert_eq!(job.run(fail).unwrap(), None);
}

#[test]
fn semaphore_grants_exactly_its_permits() {
    let redlock = Nodes::new().redlock_with_long_ttl();
    let _unrelated = redlock.semaphore("other", 1).acquire().unwrap();
    let semaphore = redlock.semaphore("s", 4).timeout(LONG);
    let mut permits = vec![semaphore.try_acquire().unwrap().unwrap()];
    permits.push(semaphore.acquire().unwrap());
    permits.extend(semaphore.acquire_many(2).unwrap());
    assert_eq!(permits.len(), 4);
    assert!(semaphore.try_acquire().unwrap().is_none());
}

#[test]
fn rw_lock_admits_multiple_readers_or_one_writer() {
    let new_lock = || Nodes::new().redlock_with_long_ttl().rw_lock("r");

    let lock = new_lock();
    let _first = lock.read().unwrap();
    let _second = lock.try_read().unwrap().unwrap();
    assert!(lock.try_write().unwrap().is_none());

    let lock = new_lock();
    let _writer = lock.write().unwrap();
    assert!(lock.try_read().unwrap().is_none());

    let redlock = Nodes::new().redlock_with_long_ttl();
    let _writer = redlock.rw_lock("r").try_write().unwrap().unwrap();
    assert!(redlock.rw_lock("r").try_read().unwrap().is_none());
    assert!(redlock.rw_lock("other").try_read().unwrap().is_some());
}

#[test]
fn semaphore_and_rw_lock_timeouts_override_the_builder() {
    let builder = Nodes::new().builder().ttl(LONG).timeout(LONG / 4);
    let redlock = blocking::Redlock::new(builder).unwrap();
    let semaphore = redlock.semaphore("r", 1);
    let rw_lock = redlock.rw_lock("r");
    let _held = [semaphore.acquire().unwrap(), rw_lock.write().unwrap()];
    for result in [semaphore.timeout(MS).acquire(), rw_lock.timeout(MS).read()] {
        let error = result.unwrap_err();
        assert!(
            matches!(error, Error::TimedOut { timeout: MS, .. }),
            "{error}"
        );
    }
}
