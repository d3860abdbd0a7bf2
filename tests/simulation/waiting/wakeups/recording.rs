//! Provides hooks that report each client's attempts to the invariant checker.

use std::{fmt, sync::Arc};

use redlock_core::{Event, LockNode, NodeError, Observer, Operation, Reply, Request};
use redlock_testkit::SimLink;

use super::invariants::WaitInvariants;
use crate::harness::Interceptor;

/// Reports a client's acquire requests to the invariant checker.
pub(super) struct RecordAttempts {
    pub(super) client: usize,
    /// Whether this is the first node. Attempts go to every node, so only the first reports them.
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

/// Reports the outcome of each attempt to the invariant checker.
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
