//! What connects the two queues: the state of this process at the nodes, which outlasts the task
//! that has the turn.

use std::sync::{Arc, Mutex, atomic::AtomicBool};

use futures::future::BoxFuture;

use super::trace::AcquireTrace;
use crate::{
    fanout::{Nodes, StoredTicket},
    held::{Guard, ValidSettings},
    outcome::{Action, Error, Report},
    rules::{Responses, Retry, Starvation},
    runtime::locked,
    types::{Owner, ResourceSet},
};

/// The state of this process for one lock. All tasks in its queue share it.
#[derive(Default)]
pub(crate) struct ProcessState {
    reason: Mutex<WaitReason>,
    /// The ticket of this process in the queue on the nodes.
    pub(super) ticket: Mutex<Option<Arc<StoredTicket>>>,
    pub(super) starvation: Mutex<Starvation>,
    /// Whether the work is in a pause of its retry policy. The next task then starts anew, with the
    /// shortest pause and all of its attempts. It still inherits the ticket.
    pub(super) is_polling: AtomicBool,
}

/// Why the tasks in a queue do not have the lock.
#[derive(Clone, Default)]
pub(crate) enum WaitReason {
    /// The first attempt is still running.
    #[default]
    Unknown,
    /// An earlier task has got the lock, or others hold the permits of a recipe.
    Others,
    /// The last attempt failed.
    Failed(Box<Error>),
}

/// The wait at the nodes, including a running attempt. If the first task gives up, the next one
/// continues it. Otherwise, under overload, no task would be first for long enough to complete an
/// attempt.
pub(crate) struct InheritedWait {
    pub(crate) key: WaitSettings,
    pub(crate) trace: AcquireTrace,
    pub(crate) future: BoxFuture<'static, Result<Guards, Error>>,
}

/// What a task wants. It continues only [`InheritedWait`] with an equal key.
#[derive(PartialEq)]
pub(crate) struct WaitSettings {
    pub(crate) settings: ValidSettings,
    pub(crate) owner: Option<Owner>,
    pub(crate) retry: Retry,
    /// What a recipe acquires while it holds the lock. Empty for a plain lock.
    pub(crate) purpose: String,
}

/// The result of a wait.
pub(crate) struct Guards {
    /// The lock that the queue belongs to.
    pub(crate) lock: Guard,
    /// What a recipe has acquired while it held that lock.
    pub(crate) more: Vec<Guard>,
}

impl WaitReason {
    /// The error for a task that gives up. A running attempt is not a failure of its nodes.
    pub(crate) fn into_error(self, nodes: &Nodes, resources: &ResourceSet) -> Error {
        let report = |responses| {
            Box::new(Report::without_errors(
                &nodes.labels,
                Action::Acquire,
                resources,
                responses,
            ))
        };
        match self {
            Self::Unknown => Error::Unavailable(report(Responses::new(nodes.quorum))),
            Self::Others => Error::Contended(report(Responses::not_asked(nodes.quorum))),
            Self::Failed(error) => *error,
        }
    }
}

impl ProcessState {
    pub(super) fn reason(&self) -> WaitReason {
        locked(&self.reason).clone()
    }

    pub(super) fn set_reason(&self, reason: WaitReason) {
        *locked(&self.reason) = reason;
    }

    /// Records that others come first, unless an attempt has already shown why the tasks wait.
    pub(crate) fn set_blocked(&self) {
        let mut reason = locked(&self.reason);
        if matches!(*reason, WaitReason::Unknown) {
            *reason = WaitReason::Others;
        }
    }

    /// Removes the ticket of this process from the nodes, if it has one.
    pub(crate) fn leave(&self) {
        *locked(&self.starvation) = Starvation::default();
        let ticket = locked(&self.ticket).take();
        if let Some(ticket) = ticket {
            ticket.leave();
        }
    }
}

impl Drop for ProcessState {
    fn drop(&mut self) {
        self.leave();
    }
}
