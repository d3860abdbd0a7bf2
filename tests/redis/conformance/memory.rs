//! `MemoryNode` in real time. The tests of `redlock-testkit` use virtual time.

use std::sync::Arc;

use redlock_testkit::{
    MemoryNode,
    conformance::{Lacking, Subject},
};
use redlocks::{
    node::{LockNode, Resource, async_trait},
    runtime::{Runtime, TokioRuntime},
};

pub(crate) struct Memory(MemoryNode);

impl Memory {
    pub(crate) fn new() -> Self {
        Self(MemoryNode::named("memory"))
    }
}

#[async_trait]
impl Subject for Memory {
    async fn open(&self) -> Arc<dyn LockNode> {
        Arc::new(self.0.clone())
    }

    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime::new())
    }

    async fn open_another_store(&self) -> Result<Arc<dyn LockNode>, Lacking> {
        Ok(Arc::new(MemoryNode::named("another")))
    }

    async fn count_subscribers(&self, resource: &Resource) -> Result<usize, Lacking> {
        Ok(self.0.subscriptions(resource))
    }

    async fn take_away(&self) -> Result<(), Lacking> {
        self.0.crash();
        Ok(())
    }
}

redlock_testkit::conformance_tests! {
    Memory::new(),
    lacking:
        an_extension_adds_no_expiry,
        a_key_of_other_data_is_never_changed,
        a_key_of_other_data_is_an_error,
        a_fenced_acquire_of_other_data_is_an_error,
    a_list_contains_no_other_data,
    a_reset_of_other_data_is_an_error,
    other_data_among_several_resources_is_an_error,
        quarantine,
        lost_scripts_are_loaded_again,
        a_closed_connection_is_replaced,
        no_credentials_are_shown
}
