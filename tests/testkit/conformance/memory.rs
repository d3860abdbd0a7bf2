//! Runs the conformance suite against `MemoryNode`, with Tokio's clock paused.

use std::sync::Arc;

use redlock_core::{LockNode, Resource, RestartPolicy, Runtime, TokioRuntime, Ttl, async_trait};
use redlock_testkit::{
    MemoryNode,
    conformance::{Subject, Unsupported},
};

pub(crate) struct Memory(pub(crate) MemoryNode);

#[async_trait]
impl Subject for Memory {
    async fn open(&self) -> Arc<dyn LockNode> {
        Arc::new(self.0.clone())
    }

    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime::new())
    }

    async fn open_independent_node(&self) -> Result<Arc<dyn LockNode>, Unsupported> {
        Ok(Arc::new(MemoryNode::named("b")))
    }

    async fn open_in_quarantine(&self, max_ttl: Ttl) -> Result<Arc<dyn LockNode>, Unsupported> {
        self.0.restart_policy(RestartPolicy::Quarantine { max_ttl });
        self.0.crash_with_data_loss();
        self.0.restart();
        Ok(self.open().await)
    }

    async fn count_subscribers(&self, resource: &Resource) -> Result<usize, Unsupported> {
        Ok(self.0.subscription_count(resource))
    }

    async fn make_unreachable(&self) -> Result<(), Unsupported> {
        self.0.crash();
        Ok(())
    }
}

redlock_testkit::conformance_tests! {
    #[tokio::test(start_paused = true)]
    Memory(MemoryNode::named("a")),
    skip:
        extend_never_adds_expiry,
        unrelated_data,
        flushed_scripts_are_reloaded,
        node_reconnects_after_disconnect,
        credentials_are_redacted
}
