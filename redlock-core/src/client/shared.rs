use std::{sync::Arc, time::Duration};

use crate::{
    acquire::{Backlog, TaskQueues},
    fanout::{Nodes, Priority, inspect},
    held::{HeldLocks, LockSettings, Settings, ValidSettings},
    node::Capability,
    outcome::{Error, Status},
    runtime::SharedState,
    types::{ConfigError, Owner, Resource, ResourceSet},
};

/// The state that a `Redlock` shares with its clones and its locks.
pub(crate) struct Client {
    pub(crate) nodes: Arc<Nodes>,
    pub(super) locks: Arc<HeldLocks>,
    pub(crate) queues: Arc<TaskQueues>,
    pub(super) backlog: Arc<Backlog>,
    pub(crate) recipes: SharedState,
    /// The default settings, validated up front because most locks use them unchanged.
    pub(super) defaults: ValidSettings,
    /// The default owner label for tokens.
    pub(crate) owner: Option<Owner>,
    /// The prefix that the nodes prepend to every name.
    pub(super) key_prefix: Arc<str>,
}

impl Client {
    pub(crate) fn settings(&self) -> &Settings {
        &self.locks.settings
    }

    /// Requests the state of a lock from all nodes. Once the state is known, waits at most
    /// `slow_node_timeout` for the remaining nodes.
    pub(crate) async fn inspect(
        &self,
        resource: Resource,
        slow_node_timeout: Duration,
    ) -> Result<Status, Error> {
        inspect(
            &self.nodes,
            resource,
            self.settings().drift,
            slow_node_timeout,
            Priority::Normal,
        )
        .await
    }

    /// Validates a lock's settings before any request is sent.
    pub(super) fn check_settings(&self, lock: LockSettings) -> Result<ValidSettings, ConfigError> {
        if lock == self.settings().lock {
            return Ok(self.defaults);
        }
        self.settings().check(lock)
    }

    /// Checks that every node has the capabilities the lock requires.
    pub(super) fn check_support(
        &self,
        resources: &ResourceSet,
        settings: &ValidSettings,
    ) -> Result<(), ConfigError> {
        let without = |capability| {
            self.nodes
                .iter()
                .find(|node| !node.info().supports(capability))
        };
        let is_multi = resources.only().is_none();
        let message = if is_multi && let Some(node) = without(Capability::MultiLock) {
            format!("{} does not support multi-resource locks", node.label())
        } else if is_multi && settings.fencing {
            format!(
                "a lock on {} resources cannot have a fencing token: lock them individually or \
                 without fencing",
                resources.len()
            )
        } else if settings.fencing
            && let Some(node) = without(Capability::Fencing)
        {
            format!("{} does not support fencing tokens", node.label())
        } else {
            return Ok(());
        };
        Err(ConfigError::new(message))
    }
}
