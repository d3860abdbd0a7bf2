//! Verifies that a client stays within the concurrency that its nodes declare, against in-memory
//! nodes.

use std::time::Duration;

use async_trait::async_trait;
use futures::future::join_all;
use redlock_testkit::MemoryNode;
use redlocks::{
    Redlock,
    node::{KeyState, LockNode, NodeError, NodeInfo, Reply, Request, Resource},
};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep},
};

use crate::support::{MS, SECOND};

/// A node whose requests each occupy one of its connections for a fixed time.
#[derive(Debug)]
struct PooledNode {
    inner: MemoryNode,
    connections: Semaphore,
    latency: Duration,
    declared: Option<usize>,
    declared_until: Option<Instant>,
}

impl PooledNode {
    /// Serves 25 locks and their releases per second.
    fn limited(name: &str) -> Self {
        Self {
            inner: MemoryNode::named(name),
            connections: Semaphore::new(1),
            latency: 20 * MS,
            declared: Some(2),
            declared_until: None,
        }
    }

    fn unlimited(name: &str, latency: Duration) -> Self {
        Self {
            inner: MemoryNode::named(name),
            connections: Semaphore::new(1000),
            latency,
            declared: None,
            declared_until: None,
        }
    }
}

#[async_trait]
impl LockNode for PooledNode {
    fn label(&self) -> &str {
        self.inner.label()
    }

    fn info(&self) -> NodeInfo {
        let is_declared = self.declared_until.is_none_or(|end| Instant::now() < end);
        let declared = self.declared.filter(|_| is_declared).into_iter();
        declared.fold(NodeInfo::new(), NodeInfo::with_max_concurrency)
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        let _connection = self.connections.acquire().await.unwrap();
        sleep(self.latency).await;
        self.inner.call(request).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.inner.inspect(resource).await
    }
}

/// Requests 50 uncontended locks per second for ten seconds, and counts the grants.
async fn count_grants(nodes: impl IntoIterator<Item = PooledNode>, timeout: Duration) -> usize {
    let builder = nodes
        .into_iter()
        .fold(Redlock::builder(), |it, node| it.node(node));
    let redlock = builder.build().unwrap();
    let call = async |number: u32| {
        sleep(number * 20 * MS).await;
        let lock = redlock.lock(number.to_string()).timeout(timeout);
        lock.await.is_ok()
    };
    let results = join_all((0..500).map(call)).await;
    results.into_iter().filter(|is_granted| *is_granted).count()
}

#[tokio::test(start_paused = true)]
async fn overloaded_nodes_keep_granting_locks_with_short_timeouts() {
    for timeout in [200 * MS, 500 * MS] {
        let granted = count_grants([PooledNode::limited("a")], timeout).await;
        assert!(granted >= 225, "{granted} with one node and {timeout:?}");

        let fast = PooledNode::unlimited("c", MS);
        let nodes = [PooledNode::limited("a"), PooledNode::limited("b"), fast];
        let granted = count_grants(nodes, timeout).await;
        assert!(granted >= 225, "{granted} with three nodes and {timeout:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn limited_minority_does_not_throttle_the_client() {
    // The node in the middle completes every quorum.
    let mut nodes = [("a", 10), ("b", 100), ("c", 110)]
        .map(|(name, latency)| PooledNode::unlimited(name, latency * MS));
    nodes[1].declared = Some(1);
    assert_eq!(count_grants(nodes, 200 * MS).await, 500);
}

#[tokio::test(start_paused = true)]
async fn client_speeds_up_when_the_maximum_is_withdrawn() {
    for max in 0..3 {
        let mut node = PooledNode::unlimited("a", 100 * MS);
        node.declared = Some(max);
        node.declared_until = Some(Instant::now() + SECOND);
        let granted = count_grants([node], 500 * MS).await;
        assert!(
            (450..500).contains(&granted),
            "{granted} after a maximum of {max}"
        );
    }
}
