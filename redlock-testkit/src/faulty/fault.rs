//! The kinds of [`Fault`], and the plan that chooses one for each call.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use redlock_core::{Delivery, FailureKind, Operation, Resource};

/// A kind of request: an [`Operation`] without its values, or another method of
/// [`LockNode`](redlock_core::LockNode).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum RequestKind {
    /// A request for [`Operation::Acquire`], with and without a fence.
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
    pub(super) fn of(operation: Operation) -> Option<Self> {
        match operation {
            Operation::Acquire { .. } => Some(Self::Acquire),
            Operation::RaiseFence(_) => Some(Self::RaiseFence),
            Operation::Extend { .. } => Some(Self::Extend),
            Operation::Release { .. } => Some(Self::Release),
            _ => None,
        }
    }
}

/// What happens to one call of a [`FaultyNode`](super::FaultyNode).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// Nothing goes wrong.
    None,
    /// The request reaches the node this much later.
    DelayRequest(Duration),
    /// The reply comes back this much later.
    DelayReply(Duration),
    /// The request is lost and the connection closes. The node does not execute it, but the
    /// caller cannot know that.
    LoseRequest,
    /// The node executes the request, and the connection closes before the reply arrives.
    LoseReply,
    /// The node executes the request twice. The caller gets the first reply.
    Duplicate,
    /// The request is lost, and the call never returns.
    Hang,
    /// The node executes the request, and the call never returns.
    HangAfter,
    /// The request is refused without calling the node. An acquire is refused as if another token
    /// held the lock. Extending, releasing or raising a fence is refused as if the lock were free.
    /// Other requests are rejected.
    Refuse,
    /// The call fails with this error, and the node is not called.
    Fail {
        /// The kind of the error.
        kind: FailureKind,
        /// What the error reports about the delivery of the request.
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

    pub(super) fn draw(&mut self, kind: RequestKind, resource: &Resource) -> Fault {
        if let Some(fault) = self.scripts.get_mut(&kind).and_then(VecDeque::pop_front) {
            return fault;
        }
        match &mut self.rule {
            Some(rule) => rule(kind, resource),
            None => Fault::None,
        }
    }
}
