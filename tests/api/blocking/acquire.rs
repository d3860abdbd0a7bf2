//! Acquiring locks.

use std::{thread, time::Duration};

use redlocks::{Error, Renewal, Retry, blocking::Guard, node::Token};

use super::support::{LONG, MS, Nodes, SECOND};

#[test]
fn only_one_client_holds_the_lock() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let lock = redlock.options("r").ttl(LONG);
    let guard = lock.acquire().unwrap();
    assert!(guard.is_valid());
    assert!(guard.remaining() <= LONG);
    assert_eq!((guard.spare_nodes(), nodes.count_keys("r")), (1, 3));
    // The held resource cannot be locked again, but other resources can.
    for lock in [lock.clone(), redlock.options("r")] {
        assert!(lock.try_acquire().unwrap().is_none());
    }
    let other = redlock
        .options("other")
        .ttl(LONG)
        .try_acquire()
        .unwrap()
        .unwrap();
    assert_ne!(other.lease().token(), guard.lease().token());
    assert!(guard.release().unwrap().is_released());
    assert!(other.release().unwrap().is_released());
    assert_eq!(nodes.count_keys("r"), 0);
}

#[test]
fn a_waiter_acquires_the_lock_after_the_release() {
    let redlock = Nodes::new().redlock();
    let lock = redlock.options("r").ttl(LONG);
    let guard = lock.acquire().unwrap();
    release_later(guard, 50 * MS);
    let guard = lock.acquire().unwrap();
    assert!(guard.is_valid());
    guard.release().unwrap();
}

#[test]
fn a_timeout_limits_the_wait() {
    let redlock = Nodes::new().redlock();
    let lock = redlock.options("r").ttl(LONG);
    let guard = lock.acquire().unwrap();
    let error = lock.clone().timeout(50 * MS).acquire().unwrap_err();
    let Error::TimedOut { timeout, last, .. } = &error else {
        panic!("{error}")
    };
    assert_eq!(*timeout, 50 * MS);
    assert!(matches!(**last, Error::Contended(_)), "{error}");
    assert_eq!(error.report().unwrap().nodes().len(), 3);
    release_later(guard, 50 * MS);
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
fn an_outage_is_reported_as_unavailable() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let retry = Retry::fixed(MS).attempts(2).unwrap();
    let guard = redlock.options("r").acquire().unwrap();
    nodes.node(0).crash();
    nodes.node(1).crash();
    let error = redlock.options("other").retry(retry).acquire().unwrap_err();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert!(error.to_string().contains("a unreachable"), "{error}");
    nodes.node(0).restart();
    nodes.node(1).restart();
    guard.release().unwrap();
}

#[test]
fn invalid_settings_are_rejected_before_any_request() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let lock = redlock.options("r");
    for lock in [
        redlock.options(""),
        lock.clone().ttl(Duration::ZERO),
        lock.clone().renewal(Renewal::every(2 * SECOND)),
        lock.clone().max_hold(SECOND),
        lock.clone().hold_at_least(3 * SECOND),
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
    let error = redlock.options("").try_acquire().unwrap_err();
    assert!(matches!(error, Error::Config(_)), "{error}");
    assert_eq!(nodes.count_calls(), 0);
}

#[test]
fn the_caller_can_set_the_token() {
    let redlock = Nodes::new().redlock();
    let token = Token::from_bytes(*b"0123456789abcdef-order-42").unwrap();
    let lock = redlock.options("r").ttl(LONG);
    let guard = lock.try_acquire_as(token.clone()).unwrap().unwrap();
    assert_eq!(guard.lease().token(), &token);
    let other = Token::from_bytes(*b"0123456789abcdef-order-43").unwrap();
    assert!(lock.try_acquire_as(other).unwrap().is_none());
    assert!(guard.release().unwrap().is_released());
}

fn release_later(guard: Guard, after: Duration) {
    thread::spawn(move || {
        thread::sleep(after);
        guard.release().unwrap();
    });
}
