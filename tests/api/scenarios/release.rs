//! Releasing locks, and leases.

use redlocks::{Error, Lease, LossReason, ReleaseOutcome, Renewal};

use super::client::{Client, Guard, Held, LONG, Lock, MS, Nodes};

pub(crate) async fn dropping_the_guard_releases_the_lock<C: Client>(nodes: &Nodes, client: &C) {
    let lock = client.lock("r").ttl(LONG);
    drop(lock.lock().await.unwrap());
    client.settled().await;
    assert_eq!(nodes.count_keys("r"), 0);
    assert!(lock.try_lock().await.unwrap().is_some());
}

pub(crate) async fn run_releases_the_lock<C: Client>(nodes: &Nodes, client: &C) {
    let lock = client.lock("r").ttl(LONG);
    let first = lock.run(MS).await.unwrap();
    let second = lock.run(MS).await.unwrap();
    assert_ne!(first, second, "each lock must have a new token");
    assert!(nodes.all().all(|node| node.calls().acquire == 2));
    client.settled().await;
    assert_eq!(nodes.count_keys("r"), 0);
}

pub(crate) async fn run_returns_an_error_if_the_lock_expires<C: Client>(_: &Nodes, client: &C) {
    let lock = client.lock("r").ttl(200 * MS).renewal(Renewal::off());
    let error = lock.run(300 * MS).await.unwrap_err();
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
            .lock()
            .await
            .unwrap()
            .release()
            .await
            .is_released()
    );
}

pub(crate) async fn the_body_does_not_run_without_the_lock<C: Client>(_: &Nodes, client: &C) {
    let guard = client.lock("r").ttl(LONG).lock().await.unwrap();
    let lock = client.lock("r").timeout(20 * MS);
    // If the body ran, the test would hang for this long.
    let error = lock.run(10 * LONG).await.unwrap_err();
    assert!(
        matches!(error, Error::TimedOut { .. }) && error.is_contended(),
        "{error}"
    );
    guard.release().await;
}

pub(crate) async fn a_lease_can_be_adopted<C: Client>(nodes: &Nodes, client: &C) {
    let guard = client.lock("r").ttl(LONG).lock().await.unwrap();
    let lease = guard.into_lease();
    client.settled().await;
    assert_eq!(nodes.count_keys("r"), 3, "into_lease releases nothing");

    // Another process knows only the resource, the token and the TTL.
    let arrived = Lease::new(lease.resource().clone(), lease.token().clone(), lease.ttl());
    let extended = client.extend(&arrived, 2 * LONG).await.unwrap();
    assert_eq!(extended.ttl().get(), 2 * LONG);
    let guard = client.adopt(&extended).await.unwrap();
    assert!(guard.is_valid() && guard.remaining() > LONG);
    let lease = guard.into_lease();
    assert!(client.release(&lease).await.is_released());
    assert_eq!(nodes.count_keys("r"), 0);
    let error = client.adopt(&arrived).await.err().unwrap();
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

pub(crate) async fn releasing_an_expired_lock_reports_it<C: Client>(nodes: &Nodes, client: &C) {
    let lock = client.lock("r").ttl(200 * MS).renewal(Renewal::off());
    let guard = lock.lock().await.unwrap();
    client.sleep(300 * MS).await;
    assert_eq!(guard.release().await.outcome(), ReleaseOutcome::Expired);

    let guard = lock.clone().timeout(LONG).lock().await.unwrap();
    client.sleep(300 * MS).await;
    let next = client
        .lock("r")
        .ttl(LONG)
        .timeout(LONG)
        .lock()
        .await
        .unwrap();
    assert_eq!(
        guard.release().await.outcome(),
        ReleaseOutcome::TakenByAnother
    );
    assert_eq!(
        nodes.count_keys("r"),
        3,
        "the keys of the other client are not touched"
    );
    assert!(next.release().await.is_released());
}
