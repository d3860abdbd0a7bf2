//! Reentrant locks.

use redlocks::{Error, LossReason, Renewal};

use super::client::{Client, Held, LONG, Lock, MS, Nested, Nodes, Owner};

pub(crate) async fn the_last_guard_releases_the_lock<C: Client>(nodes: &Nodes, client: &C) {
    let owner = client.lock("r").ttl(LONG).reentrant();
    let outer = owner.lock().await.unwrap();
    let mut inner = owner.try_lock().await.unwrap().unwrap();
    let innermost = owner.lock().await.unwrap();
    assert_eq!(
        (outer.depth(), inner.lease().token()),
        (3, outer.lease().token())
    );
    assert!(nodes.all().all(|node| node.calls().acquire == 1));
    inner.extend(2 * LONG).await.unwrap();
    assert!(outer.remaining() > LONG);
    assert!(outer.release().await.is_none());
    drop(innermost);
    client.settled().await;
    assert_eq!((inner.depth(), nodes.count_keys("r")), (1, 3));
    inner.check().unwrap();
    assert!(inner.release().await.unwrap().is_released());
    assert_eq!(nodes.count_keys("r"), 0);

    let outer = owner.lock().await.unwrap();
    let inner = owner.lock().await.unwrap();
    drop((outer, inner));
    client.settled().await;
    assert_eq!(nodes.count_keys("r"), 0);
}

pub(crate) async fn a_lost_lock_cannot_be_entered_again<C: Client>(_: &Nodes, client: &C) {
    let owner = client
        .lock("r")
        .ttl(200 * MS)
        .renewal(Renewal::off())
        .reentrant();
    let old = owner.lock().await.unwrap();
    assert_eq!(old.lost(LONG).await, Some(LossReason::Expired));
    let error = owner.lock().await.err().unwrap();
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
    let next = owner.lock().await.unwrap();
    assert_ne!(next.lease().token(), &token);
    next.release().await;
}

pub(crate) async fn two_owners_exclude_each_other<C: Client>(_: &Nodes, client: &C) {
    let lock = client.lock("r").ttl(LONG);
    let first = lock.reentrant();
    let second = lock.reentrant();
    let guard = first.lock().await.unwrap();
    assert!(second.try_lock().await.unwrap().is_none());
    assert!(lock.try_lock().await.unwrap().is_none());
    assert!(guard.release().await.unwrap().is_released());
    assert!(
        second
            .try_lock()
            .await
            .unwrap()
            .unwrap()
            .release()
            .await
            .unwrap()
            .is_released()
    );
}
