use std::{fmt, sync::Arc};

use async_trait::async_trait;
use futures::{future::BoxFuture, stream::BoxStream};
use redlock_core::{
    AttemptFinished, Cursor, KeyState, LockNode, LockPage, NodeError, NodeInfo, Notification,
    Observer, Operation, Reply, Request, Resource, ResourceSet, Ticket, Token,
};
use redlock_testkit::SimLink;

use super::invariants::WaitInvariants;

/// The link of a client to a node. Reports acquires to the invariants.
pub(super) struct RecordingNode {
    pub(super) link: SimLink,
    pub(super) client: usize,
    /// Whether this is the first node. Each attempt goes to all nodes, so only the first reports
    /// it.
    pub(super) is_first: bool,
    pub(super) invariants: Arc<WaitInvariants>,
}

#[deny(clippy::missing_trait_methods)]
#[async_trait]
impl LockNode for RecordingNode {
    fn label(&self) -> &str {
        self.link.label()
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        if self.is_first && matches!(request.operation, Operation::Acquire { .. }) {
            self.invariants.attempted(self.client, request.resource());
        }
        self.link.call(request).await
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.link.inspect(resource).await
    }

    fn connect(&self) -> Option<BoxFuture<'_, Result<(), NodeError>>> {
        None
    }

    fn info(&self) -> NodeInfo {
        self.link.info()
    }

    async fn subscribe(
        &self,
        resource: &Resource,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        self.link.subscribe(resource).await
    }

    async fn leave_queue(&self, resources: &ResourceSet, ticket: Ticket) -> Result<(), NodeError> {
        self.link.leave_queue(resources, ticket).await
    }

    async fn queue_length(&self, resource: &Resource) -> Result<usize, NodeError> {
        self.link.queue_length(resource).await
    }

    async fn list(&self, prefix: &str, from: Option<&Cursor>) -> Result<LockPage, NodeError> {
        self.link.list(prefix, from).await
    }

    async fn reset(&self, resource: &Resource) -> Result<Option<Token>, NodeError> {
        self.link.reset(resource).await
    }
}

impl fmt::Debug for RecordingNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.link.fmt(f)
    }
}

/// Reports the results of a client's attempts to the invariants.
pub(super) struct RecordingObserver {
    pub(super) client: usize,
    pub(super) invariants: Arc<WaitInvariants>,
}

impl Observer for RecordingObserver {
    fn attempt_finished(&self, event: &AttemptFinished<'_>) {
        self.invariants.attempt_finished(self.client, event);
    }
}

impl fmt::Debug for RecordingObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecordingObserver")
    }
}
