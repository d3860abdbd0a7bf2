//! Inspecting, listing and resetting locks.

use redlocks::{
    Error, LossReason,
    admin::{ListedLock, LockState},
};

use super::client::{Client, Guard, Held, LONG, Lock, Nested, Nodes, Owner};

pub(crate) async fn inspect_returns_the_holder<C: Client>(_: &Nodes, client: &C) {
    assert_eq!(*client.inspect("r").await.unwrap().state(), LockState::Free);
    assert!(!client.is_locked("r").await.unwrap());
    let guard = client
        .lock("r")
        .ttl(LONG)
        .owner("host-1/nightly")
        .lock()
        .await
        .unwrap();
    assert_eq!(guard.owner(), Some("host-1/nightly"));
    let status = client.inspect("r").await.unwrap();
    assert_eq!(status.token(), Some(guard.lease().token()));
    assert_eq!(status.owner(), guard.owner());
    assert_eq!(status.nodes().len(), 3);
    assert!(client.is_locked("r").await.unwrap());
    guard.release().await;
    assert!(!client.is_locked("r").await.unwrap());

    let nested = client
        .lock("r")
        .owner("host-2")
        .reentrant()
        .lock()
        .await
        .unwrap();
    assert_eq!(nested.owner(), Some("host-2"));
    nested.release().await;
}

pub(crate) async fn invalid_names_are_rejected<C: Client>(nodes: &Nodes, client: &C) {
    let assert_rejected = |error: Error| assert!(matches!(error, Error::Config(_)), "{error}");
    assert_rejected(client.inspect("").await.err().unwrap());
    assert_rejected(client.is_locked("").await.err().unwrap());
    assert_rejected(client.reset("").await.err().unwrap());
    assert_rejected(
        client
            .lock("r")
            .owner("two words")
            .try_lock()
            .await
            .err()
            .unwrap(),
    );
    let error = client.reset_all("").await.err().unwrap();
    assert!(matches!(error, Error::Config(_)), "{error}");
    assert_eq!(nodes.count_calls(), 0);
}

pub(crate) async fn a_reset_ends_the_lock<C: Client>(nodes: &Nodes, client: &C) {
    let mut guard = client.lock("r").ttl(LONG).lock().await.unwrap();
    client.settled().await;
    let reset = client.reset("r").await.unwrap();
    assert_eq!((reset.removed(), reset.is_complete()), (3, true));
    assert_eq!(
        reset.nodes()[0].answer().unwrap().as_ref(),
        Some(guard.lease().token())
    );
    assert_eq!(nodes.count_keys("r"), 0);
    let error = guard.extend(LONG).await.unwrap_err();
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
    assert_eq!(client.reset("r").await.unwrap().removed(), 0);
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
async fn thirty_orders<C: Client>(client: &C) -> Vec<impl Guard + use<C>> {
    let mut guards = Vec::new();
    for number in 0..30 {
        let lock = client
            .lock(&format!("order:{number}"))
            .ttl(LONG)
            .owner("stock");
        guards.push(lock.lock().await.unwrap());
    }
    guards.push(client.lock("other").ttl(LONG).lock().await.unwrap());
    client.settled().await;
    guards
}

pub(crate) async fn list_returns_all_locks_with_the_prefix<C: Client>(_: &Nodes, client: &C) {
    let guards = thirty_orders(client).await;
    let listed = client.list("order:").await.unwrap();
    assert_eq!(keys(&listed), on_all_nodes(0..30));
    assert!(listed.iter().all(|one| one.owner() == Some("stock")));
    assert_eq!(client.list("").await.unwrap().len(), 93);
    assert!(client.list("nothing").await.unwrap().is_empty());
    drop(guards);
    client.settled().await;
    assert!(client.list("").await.unwrap().is_empty());
}

pub(crate) async fn reset_all_removes_all_locks_with_the_prefix<C: Client>(
    nodes: &Nodes,
    client: &C,
) {
    let _guards = thirty_orders(client).await;
    assert_eq!(
        keys(&client.reset_all("order:").await.unwrap()),
        on_all_nodes(0..30)
    );
    assert_eq!(nodes.count_keys("other"), 3);
    assert_eq!(client.list("").await.unwrap().len(), 3);
    assert!(client.reset_all("order:").await.unwrap().is_empty());
}
