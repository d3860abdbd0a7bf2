use std::{fmt, sync::Arc};

use redlock_core::{Event, LockNode, NodeError, Observer, Operation, Reply, Request};
use redlock_testkit::SimLink;

use super::invariants::WaitInvariants;
use crate::harness::Interceptor;

/// Reports the acquires of a client to the invariants.
pub(super) struct RecordAttempts {
    pub(super) client: usize,
    /// Whether this is the first node. Each attempt goes to all nodes, so only the first reports
    /// it.
    pub(super) is_first: bool,
    pub(super) invariants: Arc<WaitInvariants>,
}

impl Interceptor for RecordAttempts {
    async fn call(&self, link: &SimLink, request: &Request) -> Result<Reply, NodeError> {
        if self.is_first && matches!(request.operation, Operation::Acquire { .. }) {
            self.invariants.attempted(self.client, request.resource());
        }
        link.call(request).await
    }
}

/// Reports the results of a client's attempts to the invariants.
pub(super) struct RecordingObserver {
    pub(super) client: usize,
    pub(super) invariants: Arc<WaitInvariants>,
}

impl Observer for RecordingObserver {
    fn event(&self, event: &Event<'_>) {
        self.invariants.count_split_votes(self.client, event);
    }
}

impl fmt::Debug for RecordingObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecordingObserver")
    }
}
