//! Acquiring locks.

use redlocks::{Error, Renewal, Retry, node::Token};

use super::client::{Client, Guard, Held, LONG, Lock, MS, Nodes, SECOND};

pub(crate) async fn only_one_client_holds_the_lock<C: Client>(nodes: &Nodes, client: &C) {
    let lock = client.lock("r").ttl(LONG);
    let guard = lock.lock().await.unwrap();
    assert!(guard.is_valid());
    assert!(guard.remaining() <= LONG);
    assert_eq!((guard.margin(), nodes.count_keys("r")), (1, 3));
    // The held resource cannot be locked again, but other resources can.
    for lock in [lock.clone(), client.lock("r")] {
        assert!(lock.try_lock().await.unwrap().is_none());
    }
    let other = client
        .lock("other")
        .ttl(LONG)
        .try_lock()
        .await
        .unwrap()
        .unwrap();
    assert_ne!(other.lease().token(), guard.lease().token());
    assert!(guard.release().await.is_released());
    assert!(other.release().await.is_released());
    assert_eq!(nodes.count_keys("r"), 0);
}

pub(crate) async fn a_waiter_acquires_the_lock_after_the_release<C: Client>(_: &Nodes, client: &C) {
    let lock = client.lock("r").ttl(LONG);
    let guard = lock.lock().await.unwrap();
    client.release_later(guard, 50 * MS);
    let guard = lock.lock().await.unwrap();
    assert!(guard.is_valid());
    guard.release().await;
}

pub(crate) async fn a_timeout_limits_the_wait<C: Client>(_: &Nodes, client: &C) {
    let lock = client.lock("r").ttl(LONG);
    let guard = lock.lock().await.unwrap();
    let error = lock.clone().timeout(50 * MS).lock().await.err().unwrap();
    let Error::TimedOut { timeout, last, .. } = &error else {
        panic!("{error}")
    };
    assert_eq!(*timeout, 50 * MS);
    assert!(matches!(**last, Error::Contended(_)), "{error}");
    assert_eq!(error.report().unwrap().nodes().len(), 3);
    client.release_later(guard, 50 * MS);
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

pub(crate) async fn an_outage_is_reported_as_unavailable<C: Client>(nodes: &Nodes, client: &C) {
    let retry = Retry::fixed(MS).attempts(2).unwrap();
    let guard = client.lock("r").lock().await.unwrap();
    nodes.node(0).crash();
    nodes.node(1).crash();
    let error = client
        .lock("other")
        .retry(retry)
        .lock()
        .await
        .err()
        .unwrap();
    assert!(matches!(error, Error::Unavailable(_)), "{error}");
    assert!(error.to_string().contains("a unreachable"), "{error}");
    nodes.node(0).restart();
    nodes.node(1).restart();
    guard.release().await;
}

pub(crate) async fn invalid_settings_are_rejected_before_any_request<C: Client>(
    nodes: &Nodes,
    client: &C,
) {
    let lock = client.lock("r");
    for lock in [
        client.lock(""),
        lock.clone().ttl(std::time::Duration::ZERO),
        lock.clone().renewal(Renewal::every(2 * SECOND)),
        lock.clone().max_hold(SECOND),
        lock.clone().hold_at_least(3 * SECOND),
    ] {
        for error in [
            lock.try_lock().await.err().unwrap(),
            lock.lock().await.err().unwrap(),
            lock.clone().timeout(SECOND).lock().await.err().unwrap(),
            lock.run(MS).await.unwrap_err(),
        ] {
            assert!(matches!(error, Error::Config(_)), "{error}");
        }
    }
    let error = client.lock("").try_lock().await.err().unwrap();
    assert!(matches!(error, Error::Config(_)), "{error}");
    assert_eq!(nodes.count_calls(), 0);
}

pub(crate) async fn the_caller_can_set_the_token<C: Client>(_: &Nodes, client: &C) {
    let token = Token::from_bytes(*b"0123456789abcdef-order-42").unwrap();
    let lock = client.lock("r").ttl(LONG);
    let guard = lock.try_lock_as(token.clone()).await.unwrap().unwrap();
    assert_eq!(guard.lease().token(), &token);
    let other = Token::from_bytes(*b"0123456789abcdef-order-43").unwrap();
    assert!(lock.try_lock_as(other).await.unwrap().is_none());
    assert!(guard.release().await.is_released());
}
