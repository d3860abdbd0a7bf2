//! The outage suite detects nodes with defects.

use std::sync::Arc;

use redlock_core::{
    Delivery, KeyState, LockNode, NodeError, Operation, Reply, Request, Resource, Vote, async_trait,
};
use redlocks::redis_rs::RedisNode;
use redlocks_tests::{
    adapter::with_test_timeouts,
    outages::{Failed, Outage, run},
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Defect {
    /// Resends an acquire that got no answer.
    Repeats,
    /// Reports for each failure that nothing was sent.
    ReportsNotSent,
    /// Reports a failed acquire as granted.
    InventsVotes,
    /// Reports a release without executing it.
    KeepsKeys,
    /// Leaks a task with each request.
    LeavesTasks,
}

#[derive(Debug)]
struct Broken(RedisNode, Defect);

#[async_trait]
impl LockNode for Broken {
    fn label(&self) -> &str {
        self.0.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        match request.operation {
            Operation::Acquire { .. } => {}
            Operation::Release { .. } if self.1 == Defect::KeepsKeys => {
                return Ok(Vote::granted().into());
            }
            _ => return self.0.call(request).await,
        }
        if self.1 == Defect::LeavesTasks {
            tokio::spawn(std::future::pending::<()>());
        }
        match (self.0.call(request).await, self.1) {
            (Err(_), Defect::Repeats) => self.0.call(request).await,
            (Err(error), Defect::ReportsNotSent) => Err(error.with_delivery(Delivery::NotSent)),
            (Err(_), Defect::InventsVotes) => Ok(Vote::granted().into()),
            (answer, _) => answer,
        }
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.0.inspect(resource).await
    }

    fn info(&self) -> redlock_core::NodeInfo {
        redlock_core::NodeInfo::new().with_server_id(self.0.info().server_id())
    }
}

impl Drop for Broken {
    fn drop(&mut self) {
        if self.1 == Defect::LeavesTasks {
            // With time paused, the idle runtime skips straight to the suite's timeout.
            tokio::time::pause();
        }
    }
}

async fn fails(outage: Outage, defect: Defect, sentence: &str) {
    let connect = async |url: String| -> Result<Arc<dyn LockNode>, Failed> {
        let inner = match outage {
            // Only a timeout ends a lost request.
            Outage::LostRequests => RedisNode::open(&url)?,
            _ => with_test_timeouts(RedisNode::open(&url)?),
        };
        let node: Arc<dyn LockNode> = Arc::new(Broken(inner, defect));
        Ok(node)
    };
    let error = run(outage, connect).await.unwrap_err().to_string();
    assert!(error.contains(sentence), "{defect:?}: {error}");
}

#[tokio::test]
async fn a_repeated_command_is_detected() {
    let repeated = "answered in an outage: Ok(Granted";
    fails(Outage::CutInReply, Defect::Repeats, repeated).await;
}

#[tokio::test]
async fn a_wrong_delivery_is_detected() {
    fails(
        Outage::CutInReply,
        Defect::ReportsNotSent,
        "but its delivery is NotSent",
    )
    .await;
}

#[tokio::test]
async fn an_invented_vote_is_detected() {
    fails(
        Outage::LostRequests,
        Defect::InventsVotes,
        "answered in an outage",
    )
    .await;
}

#[tokio::test]
async fn a_leftover_key_is_detected() {
    fails(
        Outage::Killed,
        Defect::KeepsKeys,
        "keys are left after their release",
    )
    .await;
}

#[tokio::test]
async fn a_leftover_task_is_detected() {
    fails(
        Outage::Refused,
        Defect::LeavesTasks,
        "the tasks of a dropped node",
    )
    .await;
}
