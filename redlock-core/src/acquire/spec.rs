use std::time::Duration;

use super::trace::AcquireTrace;
use crate::{
    held::ValidSettings,
    types::{Owner, ResourceSet, Token},
};

/// The validated parameters for acquiring a lock.
#[derive(Clone)]
pub(crate) struct LockSpec {
    pub(crate) resources: ResourceSet,
    pub(crate) settings: ValidSettings,
    /// A caller-supplied token, valid for a single attempt. If `None`, each attempt generates a
    /// random token.
    pub(crate) token: Option<Token>,
    /// The owner label to embed in generated tokens.
    pub(crate) owner: Option<Owner>,
    /// How long the holder may keep the lock before a long wait triggers a warning.
    pub(crate) expected_hold: Duration,
    pub(crate) task_order: TaskOrder,
    pub(crate) trace: AcquireTrace,
}

/// The order in which the tasks in this process that are waiting for a lock get it.
#[derive(Clone, Copy)]
pub(crate) enum TaskOrder {
    /// The task that has waited longest goes next.
    Fifo,
    /// The oldest task competes for the lock as usual, but sometimes yields it to the newest.
    ///
    /// The newest is only chosen once the lock has been granted. A task chosen any earlier would
    /// grow old while this process waits for the other processes.
    SometimesNewest,
}

impl LockSpec {
    /// Returns `true` if both specs produce guards with the same settings and owner.
    pub(crate) fn has_same_settings(&self, other: &Self) -> bool {
        self.settings == other.settings && self.owner == other.owner
    }
}
