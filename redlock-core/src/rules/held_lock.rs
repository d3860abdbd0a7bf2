use std::time::Duration;

use super::{
    discount::Discount,
    quorum::{NodeSet, Quorum},
    timing::Timing,
};
use crate::types::{Fence, LossReason, Moment, NodeResponse, Ttl, Vote};

/// The state of a lock that a majority of nodes has granted.
///
/// This tracks how long the lock is valid, which nodes have its key, and how it ended (released,
/// lost or detached). Call [`extend`](Self::extend) to start an [`Extension`](super::Extension).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct HeldLock {
    pub(super) quorum: Quorum,
    pub(super) timing: Timing,
    pub(super) valid_until: Moment,
    /// False for an adopted lease with an unknown expiry. `valid_until` is then only an estimate,
    /// so passing it does not prove that the lock is lost.
    pub(super) is_expiry_known: bool,
    /// True until the first extension of an adopted lease has succeeded.
    pub(super) is_adopting: bool,
    /// When the maximum hold time elapses. Extensions never move the validity past this point.
    pub(super) max_hold_deadline: Moment,
    pub(super) expired_everywhere_at: Moment,
    pub(super) nodes: HolderNodes,
    pub(super) discount: Discount,
    /// How many extensions have started.
    pub(super) extensions: u64,
    /// The highest sequence number of any successful extension.
    pub(super) last_success: u64,
    /// `None` while the lock is held. An expired lock counts as held until its loss is reported.
    pub(super) end: Option<LockEnd>,
    fence: Option<Fence>,
}

/// What is known about the lock's key on each node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct HolderNodes {
    /// Nodes that have the key, according to their latest vote.
    pub(super) confirmed: NodeSet,
    /// Nodes that may have the key. The others definitely don't, because they either refused or
    /// never received a request.
    pub(super) possible: NodeSet,
    /// Nodes with an outstanding acquire or restore request.
    pub(super) pending: NodeSet,
    /// The subset of `pending` whose request is a restore. A restored key doesn't count as a vote.
    pub(super) restoring: NodeSet,
    /// See [`HeldLock::restored`].
    pub(super) restored: NodeSet,
}

/// How a lock ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LockEnd {
    /// The holder released it.
    Released,
    /// It was lost.
    Lost(LossReason),
    /// The lock was handed to another holder with the same token, so its keys must not be deleted.
    Detached,
}

/// The action to take after a late response to an acquire request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LateResponse {
    /// Do nothing. If the node set the key, it is part of the lock.
    Keep,
    /// The lock has ended, so the caller must send the node a release.
    Release,
}

/// Describes why a lock was lost and what cleanup it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Loss {
    /// Why the lock was lost.
    pub reason: LossReason,
    /// The nodes that must now be sent a release. This is empty if the lock had already ended.
    pub release: NodeSet,
}

impl HeldLock {
    /// Creates a lock that was requested at `started`. The caller records which nodes have its key.
    pub(super) fn new(quorum: Quorum, timing: Timing, ttl: Ttl, started: Moment) -> Self {
        let max_hold_deadline = timing.max_hold_deadline(started);
        Self {
            quorum,
            timing,
            valid_until: timing.valid_until(started, ttl).min(max_hold_deadline),
            is_expiry_known: true,
            is_adopting: false,
            max_hold_deadline,
            expired_everywhere_at: timing.expired_everywhere_at(started, ttl),
            nodes: HolderNodes::default(),
            discount: Discount::NONE,
            extensions: 0,
            last_success: 0,
            end: None,
            fence: None,
        }
    }

    /// Rebuilds a lock from a lease so that [`extend`](Self::extend) can adopt it. Any node may
    /// have its key.
    ///
    /// `expiry` is the lease's expiry time, or `None` if this process doesn't know it. In that
    /// case, only the nodes can tell whether the lock is still held.
    #[must_use]
    pub fn resume(
        quorum: Quorum,
        timing: Timing,
        ttl: Ttl,
        now: Moment,
        expiry: Option<Moment>,
    ) -> Self {
        let mut lock = Self::new(quorum, timing, ttl, now);
        lock.nodes.possible = quorum.all();
        lock.valid_until = expiry
            .unwrap_or(lock.valid_until)
            .min(lock.max_hold_deadline);
        lock.is_expiry_known = expiry.is_some();
        lock.is_adopting = true;
        lock
    }

    /// Sets the lock's fencing token.
    pub(crate) const fn with_fence(mut self, fence: Option<Fence>) -> Self {
        self.fence = fence;
        self
    }

    /// Returns the fencing token, if the lock has one. It never changes.
    pub const fn fence(&self) -> Option<Fence> {
        self.fence
    }

    /// Returns when the lock will expire unless it is extended.
    pub const fn valid_until(&self) -> Moment {
        self.valid_until
    }

    /// Returns `true` if the lock's validity already reaches its maximum hold time, so extending it
    /// would have no effect.
    pub fn is_at_max_hold(&self) -> bool {
        self.valid_until == self.max_hold_deadline
    }

    /// Returns `true` if the lock is held at `now`.
    #[must_use]
    pub fn is_valid(&self, now: Moment) -> bool {
        self.end.is_none() && now < self.valid_until
    }

