//! What connects the two queues: the state of this process at the nodes, which outlasts the task
//! that has the local lock.

use std::sync::{Arc, Mutex, atomic::AtomicBool};

use futures::future::BoxFuture;

use super::spec::LockSpec;
use crate::{
    fanout::{Nodes, StoredTicket},
    held::Guard,
    outcome::{Action, Error, Report},
    rules::{FailureClass, PollSchedule, Responses, Retry},
    runtime::locked,
    types::ResourceSet,
};

/// The state of this process for one lock. All tasks in its queue share it.
#[derive(Default)]
pub(super) struct ProcessState {
    reason: Mutex<WaitReason>,
    /// The ticket of this process in the queue on the nodes.
    pub(super) ticket: Mutex<Option<Arc<StoredTicket>>>,
    pub(super) polls: Mutex<PollSchedule>,
    /// Whether the wait is in a pause of its retry policy. The next task then starts anew, with the
    /// shortest pause and all of its attempts. It still inherits the ticket.
    pub(super) is_polling: AtomicBool,
}

/// Why the tasks in a queue do not have the lock.
#[derive(Clone, Default)]
pub(crate) enum WaitReason {
    /// The first attempt is still running.
    #[default]
    Unknown,
    /// Others have got the lock, and no attempt has failed since.
    Others,
    /// The last attempt failed.
    Failed(Box<Error>),
}

/// The wait at the nodes, including a running attempt. If the first task gives up, the next one
/// continues it. Otherwise, under overload, no task would be first for long enough to complete an
/// attempt.
pub(super) struct InheritedWait {
    /// The acquisition that has started the wait. Only one with the same settings can continue it.
    pub(super) spec: LockSpec,
    pub(super) retry: Retry,
    pub(super) future: BoxFuture<'static, Result<Guard, Error>>,
}

impl WaitReason {
    /// The error for a task that gives up. A running attempt is not a failure of its nodes.
    pub(crate) fn into_error(self, nodes: &Nodes, resources: &ResourceSet) -> Error {
        let report = |responses| {
            Box::new(Report::new(
                &nodes.labels,
                Action::Acquire,
                resources,
                responses,
            ))
        };
        match self {
            Self::Unknown if nodes.has_queued_requests() => Error::Overloaded,
            Self::Unknown => Error::Unavailable(report(Responses::new(nodes.quorum))),
            Self::Others => Error::Contended(report(Responses::not_asked(nodes.quorum))),
            Self::Failed(mut error) => {
                if let Error::Contended(report) = &mut *error
                    && let Some(holder) = &mut report.holder
                {
                    holder.seen_at(nodes.runtime.wall_clock());
                }
                *error
            }
        }
    }
}

impl ProcessState {
    pub(super) fn reason(&self) -> WaitReason {
        locked(&self.reason).clone()
    }

    /// The error of the last attempt, if too few nodes were available for it.
    pub(super) fn outage(&self) -> Option<Error> {
        let WaitReason::Failed(error) = self.reason() else {
            return None;
        };
        (error.report().is_some() && error.class_for_waiter() != FailureClass::Refused)
            .then_some(*error)
    }

    pub(super) fn set_reason(&self, reason: WaitReason) {
        *locked(&self.reason) = reason;
    }

    pub(super) fn record_failure(&self, error: &Error) {
        self.set_reason(WaitReason::Failed(Box::new(error.clone())));
    }

    /// Records that the holder which the last attempt has found has released the lock.
    pub(super) fn forget_holder(&self) {
        if let WaitReason::Failed(error) = &mut *locked(&self.reason)
            && let Error::Contended(report) = &mut **error
        {
            report.holder = None;
        }
    }

    /// Removes the ticket of this process from the nodes, if it has one.
    pub(super) fn leave(&self) {
        *locked(&self.polls) = PollSchedule::default();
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
