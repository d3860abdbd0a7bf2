//! A scenario with every kind of event, in tokio's paused time.

use std::{sync::Arc, time::Duration};

use redlock_core::{Capability, Observer, Redlock, Resource, Token, Ttl};
use redlock_testkit::{MemoryNode, NodeExt};
use tokio::time::sleep;

/// The token of another client, which must not appear in logs.
pub(crate) const SECRET: &str = "the token of another client";

/// Runs the scenario on this thread. Returns the token of one of its locks.
pub(crate) fn run_scenario(observer: Arc<dyn Observer>) -> Token {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(scenario(observer))
}

async fn scenario(observer: Arc<dyn Observer>) -> Token {
    let nodes = ["a", "b", "c"].map(MemoryNode::named);
    nodes[0].disable(Capability::Notifications);
    nodes[1].report_uptime();
    let builder = Redlock::builder().nodes(nodes.clone()).observer(observer);
    let redlock = builder.ttl(SECOND).node_timeout(50 * MS).build().unwrap();
    let name = Resource::new("job:42").unwrap();
    let lock = redlock.lock(name.clone());
    // Another client holds the lock at first. Then it is acquired, extended, restored on a node,
    // and adopted.
    let (other, ttl) = (
        Token::from_bytes(SECRET.as_bytes()).unwrap(),
        Ttl::new(100 * MS).unwrap(),
    );
    for node in &nodes {
        node.acquire(&name, &other, ttl).await.unwrap();
    }
    let mut guard = lock.clone().timeout(SECOND).await.unwrap();
    let token = guard.token().clone();
    assert!(lock.try_acquire().await.unwrap().is_none());
    guard.extend(SECOND).await.unwrap();
    nodes[1].evict(&name);
    sleep(400 * MS).await;
    let guard = redlock.adopt(&guard.into_lease()).await.unwrap();
    // Without a majority, the lock cannot be renewed and expires.
    nodes[0].crash();
    nodes[1].crash();
    guard.lost().await;
    lock.try_acquire().await.unwrap_err();
    nodes[0].restart();
    nodes[1].restart();
    redlock.settled().await;
    lock.clone().await.unwrap().release().await;
    redlock.settled().await;
    token
}

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