    /// Returns the lock's remaining validity, or zero if it isn't held.
    #[must_use]
    pub fn remaining(&self, now: Moment) -> Duration {
        if self.end.is_none() {
            self.valid_until.duration_since(now)
        } else {
            Duration::ZERO
        }
    }

    /// Returns the nodes that have the key, according to their latest vote.
    pub const fn confirmed(&self) -> NodeSet {
        self.nodes.confirmed
    }

    /// Returns the nodes that may have the key and need a release when the lock ends.
    pub const fn may_have_key(&self) -> NodeSet {
        self.nodes.possible
    }

    /// Returns the nodes with an outstanding acquire or restore request.
    pub const fn pending(&self) -> NodeSet {
        self.nodes.pending
    }

    /// Returns the nodes where failed extensions have restored the key since the last successful
    /// extension.
    pub const fn restored(&self) -> NodeSet {
        self.nodes.restored
    }

    /// Returns the time by which the key will have expired on every node, making further releases
    /// unnecessary.
    pub const fn expired_everywhere_at(&self) -> Moment {
        self.expired_everywhere_at
    }

    /// Returns how the lock ended, or `None` if it is still held. An expired lock also returns
    /// `None` until its loss is reported.
    pub const fn end(&self) -> Option<LockEnd> {
        self.end
    }

    /// Processes a [pending](Self::pending) node's response.
    ///
    /// While the lock is held, a late grant of the original acquire counts as an additional vote. A
    /// late grant never revives a lock that has ended.
    pub fn on_late_response(&mut self, node: usize, response: NodeResponse) -> LateResponse {
        self.nodes.pending.remove(node);
        let was_restoring = self.nodes.restoring.remove(node);
        let may_have_key = response.may_have_key() || self.nodes.possible.contains(node);
        if may_have_key {
            self.nodes.possible.insert(node);
        }
        match self.end {
            None => {
                if !was_restoring {
                    self.record_vote(node, response);
                }
                LateResponse::Keep
            }
            Some(LockEnd::Released | LockEnd::Lost(_)) if may_have_key => LateResponse::Release,
            Some(_) => LateResponse::Keep,
        }
    }

    /// Invalidates the lock and returns the nodes to release it on, or `None` if it has already
    /// ended. The caller must send the releases, but only *after* this call.
    ///
    /// [Pending](Self::pending) nodes are excluded, because a release must not overtake the request
    /// that sets the key. When one of them responds, [`on_late_response`](Self::on_late_response)
    /// reports whether it needs a release.
    pub fn finish(&mut self) -> Option<NodeSet> {
        if self.end.is_some() {
            return None;
        }
        self.end = Some(LockEnd::Released);
        Some(self.nodes.possible.difference(self.nodes.pending))
    }

    /// Marks the lock as lost if it expires within `lead`. Returns `None` if it is valid for longer
    /// or has already ended.
    ///
    /// Timers are imprecise, so a loss is reported slightly early rather than late.
    pub fn expire(&mut self, now: Moment, lead: Duration) -> Option<Loss> {
        let has_expired = now.saturating_add(lead) >= self.valid_until;
        if has_expired && self.end.is_none() {
            return Some(self.mark_lost(LossReason::Expired));
        }
        None
    }

    /// Records that a reset deleted the key on these nodes. The lock is lost if the remaining nodes
    /// cannot form a majority.
    pub fn on_reset(&mut self, nodes: NodeSet) -> Option<Loss> {
        if self.end.is_some() {
            return None;
        }
        let before = self.nodes.possible.union(self.nodes.pending);
        let remaining = before.difference(nodes);
        if remaining.len() < self.quorum.majority() {
            return Some(self.mark_lost(LossReason::QuorumLost));
        }
        self.nodes.confirmed = self.nodes.confirmed.difference(nodes);
        None
    }

    /// Gives up the lock without releasing it, so that another holder can continue with the same
    /// token.
    pub fn detach(&mut self) {
        if self.end.is_none() {
            self.end = Some(LockEnd::Detached);
        }
    }

    /// Records whether a node has the key, if its response is a vote.
    pub(super) fn record_vote(&mut self, node: usize, response: NodeResponse) {
        match response {
            NodeResponse::Vote(Vote::Granted { .. }) => {
                self.nodes.confirmed.insert(node);
            }
            NodeResponse::Vote(Vote::Refused(_)) => {
                self.nodes.confirmed.remove(node);
            }
            NodeResponse::Pending | NodeResponse::NotAsked | NodeResponse::Failed(_) => {}
        }
    }

    /// Marks the lock as lost, unless it has already ended. If it was lost before, the original
    /// reason is kept.
    pub(crate) fn mark_lost(&mut self, reason: LossReason) -> Loss {
        if let Some(LockEnd::Lost(reason)) = self.end {
            return Loss {
                reason,
                release: NodeSet::EMPTY,
            };
        }
        let reason = match reason {
            LossReason::Expired if self.is_at_max_hold() => LossReason::MaxHoldExceeded,
            reason => reason,
        };
        let Some(release) = self.finish() else {
            return Loss {
                reason,
                release: NodeSet::EMPTY,
            };
        };
        self.end = Some(LockEnd::Lost(reason));
        Loss { reason, release }
    }
}

#[cfg(test)]
mod tests;
