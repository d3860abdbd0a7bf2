//! Verifies, on in-memory nodes, how `run` and dropping a guard release a lock, including one that
//! has expired. The blocking API has its own implementation of both.

use std::thread;

use redlocks::{Error, LossReason, Renewal, blocking, settings::RestartPolicy};

use super::support::{LONG, MS, Nodes, SECOND};

#[test]
fn run_releases_the_lock() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let lock = redlock.lock_options("r").ttl(LONG);
    let first = lock
        .run(|guard| Ok::<_, Error>(guard.token().clone()))
        .unwrap();
    let second = lock
        .run(|guard| Ok::<_, Error>(guard.token().clone()))
        .unwrap();
    assert_ne!(first, second, "each acquisition must use a fresh token");
    assert!(nodes.all().all(|node| node.calls().acquire == 2));
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.count_keys("r"), 0);
}

#[test]
fn try_run_only_runs_its_body_if_the_lock_is_free() {
    let nodes = Nodes::new();
    let lock = nodes.redlock_with_long_ttl().lock_options("r");
    let count_keys = |_: &_| Ok::<_, Error>(nodes.count_keys("r"));
    assert_eq!(lock.try_run(count_keys).unwrap(), Some(3));
    assert_eq!(nodes.count_keys("r"), 0);

    let _guard = lock.acquire().unwrap();
    let skipped = lock.try_run(|_| -> Result<(), Error> { panic!("ran without the lock") });
    assert_eq!(skipped.unwrap(), None);
}

#[test]
fn run_returns_an_error_if_the_lock_expires() {
    let redlock = Nodes::new().redlock();
    let lock = redlock
        .lock_options("r")
        .ttl(200 * MS)
        .renewal(Renewal::off());
    let error = lock.run(|_| thread::sleep(300 * MS)).unwrap_err();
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
    // The lock can be acquired again.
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
fn run_reports_a_loss_that_only_the_release_detects() {
    let nodes = Nodes::new();
    // Otherwise, the holder would check its lock as soon as the nodes restart.
    nodes
        .all()
        .for_each(|node| node.restart_policy(RestartPolicy::Trust));
    let lock = nodes.redlock_with_long_ttl().lock_options("r");
    let result = lock.run(|guard| {
        nodes.wipe_majority();
        assert!(guard.is_valid());
    });
    assert!(matches!(result, Err(Error::Lost { .. })), "{result:?}");
}

#[test]
fn run_returns_the_body_error_unless_the_lock_was_lost() {
    let redlock = Nodes::new().redlock_with_long_ttl();
    let lock = redlock.lock_options("r");
    let fail = || Err::<(), _>(anyhow::anyhow!("out of paper"));
    let error = lock.run(|_| fail()).unwrap_err();
    assert_eq!(error.to_string(), "out of paper");

    let result = lock.run(|_| {
        drop(redlock.reset("r").unwrap());
        fail()
    });
    let error = result.unwrap_err();
    assert!(
        matches!(error.downcast_ref(), Some(Error::Lost { .. })),
        "{error}"
    );
}

#[test]
fn run_skips_body_on_timeout() {
    let redlock = Nodes::new().redlock_with_default_timeout();
    let guard = redlock.lock_options("r").ttl(LONG).acquire().unwrap();
    let lock = redlock.lock_options("r").timeout(20 * MS);
    let error = lock
        .run(|_| -> Result<(), Error> { panic!("the body ran without the lock") })
        .unwrap_err();
    assert!(
        matches!(error, Error::TimedOut { timeout, .. } if timeout == 20 * MS)
            && error.is_contended(),
        "{error}"
    );
    guard.release().unwrap();
}

/// The holder may still be stopping its work, so the keys must stay until the grace period is over.
#[test]
fn dropping_a_lost_guard_does_not_cut_the_grace_period_short() {
    let nodes = Nodes::new();
    let builder = nodes.builder().grace(10 * LONG).renewal(Renewal::off());
    let redlock = blocking::Redlock::new(builder.ttl(SECOND)).unwrap();
    let plain = redlock.lock("plain").unwrap();
    let owner = redlock.lock_options("reentrant").reentrant();
    let reentrant = owner.acquire().unwrap();
    assert_eq!(plain.lost(LONG).unwrap(), Some(LossReason::Expired));
    assert_eq!(reentrant.lost(LONG).unwrap(), Some(LossReason::Expired));

    drop((plain, reentrant));
    assert_eq!(nodes.count_keys("plain"), 3);
    assert_eq!(nodes.count_keys("reentrant"), 3);
}

#[test]
fn lock_expires_without_renewal() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let lock = redlock
        .lock_options("r")
        .ttl(200 * MS)
        .renewal(Renewal::off());
    let guard = lock.acquire().unwrap();
    assert_eq!(guard.lost(LONG).unwrap(), Some(LossReason::Expired));
    assert!(guard.remaining().is_zero());
    assert!(!guard.loss_signal().is_valid() && guard.loss_signal().remaining().is_zero());
    let calls = nodes.node(0).calls().extend;
    assert!(matches!(guard.extend(SECOND), Err(Error::Lost { .. })));
    assert_eq!(
        nodes.node(0).calls().extend,
        calls,
        "an expired lock must not be extended"
    );
    // The lock is acquired again with a new token, possibly before the old key has expired on every
    // node. Dropping the stale guard must not delete any of the new holder's keys.
    let next = redlock
        .lock_options("r")
        .ttl(LONG)
        .timeout(LONG)
        .acquire()
        .unwrap();
    assert!(redlock.flush(LONG).unwrap());
    let token = next.lease().token().clone();
    let nodes_with_new_key = || {
        nodes
            .all()
            .filter(|node| node.keys().iter().any(|key| key.token == token))
    };
    let before = nodes_with_new_key().count();
    drop(guard);
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes_with_new_key().count(), before);
    assert!(next.release().unwrap().is_released());
}
