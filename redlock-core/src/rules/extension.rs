use std::time::Duration;

use super::{
    held_lock::{HeldLock, HolderNodes, Loss},
    quorum::NodeSet,
    responses::{Responses, Round, RoundOutcome},
};
use crate::types::{LossReason, Moment, NodeResponse, Ticket, Ttl};

/// One attempt to extend a [`HeldLock`].
///
/// Extensions of one lock may overlap. Each needs its own majority before the validity that it
/// started with has ended, and none shortens a key or the validity. So the order of their requests
/// and responses does not matter.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Extension {
    /// The new validity is counted from this moment.
    started: Moment,
    ttl: Ttl,
    /// The extensions of a lock are numbered in the order of their starts, from 1.
    number: u64,
    asked: NodeSet,
    round: Round,
    /// The nodes without the key that [`HeldLock::restore_key`] has already considered.
    handled: NodeSet,
}

/// The state of an extension after a response or a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ExtensionStep {
    /// More responses are needed.
    Undecided,
    /// The lock is valid until this moment.
    Extended(Moment),
    /// The extension failed, and the lock keeps its expiry. This also covers a majority that
    /// answered too late, if another extension has succeeded meanwhile, or the lock is being
    /// adopted with an unknown expiry.
    Unchanged(RoundOutcome),
    /// The lock is lost and no longer valid. Its nodes can now be released.
    Lost(Loss),
    /// The lock has ended. The response had no effect.
    Ignored,
}

/// Nodes that lack the key of a held lock and must store it.
///
/// Without this, a lock that a bare majority has granted would not survive the failure of one of
/// those nodes, and each node that restarts would cost a long-held lock one vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct KeyRestore {
    /// The nodes that must acquire the lock again.
    pub nodes: NodeSet,
    /// The TTL of the restored key. It does not outlast the keys on the other nodes.
    pub ttl: Ttl,
    /// After a failed extension, the first ticket of the queue.
    ///
    /// The lock then depends on these nodes, but other clients see no majority and keep trying
    /// them. With the ticket, the next attempt that fails there reserves the node for the holder.
    pub ticket: Option<Ticket>,
}

impl Extension {
    /// The nodes that must receive a request to extend the key.
    ///
    /// Nodes that have not answered the request to acquire the lock are left out: the extension
    /// could overtake that request.
    pub const fn asked(&self) -> NodeSet {
        self.asked
    }

    /// The responses so far.
    pub const fn responses(&self) -> &Responses {
        &self.round.responses
    }

    /// Whether a majority has extended the lock in time.
    pub fn has_succeeded(&self) -> bool {
        self.round.outcome() == RoundOutcome::Granted
    }
}

impl HeldLock {
    /// Starts to extend the lock by `ttl` from `now`, which must be read before the first request
    /// is sent. The caller must then send a request to the nodes in [`Extension::asked`].
    ///
    /// # Errors
    ///
    /// A [`Loss`] if the lock has expired or ended. It must not be extended on any node then.
    pub fn extend(&mut self, ttl: Ttl, now: Moment) -> Result<Extension, Loss> {
        if !self.is_valid(now) {
            return Err(self.mark_lost(LossReason::Expired));
        }
        // Stop waiting for key restores, which may never be answered. From now on, those nodes
        // receive extensions and releases like the others.
        let HolderNodes {
            possible,
            pending,
            restoring,
            ..
        } = self.nodes;
        self.nodes.possible = possible.union(restoring);
        self.nodes.pending = pending.difference(restoring);
        self.nodes.restoring = NodeSet::EMPTY;
        let expired_everywhere_at = self.timing.expired_everywhere_at(now, ttl);
        self.expired_everywhere_at = self.expired_everywhere_at.max(expired_everywhere_at);
        // A majority must answer while the lock is still valid. Otherwise, another client may have
        // held the lock in between.
        let deadline = self.valid_until;
        self.extensions = self.extensions.saturating_add(1);
        Ok(Extension {
            started: now,
            ttl,
            number: self.extensions,
            asked: self.quorum.all().difference(self.nodes.pending),
            round: Round::new(self.quorum, deadline),
            handled: NodeSet::EMPTY,
        })
    }

    /// Processes the response of a node to an extension. `now` must be read after the response
    /// arrived.
    pub fn extension_answered(
        &mut self,
        extension: &mut Extension,
        node: usize,
        response: NodeResponse,
        now: Moment,
    ) -> ExtensionStep {
        if self.end.is_some() {
            return ExtensionStep::Ignored;
        }
        self.record_vote(node, response);
        extension.round.record(node, response, now);
        let pending = extension.responses().pending();
        if extension.asked.intersection(pending).is_empty() {
            // Every node that was asked has answered, so no more responses will come.
            extension.round.close(now);
        }
        self.apply(extension, now)
    }

    /// Stops waiting for responses, and decides the extension with those received so far.
    pub fn extension_timed_out(&mut self, extension: &mut Extension, now: Moment) -> ExtensionStep {
        if self.end.is_some() {
            return ExtensionStep::Ignored;
        }
        extension.round.close(now);
        self.apply(extension, now)
    }

