//! The rules that a run can violate.

use std::fmt;

/// A violated rule. Tests select violations by their kind; the message is for the reader.
#[derive(Clone, Debug)]
pub(crate) struct Violation {
    pub(crate) kind: Kind,
    pub(crate) message: String,
}

/// The rule that was violated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A resource has more holders than it allows.
    TooManyHolders,
    /// The body of `run` makes progress while another client holds the lock.
    BodyBesideHolder,
    /// The body of `run` makes progress after its lock has ended.
    BodyWithoutLock,
    /// A lock is valid for longer than a majority keeps its key.
    ValidWithoutQuorum,
    /// A guard is valid when it must not be, or the reverse.
    WrongValidity,
    /// A lock was acquired within another client's promised validity, grace period or minimum hold
    /// time.
    AcquiredTooEarly,
    /// A lock was not kept although a majority was available.
    LockLost,
    /// A loss was reported late, or as another error.
    UnreportedLoss,
    /// A loss was reported for a lock that was not lost.
    FalseLoss,
    /// A key, ticket or subscription is left on a node.
    Leftover,
    /// A waiter is not served in time, or the run does not end.
    NoProgress,
    /// A waiter was overtaken more often than the queue allows.
    OutOfTurn,
    /// A call or its cleanup has exceeded its time limit.
    Overdue,
    /// A client sends more requests than it needs.
    TooManyRequests,
    /// A call has returned an error that the faults do not explain.
    UnexpectedError,
    /// Fencing tokens did not grow, or did not protect a resource.
    FenceOrder,
    /// A client has rejected a fencing token that was smaller than an earlier one.
    FenceRegression,
    /// One tick of a job was finished twice.
    JobRanTwice,
    /// An expectation of a scripted scenario has failed, or the run has panicked.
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
