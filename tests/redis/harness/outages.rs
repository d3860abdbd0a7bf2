//! Verifies that the outage suite catches bugs, by running deliberately broken nodes against a real
//! Redis server.

use std::sync::Arc;

use redlock_core::{
    Delivery, KeyState, LockNode, NodeError, Operation, Reply, Request, Resource, Vote, async_trait,
};
use redlocks::redis_rs::RedisNode;
use redlocks_tests::{
    adapter::with_test_timeouts,
    outages::{BoxError, Outage, run},
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Defect {
    /// Resends an acquire that got no reply.
    Resends,
    /// Reports every failed acquire as not sent.
    ReportsNotSent,
    /// Reports a failed acquire as granted.
    FabricatesVotes,
    /// Reports a release without executing it.
    LeaksKeys,
    /// Leaks a task on every acquire.
    LeaksTasks,
}

#[derive(Debug)]
struct BrokenNode(RedisNode, Defect);

#[async_trait]
impl LockNode for BrokenNode {
    fn label(&self) -> &str {
        self.0.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        match request.operation {
            Operation::Acquire { .. } => {}
            Operation::Release { .. } if self.1 == Defect::LeaksKeys => {
                return Ok(Vote::granted().into());
            }
            _ => return self.0.call(request).await,
        }
        if self.1 == Defect::LeaksTasks {
            tokio::spawn(std::future::pending::<()>());
        }
        match (self.0.call(request).await, self.1) {
            (Err(_), Defect::Resends) => self.0.call(request).await,
            (Err(error), Defect::ReportsNotSent) => Err(error.with_delivery(Delivery::NotSent)),
            (Err(_), Defect::FabricatesVotes) => Ok(Vote::granted().into()),
            (result, _) => result,
        }
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.0.inspect(resource).await
    }

    fn info(&self) -> redlock_core::NodeInfo {
        redlock_core::NodeInfo::new().with_server_id(self.0.info().server_id())
    }
}

impl Drop for BrokenNode {
    fn drop(&mut self) {
        if self.1 == Defect::LeaksTasks {
            // With time paused, the idle runtime skips straight to the suite's timeout.
            tokio::time::pause();
        }
    }
}

async fn assert_detected(outage: Outage, defect: Defect, expected: &str) {
    let connect = async |url: String| -> Result<Arc<dyn LockNode>, BoxError> {
        let inner = match outage {
            // Keep the default timeouts, since a dropped request can only fail by timing out.
            Outage::LostRequests => RedisNode::open(&url)?,
            _ => with_test_timeouts(RedisNode::open(&url)?),
        };
        let node: Arc<dyn LockNode> = Arc::new(BrokenNode(inner, defect));
        Ok(node)
    };
    let error = run(outage, connect).await.unwrap_err().to_string();
    assert!(error.contains(expected), "{defect:?}: {error}");
}

#[tokio::test]
async fn resent_command_is_detected() {
    let expected = "got a response during the outage: Ok(Granted";
    assert_detected(Outage::DisconnectMidReply, Defect::Resends, expected).await;
}

#[tokio::test]
async fn wrong_delivery_status_is_detected() {
    assert_detected(
        Outage::DisconnectMidReply,
        Defect::ReportsNotSent,
        "but its delivery is NotSent",
    )
    .await;
}

#[tokio::test]
async fn fabricated_vote_is_detected() {
    assert_detected(
        Outage::LostRequests,
        Defect::FabricatesVotes,
        "got a response during the outage",
    )
    .await;
}

#[tokio::test]
async fn leaked_key_is_detected() {
    assert_detected(
        Outage::Killed,
        Defect::LeaksKeys,
        "keys remain after release",
    )
    .await;
}

#[tokio::test]
async fn leaked_task_is_detected() {
    assert_detected(
        Outage::Refused,
        Defect::LeaksTasks,
        "the dropped node's tasks",
    )
    .await;
}