    /// Processes a response that arrives after the extension was decided. Returns a loss if too
    /// many nodes no longer have the key.
    ///
    /// This matters when node errors decide an extension before the nodes without the key have
    /// answered.
    pub fn extension_returned(
        &mut self,
        extension: &mut Extension,
        node: usize,
        response: NodeResponse,
    ) -> Option<Loss> {
        extension.round.responses.record(node, response);
        if self.end.is_some() {
            return None;
        }
        self.record_vote(node, response);
        if self.has_lost_majority(extension) {
            return Some(self.mark_lost(LossReason::QuorumLost));
        }
        None
    }

    /// Plans how to restore the key on the nodes that have answered an extension without it. Call
    /// this when the extension has succeeded or failed, and after each later response.
    ///
    /// Nothing is restored until a majority has voted, because the other votes may show that the
    /// lock is lost. A failed adoption restores nothing: the lease may have ended, and no guard would
    /// release the key.
    ///
    /// A restored key counts as a vote only once the node confirms the next extension. Until then,
    /// the previous majority protects the lock. The node is [pending](Self::pending) during the
    /// restore, so pass its response to [`late_response`](Self::late_response).
    pub fn restore_key(&mut self, extension: &mut Extension, now: Moment) -> Option<KeyRestore> {
        let responses = extension.responses();
        let voted = responses.granted().union(responses.refused());
        if !self.is_valid(now) || self.is_adopting || voted.len() < self.quorum.majority() {
            return None;
        }
        // If the lock depends on it, a node with another key is worth a try: that is usually the
        // attempt of a waiter, which may have ended by now.
        let missing = if extension.has_succeeded() {
            responses.missing_key()
        } else if self.is_current(extension) {
            responses.refused()
        } else {
            return None;
        };
        let missing = missing.difference(extension.handled);
        extension.handled = extension.handled.union(missing);
        let key_ttl = self.timing.key_ttl(extension.ttl).get();
        let remaining = key_ttl.saturating_sub(now.since(extension.started));
        // After a short extension, the key must still be there for the next renewal.
        let remaining = remaining.max(self.remaining(now));
        // A key with less than the shortest TTL left is not worth restoring.
        let ttl = Ttl::try_new(remaining).ok()?;
        let nodes = missing.difference(self.nodes.pending);
        if nodes.is_empty() {
            return None;
        }
        self.nodes.pending = self.nodes.pending.union(nodes);
        self.nodes.restoring = self.nodes.restoring.union(nodes);
        let mut ticket = None;
        if !extension.has_succeeded() {
            self.nodes.restored = self.nodes.restored.union(nodes);
            // Even a node that refuses may set the keys of some of several resources.
            self.nodes.possible = self.nodes.possible.union(nodes);
            // The reservation must outlast the next renewal: its pause and its node timeout.
            let reservation = extension.ttl.get().checked_div(3).unwrap_or_default();
            ticket = Some(Ticket::first(reservation.min(LONGEST_RESERVATION)));
        }
        Some(KeyRestore { nodes, ttl, ticket })
    }

    /// Whether so many nodes have lacked the key that the others cannot form a majority. Failed
    /// requests do not count: they do not show whether the node has the key.
    ///
    /// Nodes count even if their key was [restored](Self::restored) meanwhile. Otherwise, a holder
    /// could undo a reset one node at a time.
    fn has_lost_majority(&self, extension: &Extension) -> bool {
        let lacking = extension.responses().refused().union(self.nodes.restored);
        self.is_current(extension) && lacking.len() >= self.quorum.blocking_minority()
    }

    /// Whether neither this extension nor a later one has succeeded.
    ///
    /// Otherwise its refusals prove nothing. Nodes answer at different times, and the key may have
    /// moved in between: restored on one node that has refused, and then expired on another.
    const fn is_current(&self, extension: &Extension) -> bool {
        extension.number > self.last_success
    }

    /// Applies the outcome of an extension to the lock.
    fn apply(&mut self, extension: &Extension, now: Moment) -> ExtensionStep {
        match extension.round.outcome() {
            RoundOutcome::Undecided => ExtensionStep::Undecided,
            RoundOutcome::Granted => {
                let validity = self.timing.validity(extension.ttl);
                let valid_until = extension.started.after(validity).min(self.max_hold_end);
                self.valid_until = valid_until.max(self.valid_until);
                self.last_success = self.last_success.max(extension.number);
                self.is_end_known = true;
                self.is_adopting = false;
                self.nodes.restored = NodeSet::EMPTY;
                ExtensionStep::Extended(self.valid_until)
            }
            _ if self.has_lost_majority(extension) => {
                ExtensionStep::Lost(self.mark_lost(LossReason::QuorumLost))
            }
            _ if now >= self.valid_until && self.is_end_known => {
                ExtensionStep::Lost(self.mark_lost(LossReason::Expired))
            }
            outcome => ExtensionStep::Unchanged(outcome),
        }
    }
}

/// The longest time for which the ticket of a crashed holder blocks a node.
const LONGEST_RESERVATION: Duration = Duration::from_secs(4);

#[cfg(test)]
mod tests;
