use std::{cmp::Ordering, mem};

use super::{
    quorum::{NodeSet, Quorum},
    responses::Responses,
};
use crate::types::{Fence, NodeResponse, Vote};

/// Chooses a lock's fencing token and confirms it on a majority of nodes.
///
/// Each node keeps a per-resource counter that increases whenever the node sets the key for a new
/// holder. The fencing token is the highest counter among the first majority to grant the lock. A
/// node *confirms* the token if its counter has exactly that value while the key belongs to this
/// attempt. Nodes with a lower counter must raise it first.
///
/// Any two majorities share a node, and that node's counter increased between the two
/// confirmations. Every holder therefore gets a strictly greater fencing token than the previous
/// holder, regardless of clock errors or message delays.
///
/// A counter above the fencing token is not a confirmation. It indicates that the node lost the key
/// and set it again, so another holder may have had the same fencing token in between.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct FenceConfirmation {
    quorum: Quorum,
    /// The chosen fencing token. The lock may use it only after it is
    /// [confirmed](Self::is_confirmed).
    pub(super) fence: Fence,
    confirmed: NodeSet,
    /// Nodes that granted the lock with a lower counter and haven't been asked to raise it yet.
    below: NodeSet,
    /// Nodes that have been asked to raise their counter and haven't responded.
    raise_pending: NodeSet,
    /// Nodes that do not report a counter, and nodes that failed to raise it.
    pub(super) failed: NodeSet,
}

impl FenceConfirmation {
    /// Chooses the fencing token from the responses of the majority that granted the lock. Returns
    /// `None` if none of those nodes reported a counter.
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
            confirmation.on_grant(node, counter(node));
        }
        Some(confirmation)
    }

    /// Records that a node granted the lock. `counter` is `None` if it does not support fencing.
    pub(super) fn on_grant(&mut self, node: usize, counter: Option<Fence>) {
        let nodes = match counter.map(|counter| counter.cmp(&self.fence)) {
            Some(Ordering::Less) => &mut self.below,
            Some(Ordering::Equal) => &mut self.confirmed,
            Some(Ordering::Greater) => return,
            None => &mut self.failed,
        };
        nodes.insert(node);
    }

    /// Returns the nodes that must now raise their counter to the fencing token. Each node is only
    /// returned once.
    pub(super) fn nodes_to_raise(&mut self) -> NodeSet {
        let nodes = mem::replace(&mut self.below, NodeSet::EMPTY);
        self.raise_pending = self.raise_pending.union(nodes);
        nodes
    }

    /// Records a node's response to a raise request. Only its first response counts.
    pub(super) fn on_raise_response(&mut self, node: usize, response: NodeResponse) {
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

    /// Returns `true` if the fencing token can still be confirmed, given that the `pending` nodes
    /// may yet grant the lock.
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
