//! Inspecting, listing and resetting locks.

use redlocks::{
    Error, LossReason,
    admin::{ListedLock, LockState},
    blocking::{Guard, ListingError, Redlock},
};

use super::support::{LONG, Nodes};

#[test]
fn inspect_returns_the_holder() {
    let redlock = Nodes::new().redlock();
    assert_eq!(*redlock.inspect("r").unwrap().state(), LockState::Free);
    assert!(!redlock.is_locked("r").unwrap());
    let guard = redlock
        .options("r")
        .ttl(LONG)
        .owner("host-1/nightly")
        .acquire()
        .unwrap();
    assert_eq!(guard.owner(), Some("host-1/nightly"));
    let status = redlock.inspect("r").unwrap();
    assert_eq!(status.token(), Some(guard.lease().token()));
    assert_eq!(status.owner(), guard.owner());
    assert_eq!(status.nodes().len(), 3);
    assert!(redlock.is_locked("r").unwrap());
    guard.release().unwrap();
    assert!(!redlock.is_locked("r").unwrap());

    let nested = redlock
        .options("r")
        .owner("host-2")
        .reentrant()
        .acquire()
        .unwrap();
    assert_eq!(nested.owner(), Some("host-2"));
    nested.release().unwrap();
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
            .options("r")
            .owner("two words")
            .try_acquire()
            .unwrap_err(),
    );
    let error = redlock.reset_all("").unwrap_err();
    assert!(matches!(error, Error::Config(_)), "{error}");
    assert_eq!(nodes.count_calls(), 0);
}

#[test]
fn a_reset_ends_the_lock() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let mut guard = redlock.options("r").ttl(LONG).acquire().unwrap();
    assert!(redlock.flush(LONG).unwrap());
    let reset = redlock.reset("r").unwrap();
    assert_eq!((reset.removed(), reset.is_complete()), (3, true));
    assert_eq!(
        reset.nodes()[0].answer().unwrap().as_ref(),
        Some(guard.lease().token())
    );
    assert_eq!(nodes.count_keys("r"), 0);
    let error = guard.extend(LONG).unwrap_err();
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
    assert_eq!(redlock.reset("r").unwrap().removed(), 0);
}

fn collect(listing: impl Iterator<Item = Result<ListedLock, ListingError>>) -> Vec<ListedLock> {
    listing.map(Result::unwrap).collect()
}

/// Pairs of a resource and a node on which it is locked.
fn keys(listed: &[ListedLock]) -> Vec<(String, String)> {
    let key = |lock: &ListedLock| (lock.resource().to_string(), lock.label().to_owned());
    let mut keys: Vec<_> = listed.iter().map(key).collect();
    keys.sort_unstable();
    keys
}

/// The keys of these orders on all three nodes.
fn on_all_nodes(numbers: impl Iterator<Item = u32>) -> Vec<(String, String)> {
    let mut keys: Vec<_> = numbers
        .flat_map(|number| ["a", "b", "c"].map(|node| (format!("order:{number}"), node.to_owned())))
        .collect();
    keys.sort_unstable();
    keys
}

/// Locks thirty orders, which are more than one page, and one other resource.
fn thirty_orders(redlock: &Redlock) -> Vec<Guard> {
    let mut guards = Vec::new();
    for number in 0..30 {
        let lock = redlock
            .options(format!("order:{number}"))
            .ttl(LONG)
            .owner("stock");
        guards.push(lock.acquire().unwrap());
    }
    guards.push(redlock.options("other").ttl(LONG).acquire().unwrap());
    assert!(redlock.flush(LONG).unwrap());
    guards
}

#[test]
fn list_returns_all_locks_with_the_prefix() {
    let redlock = Nodes::new().redlock();
    let guards = thirty_orders(&redlock);
    let listed = collect(redlock.list("order:").unwrap());
    assert_eq!(keys(&listed), on_all_nodes(0..30));
    assert!(listed.iter().all(|one| one.owner() == Some("stock")));
    assert_eq!(collect(redlock.list("").unwrap()).len(), 93);
    assert!(collect(redlock.list("nothing").unwrap()).is_empty());
    drop(guards);
    assert!(redlock.flush(LONG).unwrap());
    assert!(collect(redlock.list("").unwrap()).is_empty());
}

#[test]
fn reset_all_removes_all_locks_with_the_prefix() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let _guards = thirty_orders(&redlock);
    assert_eq!(
        keys(&collect(redlock.reset_all("order:").unwrap())),
        on_all_nodes(0..30)
    );
    assert_eq!(nodes.count_keys("other"), 3);
    assert_eq!(collect(redlock.list("").unwrap()).len(), 3);
    assert!(collect(redlock.reset_all("order:").unwrap()).is_empty());
}
