//! Tests owner labels, caller-supplied tokens and key prefixes against in-memory nodes.

use futures::{FutureExt, StreamExt};
use redlock_testkit::MemoryNode;
use redlocks::{
    Error, Redlock,
    admin::LockState,
    node::{Resource, Token},
};

use crate::support::{MS, Nodes, SECOND};

#[tokio::test(start_paused = true)]
async fn owner_label_is_visible_and_token_stays_random() {
    let nodes = Nodes::new(3);
    let builder = nodes
        .builder()
        .ttl(SECOND)
        .node_timeout(50 * MS)
        .owner("host/1/backup");
    let redlock = builder.build().unwrap();
    let first = redlock.lock("a").await.unwrap();
    let second = redlock.lock("b").owner("me@host").await.unwrap();
    assert_eq!(first.owner(), Some("host/1/backup"));
    assert_eq!(second.owner(), Some("me@host"));
    assert_ne!(
        first.token().as_bytes()[..40],
        second.token().as_bytes()[..40]
    );

    // Other clients can see the owner label.
    let status = nodes.redlock().inspect("a").await.unwrap();
    assert_eq!(status.owner(), Some("host/1/backup"));
    assert!(
        status
            .to_string()
            .starts_with("\"a\" is held by host/1/backup for "),
        "{status}"
    );
    assert_eq!(nodes.redlock().lock("c").await.unwrap().owner(), None);
    let reset = redlock.reset("a").await.unwrap();
    assert!(
        reset.to_string().contains("a (held by host/1/backup)"),
        "{reset}"
    );
}

#[tokio::test(start_paused = true)]
async fn invalid_owner_is_rejected_before_any_request() {
    let nodes = Nodes::new(1);
    let error = nodes.builder().owner("a b").build().unwrap_err();
    let message = "the owner label \"a b\" is invalid: use 1 to 128 visible ASCII characters";
    assert_eq!(error.to_string(), message);
    let error = nodes
        .redlock()
        .lock("r")
        .owner("x".repeat(129))
        .try_acquire()
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Config(_)), "{error}");
    assert_eq!(nodes.memory(0).calls().total(), 0);
}

#[tokio::test(start_paused = true)]
async fn try_acquire_with_token_uses_given_token() {
    let nodes = Nodes::new(3);
    let redlock = nodes.redlock();
    let token = Token::from_bytes(*b"job 4711\xff").unwrap();
    let guard = redlock
        .lock("r")
        .owner("unused")
        .try_acquire_with_token(token.clone())
        .await
        .unwrap()
        .unwrap();
    assert_eq!((guard.token(), guard.owner()), (&token, None));
    assert_eq!(nodes.tokens("r"), vec![Some(token.clone()); 3]);

    let another = Token::from_bytes(*b"job 4712").unwrap();
    // Only one attempt is made, even if a timeout is set.
    let lock = redlock.lock("r").timeout(60 * SECOND);
    assert!(
        lock.try_acquire_with_token(another.clone())
            .now_or_never()
            .unwrap()
            .unwrap()
            .is_none()
    );
    guard.release().await;
    assert_eq!(
        lock.try_acquire_with_token(another)
            .await
            .unwrap()
            .unwrap()
            .token()
            .as_bytes(),
        b"job 4712"
    );
}

#[tokio::test]
async fn single_node_requires_exactly_one_node_regardless_of_key_prefix() {
    for (count, prefix) in [(1, ""), (1, "app:"), (3, "")] {
        let builder = Redlock::builder().nodes(MemoryNode::cluster(count));
        let redlock = builder.key_prefix(prefix).build().unwrap();
        let node = redlock.single_node::<MemoryNode>();
        assert_eq!(node.is_some(), count == 1, "{count} nodes, {prefix:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn key_prefix_is_visible_only_on_nodes() {
    let nodes = Nodes::new(3);
    let app = nodes
        .builder()
        .ttl(SECOND)
        .node_timeout(50 * MS)
        .key_prefix("app:");
    let app = app.build().unwrap();
    let plain = nodes.redlock();

    let guard = app.lock("r").fenced().await.unwrap();
    assert_eq!(guard.resource().as_str(), "r");
    assert_eq!(nodes.tokens("app:r"), vec![Some(guard.token().clone()); 3]);
    assert!(
        nodes
            .memory(0)
            .counter(&Resource::new("app:r").unwrap())
            .is_some()
    );
    let without_prefix = plain.lock("r").await.unwrap();

    // `app:r` on the plain client and `r` on the prefixed client refer to the same lock.
    let error = plain.lock("app:r").timeout(MS).await.unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("could not acquire \"app:r\" within 1ms: "),
        "{error}"
    );
    let error = app.lock("r").timeout(MS).await.unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("could not acquire \"r\" within 1ms: "),
        "{error}"
    );

    let status = app.inspect("r").await.unwrap();
    assert!(matches!(status.state(), LockState::Held { token, .. } if token == guard.token()));
    let listed: Vec<_> = app.list("").unwrap().collect().await;
    assert_eq!(listed.len(), 3);
    assert!(
        listed
            .iter()
            .all(|entry| entry.as_ref().unwrap().resource().as_str() == "r")
    );

    // Waiters are notified of a reset.
    let waiting = {
        let app = app.clone();
        tokio::spawn(async move { app.lock("r").fenced().timeout(60 * SECOND).await })
    };
    tokio::time::sleep(10 * MS).await;
    let start = tokio::time::Instant::now();
    let removed: Vec<_> = app.reset_all("").unwrap().collect().await;
    assert_eq!(removed.iter().filter(|entry| entry.is_ok()).count(), 3);
    let next = waiting.await.unwrap().unwrap();
    assert!(start.elapsed() < SECOND, "{:?}", start.elapsed());
    assert!(next.fence() > guard.fence());
    assert!(next.release().await.is_released());
    assert!(
        without_prefix.is_valid(),
        "the reset must not affect the unprefixed lock"
    );
    assert_eq!(nodes.count_keys(), 3);

    let error = nodes.builder().key_prefix("app{").build().unwrap_err();
    let message = "the key prefix \"app{\" contains an opening brace without a complete hash \
                   tag such as {app}";
    assert_eq!(error.to_string(), message);
    let reserved = nodes.builder().key_prefix("a#redlocks:").build();
    assert!(reserved.unwrap_err().to_string().contains("reserved"));
}
