//! Decides when a restored key counts as a vote again.
//!
//! To keep rivals out, a restore waits for neither a node's pause nor a restart check's last votes.
//! Its own vote has to, or it would outvote a slower server that has restarted too, and hide that a
//! rival may have had the lock.

use super::{held_lock::HeldLock, quorum::NodeSet, timing::RestartPolicy};
use crate::types::{Moment, NodeResponse, Vote};

/// What a lock's restored keys are waiting for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Discount {
    /// When restored keys on paused nodes count again: one head start after the last refusal.
    skipped_pause_end: Moment,
    /// The restart check that has yet to be decided, if any. It's boxed to keep every lock small.
    check: Option<Box<PendingCheck>>,
}

/// A restart check that is waiting for votes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PendingCheck {
    deadline: Moment,
    restored_before: NodeSet,
}

impl HeldLock {
    /// Returns the nodes that count as lacking the key although it has been
    /// [restored](Self::restored) there. `paused` are the nodes that are holding back their grants
    /// after a restart.
    pub fn discounted(&self, now: Moment, paused: NodeSet) -> NodeSet {
        let restored = self.restored();
        let check = self.discount.pending_check(now);
        let early = check.map_or(NodeSet::EMPTY, |it| restored.difference(it.restored_before));
        if now < self.discount.skipped_pause_end {
            early.union(restored.intersection(paused))
        } else {
            early
        }
    }

    /// Records the start of a restart check, which waits for votes until `deadline`.
    pub(crate) fn begin_check(&mut self, now: Moment, deadline: Moment) {
        let earlier = self.discount.pending_check(now);
        let restored_before = earlier.map_or(self.restored(), |it| it.restored_before);
        self.discount.check = Some(Box::new(PendingCheck {
            deadline,
            restored_before,
        }));
    }

    /// Records that the restart check with this deadline is decided. Another may have begun since.
    pub(crate) fn end_check(&mut self, deadline: Moment) {
        self.discount.check.take_if(|it| it.deadline == deadline);
    }
}

impl Discount {
    pub(super) const NONE: Self = Self {
        skipped_pause_end: Moment::ORIGIN,
        check: None,
    };

    /// Records a response to an extension. After a refusal, the key may be restored.
    pub(super) fn on_response(&mut self, response: NodeResponse, now: Moment) {
        if let NodeResponse::Vote(Vote::Refused(_)) = response {
            self.skipped_pause_end = now.saturating_add(RestartPolicy::HEAD_START);
        }
    }

    fn pending_check(&self, now: Moment) -> Option<&PendingCheck> {
        self.check.as_deref().filter(|check| now < check.deadline)
    }
}
