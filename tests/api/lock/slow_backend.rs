//! Verifies that a node's maximum response time raises the default TTL and node timeout, against an
//! in-memory node.

use std::time::Duration;

use async_trait::async_trait;
use redlock_testkit::MemoryNode;
use redlocks::{
    Redlock,
    node::{KeyState, LockNode, NodeError, NodeInfo, Reply, Request, Resource},
};
use tokio::time::sleep;

use crate::support::MS;

const MAX_RESPONSE_TIME: Duration = Duration::from_secs(8);

/// A node that only just responds within the time that it declares.
#[derive(Debug)]
struct SlowNode(MemoryNode);

#[async_trait]
impl LockNode for SlowNode {
    fn label(&self) -> &str {
        self.0.label()
    }

    fn info(&self) -> NodeInfo {
        NodeInfo::new().with_max_response_time(MAX_RESPONSE_TIME)
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        sleep(MAX_RESPONSE_TIME - MS).await;
        self.0.call(request).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.0.inspect(resource).await
    }
}

#[tokio::test(start_paused = true)]
async fn default_ttl_and_node_timeout_accommodate_slowest_node() {
    let builder = Redlock::builder().node(SlowNode(MemoryNode::named("slow")));
    let redlock = builder.node(MemoryNode::named("fast")).build().unwrap();
    let guard = redlock.lock("r").try_acquire().await.unwrap().unwrap();
    assert_eq!(guard.lease().ttl().get(), 4 * MAX_RESPONSE_TIME);
}
