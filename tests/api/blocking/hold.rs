//! Held locks: extension, renewal and loss.

use std::{thread, time::Instant};

use redlocks::{Error, LossReason, ReleaseOutcome, Renewal};

use super::support::{LONG, MS, Nodes, SECOND};

#[test]
fn an_extension_never_shortens_the_lock() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let mut guard = redlock
        .options("r")
        .ttl(LONG)
        .renewal(Renewal::off())
        .acquire()
        .unwrap();
    guard.extend(2 * LONG).unwrap();
    assert!(guard.remaining() > LONG);
    let remaining = guard.loss().remaining();
    assert!(guard.loss().is_valid() && remaining > LONG && remaining <= 2 * LONG);
    guard.extend(SECOND).unwrap();
    assert!(guard.remaining() > LONG);
    assert!(nodes.all().all(|node| node.keys()[0].remaining > LONG));
    assert!(matches!(
        guard.extend(SECOND / 1_000_000),
        Err(Error::Config(_))
    ));
    guard.release().unwrap();
}

#[test]
fn renewal_keeps_the_lock_beyond_its_ttl() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let lock = redlock
        .options("r")
        .ttl(LONG)
        .renewal(Renewal::every(20 * MS));
    let guard = lock.acquire().unwrap();
    let first_end = guard.lease().until();
    // The lock is renewed in the background.
    while nodes.all().any(|node| node.calls().extend < 3) {
        guard.check().unwrap();
        thread::sleep(MS);
    }
    assert!(guard.lease().until() > first_end);
    assert_eq!(nodes.count_keys("r"), 3);
    assert!(guard.release().unwrap().is_released());
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.count_keys("r"), 0);
}

#[test]
fn a_loss_is_reported_with_its_reason() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let lock = redlock
        .options("r")
        .ttl(LONG)
        .renewal(Renewal::every(20 * MS));
    let guard = lock.acquire().unwrap();
    assert_eq!(
        (guard.loss().reason(), guard.lost(MS).unwrap()),
        (None, None)
    );
    guard.check().unwrap();
    nodes.lose_the_majority();
    assert_eq!(
        guard.loss().lost(LONG).unwrap(),
        Some(LossReason::QuorumLost)
    );
    assert_eq!(guard.lost(LONG).unwrap(), Some(LossReason::QuorumLost));
    assert_eq!(guard.loss().reason(), Some(LossReason::QuorumLost));
    assert!(!guard.is_valid());
    let error = guard.check().unwrap_err();
    assert!(
        matches!(
            error,
            Error::Lost {
                reason: LossReason::QuorumLost,
                ..
            }
        ),
        "{error}"
    );
    nodes.wait_until_gone("r");
}

#[test]
fn a_lock_without_renewal_expires() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let lock = redlock.options("r").ttl(200 * MS).renewal(Renewal::off());
    let mut guard = lock.acquire().unwrap();
    assert_eq!(guard.lost(LONG).unwrap(), Some(LossReason::Expired));
    assert!(guard.remaining().is_zero());
    assert!(!guard.loss().is_valid() && guard.loss().remaining().is_zero());
    let calls = nodes.node(0).calls().extend;
    assert!(matches!(guard.extend(SECOND), Err(Error::Lost { .. })));
    assert_eq!(
        nodes.node(0).calls().extend,
        calls,
        "an expired lock is not extended"
    );
    // Another client acquires the lock, perhaps before the old key has expired on the last node.
    // Dropping the old guard must not remove any new key.
    let next = redlock
        .options("r")
        .ttl(LONG)
        .timeout(LONG)
        .acquire()
        .unwrap();
    assert!(redlock.flush(LONG).unwrap());
    let token = next.lease().token().clone();
    let votes = || {
        nodes
            .all()
            .filter(|node| node.keys().iter().any(|key| key.token == token))
    };
    let before = votes().count();
    drop(guard);
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(votes().count(), before);
    assert!(next.release().unwrap().is_released());
}

#[test]
fn a_renewed_lock_ends_at_its_maximum_hold_time() {
    let redlock = Nodes::new().redlock();
    let lock = redlock
        .options("r")
        .ttl(2 * SECOND)
        .renewal(Renewal::every(100 * MS));
    let guard = lock.max_hold(2200 * MS).acquire().unwrap();
    let reason = guard.lost(LONG).unwrap();
    assert_eq!(reason, Some(LossReason::HeldTooLong));
}

#[test]
fn a_released_lock_is_kept_for_its_minimum_hold_time() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let start = Instant::now();
    let lock = redlock.options("short").ttl(LONG).hold_at_least(200 * MS);
    lock.acquire().unwrap().release().unwrap();
    nodes.wait_until_gone("short");
    assert!(start.elapsed() >= 200 * MS, "{:?}", start.elapsed());

    let lock = redlock.options("r").ttl(2 * LONG).hold_at_least(LONG);
    let outcome = lock.acquire().unwrap().release().unwrap().outcome();
    assert_eq!((outcome, nodes.count_keys("r")), (ReleaseOutcome::Kept, 3));
    assert!(redlock.options("r").try_acquire().unwrap().is_none());
    let _ = redlock.reset("r").unwrap();
}
