//! The invariant violations that a run can report.

use std::fmt;

/// An invariant violation. Tests filter on the kind, and the message explains what happened.
#[derive(Clone, Debug)]
pub(crate) struct Violation {
    pub(crate) kind: Kind,
    pub(crate) message: String,
}

/// The invariant that was violated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A resource has more holders than it allows.
    TooManyHolders,
    /// A `run` closure made progress while another client held the lock.
    BodyOverlapsHolder,
    /// A `run` closure made progress after losing its lock.
    BodyWithoutLock,
    /// A lock's validity outlasts its keys on a quorum of nodes.
    ValidWithoutQuorum,
    /// A guard is valid when it should be invalid, or vice versa.
    WrongValidity,
    /// A lock was acquired within another client's promised validity, grace period or minimum hold
    /// time.
    AcquiredTooEarly,
    /// A lock was lost even though a quorum was available.
    LockLost,
    /// A loss was reported late or as the wrong error.
    UnreportedLoss,
    /// A loss was reported for a lock that was not lost.
    FalseLoss,
    /// A node paused or reported a restart, although no server was replaced.
    FalseAlarm,
    /// A key, ticket or subscription was left behind on a node.
    Leftover,
    /// A waiter wasn't served in time, or the run didn't terminate.
    NoProgress,
    /// A waiter was overtaken more often than the queue allows.
    OutOfTurn,
    /// A call or its cleanup exceeded its time limit.
    Overdue,
    /// A client sent more requests than necessary.
    TooManyRequests,
    /// A call returned an error that the injected faults don't explain.
    UnexpectedError,
    /// Fencing tokens didn't increase monotonically, or failed to protect a resource.
    FenceOrder,
    /// A client rejected a fencing token lower than one it had already seen.
    FenceRegression,
    /// A job completed twice for the same tick.
    JobRanTwice,
    /// A scripted scenario's assertion failed, or the run panicked.
    Assertion,
}

impl Violation {
    pub(crate) fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.message)
    }
}
