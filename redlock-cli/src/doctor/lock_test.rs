//! Acquires a test lock on one node, to find missing permissions.

use std::time::Duration;

use redlocks::{
    Fence,
    node::{LockNode, Operation, Request, Resource, Token, Ttl},
    redis_rs::RedisNode,
    runtime::{OsRandom, Random},
};

use super::finding::Kind;

/// Sends each kind of request to a node, for a lock with a random name. Returns what has failed.
pub(super) async fn test_lock(
    node: &RedisNode,
    prefix: &str,
    timeout: Duration,
) -> Vec<(Kind, String)> {
    // Allow eviction so that the test can run. A separate check reports the eviction policy.
    let node = node.clone().allow_eviction().counter_retention(RETENTION);
    let mut random = [0; Token::RANDOM_BYTES];
    let ttl = Ttl::new(timeout.saturating_mul(8).clamp(RETENTION, Ttl::MAX.get()));
    let (Ok(()), Ok(ttl)) = (OsRandom.fill(&mut random), ttl) else { return Vec::new() };
    let token = Token::from_random(random);
    let name = format!("{prefix}{}", String::from_utf8_lossy(token.as_bytes()));
    let Ok(resource) = Resource::new(name) else { return Vec::new() };
    let send = async |operation| {
        let request = Request { resources: (&resource).into(), token: token.clone(), operation };
        node.call(&request).await
    };
    let locked = async {
        send(Operation::Acquire { ttl, fence: None }).await?;
        send(Operation::Extend { ttl }).await?;
        node.inspect(&resource).await
    };
    let locked = locked.await;
    // Release the lock even after an error, because the node may have set the key.
    let released = send(RELEASE).await;
    if let Some(error) = locked.err().or(released.err()) {
        return vec![(Kind::LockFailed, format!("a test lock failed: {error}"))];
    }
    let notified = node.subscribe(&resource).await;
    let fenced = send(Operation::Acquire { ttl, fence: Some(Fence::new(0)) }).await;
    let released = send(RELEASE).await;
    let listed = node.list(resource.as_str(), None).await;
    let results = [
        (Kind::NoNotifications, notified.err(), "notify waiters, so waiting takes longer"),
        (Kind::NoFencing, fenced.err().or(released.err()), "issue fencing tokens"),
        (Kind::NoListing, listed.err(), "list locks"),
    ];
    let failed = |(kind, error, text)| Some((kind, format!("it cannot {text}: {}", error?)));
    results.into_iter().filter_map(failed).collect()
}

const RELEASE: Operation = Operation::Release { notify: false };

/// How long the node keeps the fencing counter of the test lock.
const RETENTION: Duration = Duration::from_secs(1);
