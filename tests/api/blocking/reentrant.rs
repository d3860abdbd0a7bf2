//! Reentrant locks.

use redlocks::{Error, LossReason, Renewal};

use super::support::{LONG, MS, Nodes};

#[test]
fn the_last_guard_releases_the_lock() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let owner = redlock.options("r").ttl(LONG).reentrant();
    let outer = owner.acquire().unwrap();
    let mut inner = owner.try_acquire().unwrap().unwrap();
    let innermost = owner.acquire().unwrap();
    assert_eq!(
        (outer.depth(), inner.lease().token()),
        (3, outer.lease().token())
    );
    assert!(nodes.all().all(|node| node.calls().acquire == 1));
    inner.extend(2 * LONG).unwrap();
    assert!(outer.remaining() > LONG);
    assert!(outer.release().unwrap().is_none());
    drop(innermost);
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!((inner.depth(), nodes.count_keys("r")), (1, 3));
    inner.check().unwrap();
    assert!(inner.release().unwrap().unwrap().is_released());
    assert_eq!(nodes.count_keys("r"), 0);

    let outer = owner.acquire().unwrap();
    let inner = owner.acquire().unwrap();
    drop((outer, inner));
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.count_keys("r"), 0);
}

#[test]
fn a_lost_lock_cannot_be_entered_again() {
    let redlock = Nodes::new().redlock();
    let owner = redlock
        .options("r")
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
fn two_owners_exclude_each_other() {
    let redlock = Nodes::new().redlock();
    let lock = redlock.options("r").ttl(LONG);
    let first = lock.reentrant();
    let second = lock.reentrant();
    let guard = first.acquire().unwrap();
    assert!(second.try_acquire().unwrap().is_none());
    assert!(lock.try_acquire().unwrap().is_none());
    assert!(guard.release().unwrap().unwrap().is_released());
    assert!(
        second
            .try_acquire()
            .unwrap()
            .unwrap()
            .release()
            .unwrap()
            .unwrap()
            .is_released()
    );
}
