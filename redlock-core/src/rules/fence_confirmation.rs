use std::{cmp::Ordering, mem};

use super::{
    quorum::{NodeSet, Quorum},
    responses::Responses,
};
use crate::types::{Fence, NodeResponse, Vote};

/// Chooses the fencing token of a lock, and confirms it on a majority of the nodes.
///
/// Each node has a counter per resource, which grows whenever the node sets the key for a new
/// holder. The fence is the highest counter among the first majority of votes. A node *confirms* it
/// if its counter has exactly this value while the key belongs to this attempt. Nodes with a lower
/// counter must raise it first.
///
/// Two majorities share a node, and that node's counter grew between the two confirmations. So
/// every holder has a larger fence than the one before, no matter how wrong clocks are or how late
/// messages arrive.
///
/// A counter above the fence confirms nothing. It shows that the node has lost the key and set it
/// again, and another holder may have had the same fence in between.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct FenceConfirmation {
    quorum: Quorum,
    /// The chosen fencing token. The lock may use it only after it is
    /// [confirmed](Self::is_confirmed).
    pub(super) fence: Fence,
    confirmed: NodeSet,
    /// Nodes that have granted the lock with a lower counter, and have not received a request to
    /// raise it.
    below: NodeSet,
    /// Nodes that have not answered the request to raise their counter.
    raise_pending: NodeSet,
    /// Nodes that do not report a counter, and nodes that failed to raise it.
    pub(super) failed: NodeSet,
}

impl FenceConfirmation {
    /// Chooses the fence from the responses of a majority that granted the lock.
    /// `None` if none of them has reported a counter.
    pub(super) fn start(responses: &Responses) -> Option<Self> {
        let counter = |node| responses.get(node).and_then(NodeResponse::fence);
        let fence = responses.granted().iter().filter_map(counter).max()?;
        let mut confirmation = Self {
            quorum: responses.quorum(),
            fence,
            confirmed: NodeSet::EMPTY,
            below: NodeSet::EMPTY,
            raise_pending: NodeSet::EMPTY,
            failed: NodeSet::EMPTY,
        };
        for node in responses.granted().iter() {
            confirmation.granted(node, counter(node));
        }
        Some(confirmation)
    }

    /// Records that a node granted the lock. `counter` is `None` if it does not support fencing.
    pub(super) fn granted(&mut self, node: usize, counter: Option<Fence>) {
        let nodes = match counter.map(|counter| counter.cmp(&self.fence)) {
            Some(Ordering::Less) => &mut self.below,
            Some(Ordering::Equal) => &mut self.confirmed,
            Some(Ordering::Greater) => return,
            None => &mut self.failed,
        };
        nodes.insert(node);
    }

    /// The nodes that must now raise their counter to the fence. Each node is returned once.
    pub(super) fn nodes_to_raise(&mut self) -> NodeSet {
        let nodes = mem::replace(&mut self.below, NodeSet::EMPTY);
        self.raise_pending = self.raise_pending.union(nodes);
        nodes
    }

    /// Records a node's answer to the request to raise its counter. Only the first answer counts.
    pub(super) fn raise_answered(&mut self, node: usize, response: NodeResponse) {
        if !self.raise_pending.remove(node) {
            return;
        }
        match response {
            NodeResponse::Vote(Vote::Granted {
                counter: Some(counter),
            }) => {
                if counter == self.fence {
                    self.confirmed.insert(node);
                }
            }
            NodeResponse::Vote(Vote::Refused(_)) => {}
            _ => {
                self.failed.insert(node);
            }
        }
    }

    /// Marks all nodes that still had to raise their counter as failed.
    pub(super) fn close(&mut self) {
        self.failed = self.failed.union(self.raise_pending).union(self.below);
        self.raise_pending = NodeSet::EMPTY;
        self.below = NodeSet::EMPTY;
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed.len() >= self.quorum.majority()
    }

    /// Whether the fence can still be confirmed, if the `pending` nodes may still grant the lock.
    pub(super) fn is_possible(&self, pending: NodeSet) -> bool {
        let candidates = self
            .confirmed
            .union(self.below)
            .union(self.raise_pending)
            .union(pending);
        candidates.len() >= self.quorum.majority()
    }
}

#[cfg(test)]
mod tests;
