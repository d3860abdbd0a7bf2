//! Releasing locks, and leases.

use std::thread;

use redlocks::{Error, Lease, LossReason, ReleaseOutcome, Renewal};

use super::support::{LONG, MS, Nodes};

#[test]
fn dropping_the_guard_releases_the_lock() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let lock = redlock.options("r").ttl(LONG);
    drop(lock.acquire().unwrap());
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.count_keys("r"), 0);
    assert!(lock.try_acquire().unwrap().is_some());
}

#[test]
fn run_releases_the_lock() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let lock = redlock.options("r").ttl(LONG);
    let first = lock
        .run(|guard| Ok::<_, Error>(guard.token().clone()))
        .unwrap();
    let second = lock
        .run(|guard| Ok::<_, Error>(guard.token().clone()))
        .unwrap();
    assert_ne!(first, second, "each lock must have a new token");
    assert!(nodes.all().all(|node| node.calls().acquire == 2));
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.count_keys("r"), 0);
}

#[test]
fn run_returns_an_error_if_the_lock_expires() {
    let redlock = Nodes::new().redlock();
    let lock = redlock.options("r").ttl(200 * MS).renewal(Renewal::off());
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
fn the_body_does_not_run_without_the_lock() {
    let redlock = Nodes::new().redlock();
    let guard = redlock.options("r").ttl(LONG).acquire().unwrap();
    let lock = redlock.options("r").timeout(20 * MS);
    let error = lock
        .run(|_| -> Result<(), Error> { panic!("without the lock") })
        .unwrap_err();
    assert!(
        matches!(error, Error::TimedOut { .. }) && error.is_contended(),
        "{error}"
    );
    guard.release().unwrap();
}

#[test]
fn a_lease_can_be_adopted() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let guard = redlock.options("r").ttl(LONG).acquire().unwrap();
    let lease = guard.into_lease();
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.count_keys("r"), 3, "into_lease releases nothing");

    // Another process knows only the resource, the token and the TTL.
    let arrived = Lease::new(lease.resource().clone(), lease.token().clone(), lease.ttl());
    let extended = redlock.extend(&arrived, 2 * LONG).unwrap();
    assert_eq!(extended.ttl().get(), 2 * LONG);
    let guard = redlock.adopt(&extended).unwrap();
    assert!(guard.is_valid() && guard.remaining() > LONG);
    let lease = guard.into_lease();
    assert!(redlock.release(&lease).unwrap().is_released());
    assert_eq!(nodes.count_keys("r"), 0);
    let error = redlock.adopt(&arrived).unwrap_err();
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
}

#[test]
fn releasing_an_expired_lock_reports_it() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let lock = redlock.options("r").ttl(200 * MS).renewal(Renewal::off());
    let guard = lock.acquire().unwrap();
    thread::sleep(300 * MS);
    assert_eq!(guard.release().unwrap().outcome(), ReleaseOutcome::Expired);

    let guard = lock.clone().timeout(LONG).acquire().unwrap();
    thread::sleep(300 * MS);
    let next = redlock
        .options("r")
        .ttl(LONG)
        .timeout(LONG)
        .acquire()
        .unwrap();
    assert_eq!(
        guard.release().unwrap().outcome(),
        ReleaseOutcome::TakenByAnother
    );
    assert_eq!(
        nodes.count_keys("r"),
        3,
        "the keys of the other client are not touched"
    );
    assert!(next.release().unwrap().is_released());
}
