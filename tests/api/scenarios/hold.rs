//! Held locks: extension, renewal and loss.

use std::time::Instant;

use redlocks::{Error, LossReason, ReleaseOutcome, Renewal};

use super::client::{Client, Guard, Held, LONG, Lock, MS, Nodes, SECOND, until_gone};

pub(crate) async fn an_extension_never_shortens_the_lock<C: Client>(nodes: &Nodes, client: &C) {
    let mut guard = client
        .lock("r")
        .ttl(LONG)
        .renewal(Renewal::off())
        .lock()
        .await
        .unwrap();
    guard.extend(2 * LONG).await.unwrap();
    assert!(guard.remaining() > LONG);
    let (held, remaining) = guard.signal();
    assert!(held && remaining > LONG && remaining <= 2 * LONG);
    guard.extend(SECOND).await.unwrap();
    assert!(guard.remaining() > LONG);
    assert!(nodes.all().all(|node| node.keys()[0].remaining > LONG));
    assert!(matches!(
        guard.extend(SECOND / 1_000_000).await,
        Err(Error::Config(_))
    ));
    guard.release().await;
}

pub(crate) async fn renewal_keeps_the_lock_beyond_its_ttl<C: Client>(nodes: &Nodes, client: &C) {
    let lock = client.lock("r").ttl(LONG).renewal(Renewal::every(20 * MS));
    let guard = lock.lock().await.unwrap();
    let first_end = guard.lease().until();
    // The lock is renewed in the background.
    while nodes.all().any(|node| node.calls().extend < 3) {
        guard.check().unwrap();
        client.sleep(MS).await;
    }
    assert!(guard.lease().until() > first_end);
    assert_eq!(nodes.count_keys("r"), 3);
    assert!(guard.release().await.is_released());
    client.settled().await;
    assert_eq!(nodes.count_keys("r"), 0);
}

pub(crate) async fn a_loss_is_reported_with_its_reason<C: Client>(nodes: &Nodes, client: &C) {
    let lock = client.lock("r").ttl(LONG).renewal(Renewal::every(20 * MS));
    let guard = lock.lock().await.unwrap();
    assert_eq!((guard.reason(), guard.lost(MS).await), (None, None));
    guard.check().unwrap();
    nodes.lose_the_majority();
    assert_eq!(guard.signalled(LONG).await, Some(LossReason::QuorumLost));
    assert_eq!(guard.lost(LONG).await, Some(LossReason::QuorumLost));
    assert_eq!(guard.reason(), Some(LossReason::QuorumLost));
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
    until_gone(nodes, client, "r").await;
}

pub(crate) async fn a_lock_without_renewal_expires<C: Client>(nodes: &Nodes, client: &C) {
    let lock = client.lock("r").ttl(200 * MS).renewal(Renewal::off());
    let mut guard = lock.lock().await.unwrap();
    assert_eq!(guard.lost(LONG).await, Some(LossReason::Expired));
    assert!(guard.remaining().is_zero());
    assert_eq!(guard.signal(), (false, std::time::Duration::ZERO));
    let calls = nodes.node(0).calls().extend;
    assert!(matches!(
        guard.extend(SECOND).await,
        Err(Error::Lost { .. })
    ));
    assert_eq!(
        nodes.node(0).calls().extend,
        calls,
        "an expired lock is not extended"
    );
    // Another client acquires the lock, perhaps before the old key has expired on the last node.
    // Dropping the old guard must not remove any new key.
    let next = client
        .lock("r")
        .ttl(LONG)
        .timeout(LONG)
        .lock()
        .await
        .unwrap();
    client.settled().await;
    let token = next.lease().token().clone();
    let votes = || {
        nodes
            .all()
            .filter(|node| node.keys().iter().any(|key| key.token == token))
    };
    let before = votes().count();
    drop(guard);
    client.settled().await;
    assert_eq!(votes().count(), before);
    assert!(next.release().await.is_released());
}

pub(crate) async fn a_renewed_lock_ends_at_its_maximum_hold_time<C: Client>(_: &Nodes, client: &C) {
    let lock = client
        .lock("r")
        .ttl(2 * SECOND)
        .renewal(Renewal::every(100 * MS));
    let guard = lock.max_hold(2200 * MS).lock().await.unwrap();
    let reason = guard.lost(LONG).await;
    assert_eq!(reason, Some(LossReason::HeldTooLong));
}

pub(crate) async fn a_released_lock_is_kept_for_its_minimum_hold_time<C: Client>(
    nodes: &Nodes,
    client: &C,
) {
    let start = Instant::now();
    let lock = client.lock("short").ttl(LONG).hold_at_least(200 * MS);
    lock.lock().await.unwrap().release().await;
    until_gone(nodes, client, "short").await;
    assert!(start.elapsed() >= 200 * MS, "{:?}", start.elapsed());

    let lock = client.lock("r").ttl(2 * LONG).hold_at_least(LONG);
    let outcome = lock.lock().await.unwrap().release().await.outcome();
    assert_eq!((outcome, nodes.count_keys("r")), (ReleaseOutcome::Kept, 3));
    assert!(client.lock("r").try_lock().await.unwrap().is_none());
    let _ = client.reset("r").await.unwrap();
}
