//! Several resources under one lock.

use redlocks::{
    Error,
    node::{Resource, ResourceSet},
};

use super::support::{LONG, Nodes};

fn names(resources: &ResourceSet) -> Vec<&str> {
    resources.iter().map(Resource::as_str).collect()
}

#[test]
fn resources_are_locked_and_released_together() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let mut guard = redlock
        .options_all(["b", "a", "b"])
        .ttl(LONG)
        .acquire()
        .unwrap();
    assert_eq!(names(guard.resources()), ["a", "b"]);
    assert_eq!((nodes.count_keys("a"), nodes.count_keys("b")), (3, 3));
    // A client that needs one of the held resources acquires nothing.
    for other in [redlock.options("b"), redlock.options_all(["b", "c"])] {
        assert!(other.try_acquire().unwrap().is_none());
    }
    assert!(redlock.flush(LONG).unwrap());
    assert_eq!(nodes.count_keys("c"), 0);
    guard.extend(2 * LONG).unwrap();
    assert!(
        nodes
            .all()
            .flat_map(|node| node.keys())
            .all(|key| key.remaining > LONG)
    );

    // The lease contains both resources.
    let lease = guard.into_lease();
    assert_eq!(lease.resources().len(), 2);
    let guard = redlock.adopt(&lease).unwrap();
    assert!(guard.release().unwrap().is_released());
    assert_eq!((nodes.count_keys("a"), nodes.count_keys("b")), (0, 0));
    let error = redlock.options_all([""; 0]).try_acquire().unwrap_err();
    assert!(matches!(error, Error::Config(_)), "{error}");
}

#[test]
fn a_lock_on_several_resources_can_be_reentrant() {
    let nodes = Nodes::new();
    let redlock = nodes.redlock();
    let owner = redlock.options_all(["a", "b"]).ttl(LONG).reentrant();
    let outer = owner.acquire().unwrap();
    let inner = owner.acquire().unwrap();
    assert_eq!(
        (names(outer.resources()), names(inner.resources())),
        (vec!["a", "b"], vec!["a", "b"])
    );
    assert!(outer.release().unwrap().is_none());
    assert_eq!((nodes.count_keys("a"), nodes.count_keys("b")), (3, 3));
    assert!(inner.release().unwrap().unwrap().is_released());
    assert_eq!((nodes.count_keys("a"), nodes.count_keys("b")), (0, 0));
}
