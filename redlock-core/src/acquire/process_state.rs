//! The link between the two queues: this process's progress in the process queue, which outlives
//! whichever task currently owns the local lock.

use std::{
    mem,
    sync::{Arc, Mutex, atomic::AtomicBool},
};

use futures::{channel::oneshot, future::BoxFuture};

use super::{backlog::BacklogEntry, spec::LockSpec};
use crate::{
    fanout::{Nodes, StoredTicket},
    held::Guard,
    outcome::{Action, Error, Report},
    rules::{FailureClass, PollSchedule, Responses, Retry},
    runtime::{DropSignal, locked},
    types::ResourceSet,
};

/// Per-lock state shared by every task in the task queue.
#[derive(Default)]
pub(super) struct ProcessState {
    reason: Mutex<WaitReason>,
    turn_ended: Mutex<DropSignal>,
    /// This process's ticket in the queue on the nodes.
    pub(super) ticket: Mutex<Option<Arc<StoredTicket>>>,
    /// This lock's place in the client's backlog. `None` for a single resource, and until an
    /// attempt has been refused.
    pub(super) backlog_entry: Mutex<Option<BacklogEntry>>,
    pub(super) polls: Mutex<PollSchedule>,
    /// Whether the wait is currently sleeping through a retry delay. If so, the next task starts
    /// over with the shortest delay and a full retry budget, although it still inherits the ticket
    /// and the place in the backlog.
    pub(super) is_polling: AtomicBool,
}

/// Why the queued tasks haven't acquired the lock yet.
#[derive(Clone, Default)]
pub(crate) enum WaitReason {
    /// The first attempt is still running.
    #[default]
    Unknown,
    /// The lock went to someone else, and no attempt has failed since.
    Contended,
    /// The last attempt failed.
    Failed(Box<Error>),
}

/// A wait in the process queue, including any in-flight attempt, that the next task resumes if the
/// first one gives up. Without this handoff, no task in an overloaded process would stay at the
/// front long enough to complete an attempt.
pub(super) struct InheritedWait {
    /// The parameters that the wait started with. Only an acquisition with the same settings can
    /// resume it.
    pub(super) spec: LockSpec,
    pub(super) retry: Retry,
    pub(super) future: BoxFuture<'static, Result<Guard, Error>>,
}

impl WaitReason {
    /// Builds the error for a task that gives up. Nodes aren't reported as failed just because an
    /// attempt is still in flight.
    pub(super) fn into_error(self, nodes: &Nodes, resources: &ResourceSet) -> Error {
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
            Self::Contended => Error::AttemptRefused(report(Responses::not_asked(nodes.quorum))),
            Self::Failed(mut error) => {
                if let Error::AttemptRefused(report) = &mut *error
                    && let Some(holder) = &mut report.holder
                {
                    holder.update_held_for(nodes.runtime.wall_clock());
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

    /// Returns the last attempt's error if it failed for lack of a quorum.
    pub(super) fn outage(&self) -> Option<Error> {
        let WaitReason::Failed(error) = self.reason() else {
            return None;
        };
        (error.report().is_some() && error.class_for_waiter() != FailureClass::Refused)
            .then_some(*error)
    }

    /// Records an attempt's outcome, which [ends the turn](Self::end_turn).
    pub(super) fn set_reason(&self, reason: WaitReason) {
        *locked(&self.reason) = reason;
        self.end_turn();
    }

    /// Resolves at the next call to [`end_turn`](Self::end_turn).
    pub(super) fn subscribe_turn_end(&self) -> oneshot::Receiver<()> {
        locked(&self.turn_ended).subscribe()
    }

    /// Signals that the task with the local lock has had its chance at the distributed lock. Tries
    /// that queued up during the previous release stop waiting, since the task may now keep the
    /// local lock indefinitely.
    ///
    /// Whoever owns a local lock must either end its turn or pass the lock on. Otherwise, those
    /// tries would wait for a full node timeout.
    pub(super) fn end_turn(&self) {
        let signal = mem::take(&mut *locked(&self.turn_ended));
        // This invokes wakers, so the mutex must already be unlocked.
        drop(signal);
    }

    pub(super) fn record_failure(&self, error: &Error) {
        self.set_reason(WaitReason::Failed(Box::new(error.clone())));
    }

    /// Clears the holder seen by the last attempt, now that it has released the lock.
    pub(super) fn clear_holder(&self) {
        if let WaitReason::Failed(error) = &mut *locked(&self.reason)
            && let Error::AttemptRefused(report) = &mut **error
        {
            report.holder = None;
        }
    }

    /// Gives up this process's ticket and its place in the backlog, if it has them.
    pub(super) fn leave(&self) {
        *locked(&self.polls) = PollSchedule::default();
        let ticket = locked(&self.ticket).take();
        if let Some(ticket) = ticket {
            ticket.leave();
        }
        let entry = locked(&self.backlog_entry).take();
        // This invokes wakers, so the mutex must already be unlocked.
        drop(entry);
    }
}

impl Drop for ProcessState {
    fn drop(&mut self) {
        self.leave();
    }
}
