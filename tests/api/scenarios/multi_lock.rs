//! Several resources under one lock.

use redlocks::{Error, node::Resource};

use super::client::{Client, Guard, Held, LONG, Lock, Nested, Nodes, Owner};

fn names(held: &impl Held) -> Vec<&str> {
    held.resources().iter().map(Resource::as_str).collect()
}

pub(crate) async fn resources_are_locked_and_released_together<C: Client>(
    nodes: &Nodes,
    client: &C,
) {
    let mut guard = client
        .lock_all(&["b", "a", "b"])
        .ttl(LONG)
        .lock()
        .await
        .unwrap();
    assert_eq!(names(&guard), ["a", "b"]);
    assert_eq!((nodes.count_keys("a"), nodes.count_keys("b")), (3, 3));
    // A client that needs one of the held resources acquires nothing.
    for other in [client.lock("b"), client.lock_all(&["b", "c"])] {
        assert!(other.try_lock().await.unwrap().is_none());
    }
    client.settled().await;
    assert_eq!(nodes.count_keys("c"), 0);
    guard.extend(2 * LONG).await.unwrap();
    assert!(
        nodes
            .all()
            .flat_map(|node| node.keys())
            .all(|key| key.remaining > LONG)
    );

    // The lease contains both resources.
    let lease = guard.into_lease();
    assert_eq!(lease.resources().len(), 2);
    let guard = client.adopt(&lease).await.unwrap();
    assert!(guard.release().await.is_released());
    assert_eq!((nodes.count_keys("a"), nodes.count_keys("b")), (0, 0));
    let error = client.lock_all(&[]).try_lock().await.err().unwrap();
    assert!(matches!(error, Error::Config(_)), "{error}");
}

pub(crate) async fn a_lock_on_several_resources_can_be_reentrant<C: Client>(
    nodes: &Nodes,
    client: &C,
) {
    let owner = client.lock_all(&["a", "b"]).ttl(LONG).reentrant();
    let outer = owner.lock().await.unwrap();
    let inner = owner.lock().await.unwrap();
    assert_eq!(
        (names(&outer), names(&inner)),
        (vec!["a", "b"], vec!["a", "b"])
    );
    assert!(outer.release().await.is_none());
    assert_eq!((nodes.count_keys("a"), nodes.count_keys("b")), (3, 3));
    assert!(inner.release().await.unwrap().is_released());
    assert_eq!((nodes.count_keys("a"), nodes.count_keys("b")), (0, 0));
}
