//! The kinds of [`Fault`], and the plan that chooses one for each call.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use redlock_core::{Delivery, FailureKind, Operation, Resource};

/// The type of request that a fault applies to: either an [`Operation`], ignoring its arguments, or
/// one of the other [`LockNode`](redlock_core::LockNode) methods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum RequestKind {
    /// A request for [`Operation::Acquire`], with or without fencing.
    Acquire,
    /// A request for [`Operation::RaiseFence`].
    RaiseFence,
    /// A request for [`Operation::Extend`].
    Extend,
    /// A request for [`Operation::Release`].
    Release,
    /// A call to [`LockNode::inspect`](redlock_core::LockNode::inspect).
    Inspect,
    /// A call to [`LockNode::subscribe`](redlock_core::LockNode::subscribe).
    Subscribe,
    /// A call to [`LockNode::leave_queue`](redlock_core::LockNode::leave_queue).
    LeaveQueue,
    /// A call to [`LockNode::queue_length`](redlock_core::LockNode::queue_length).
    QueueLength,
    /// A call to [`LockNode::list`](redlock_core::LockNode::list).
    List,
    /// A call to [`LockNode::reset`](redlock_core::LockNode::reset).
    Reset,
}

impl RequestKind {
    /// Returns `None` for an operation that is newer than this crate.
    pub(super) fn from_operation(operation: Operation) -> Option<Self> {
        match operation {
            Operation::Acquire { .. } => Some(Self::Acquire),
            Operation::RaiseFence(_) => Some(Self::RaiseFence),
            Operation::Extend { .. } => Some(Self::Extend),
            Operation::Release { .. } => Some(Self::Release),
            _ => None,
        }
    }
}

/// A fault that a [`FaultyNode`](super::FaultyNode) injects into a single call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// The call behaves normally.
    None,
    /// The request is delayed by the given duration before it reaches the node.
    DelayRequest(Duration),
    /// The node executes the request, but the reply is delayed by the given duration.
    DelayReply(Duration),
    /// The request is dropped and the connection closes. The node does not execute it, but the
    /// caller cannot know that.
    DropRequest,
    /// The node executes the request, and the connection closes before the reply arrives.
    DropReply,
    /// The node executes the request twice. The caller gets the first reply.
    Duplicate,
    /// The request is dropped, and the call never returns.
    Hang,
    /// The node executes the request, but the call never returns.
    HangAfter,
    /// The request is refused without reaching the node.
    ///
    /// An acquire is refused as if another token held the lock. An extension, a release or a
    /// request to raise the fencing counter is refused as if the lock were free. Any other request
    /// fails with [`FailureKind::Rejected`].
    Refuse,
    /// The call fails with the given error without reaching the node.
    Fail {
        /// The kind of error to return.
        kind: FailureKind,
        /// The delivery status that the error reports.
        delivery: Delivery,
    },
}

type FaultRule = Box<dyn FnMut(RequestKind, &Resource) -> Fault + Send>;

/// Decides which fault a call gets.
#[derive(Default)]
pub(super) struct FaultPlan {
    scripts: BTreeMap<RequestKind, VecDeque<Fault>>,
    rule: Option<FaultRule>,
}

impl FaultPlan {
    pub(super) fn script(&mut self, kind: RequestKind, faults: impl IntoIterator<Item = Fault>) {
        self.scripts.entry(kind).or_default().extend(faults);
    }

    pub(super) fn set_rule(&mut self, rule: FaultRule) {
        self.rule = Some(rule);
    }

    pub(super) fn next_fault(&mut self, kind: RequestKind, resource: &Resource) -> Fault {
        if let Some(fault) = self.scripts.get_mut(&kind).and_then(VecDeque::pop_front) {
            return fault;
        }
        match &mut self.rule {
            Some(rule) => rule(kind, resource),
            None => Fault::None,
        }
    }
}
