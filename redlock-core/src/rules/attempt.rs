use super::{
    fence_confirmation::FenceConfirmation,
    held_lock::HeldLock,
    quorum::{NodeSet, Quorum},
    responses::{Responses, Round, RoundOutcome},
    timing::Timing,
};
use crate::types::{Fence, Moment, NodeResponse, Ttl, Vote};

/// One attempt to acquire a lock: one request to every node. The result is a [`HeldLock`] or a
/// failure.
///
/// The caller sends the requests when it starts the attempt, and reports each response. After a
/// failure, or to cancel the attempt, it calls [`abort`](Self::abort) and follows the
/// [`CleanupPlan`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Attempt {
    started: Moment,
    ttl: Ttl,
    timing: Timing,
    round: Round,
    /// The nodes that have not answered. Unlike the [`Round`], this set keeps them after a timeout.
    pending: NodeSet,
    fencing: Fencing,
}

/// Whether the lock needs a fencing token, and the progress of its confirmation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Fencing {
    Off,
    /// The confirmation starts when a majority has granted the lock.
    On(Option<FenceConfirmation>),
    /// No fencing token can be confirmed any more.
    Failed(RoundOutcome),
}

/// The state of an attempt after a response or a timeout.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AttemptProgress {
    /// More responses are needed.
    Undecided,
    /// These nodes have granted the lock, but must raise their fence counter to this value. The
    /// caller must now request this.
    RaiseFence(NodeSet, Fence),
    /// The lock is held.
    Granted(HeldLock),
    /// The attempt failed. The caller must now [`abort`](Attempt::abort) it.
    Failed(RoundOutcome),
}

/// The nodes on which to release the key after a failed or cancelled attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CleanupPlan {
    /// Nodes that may have a key of this attempt. The caller must request its release now.
    pub release_now: NodeSet,
    /// Nodes that have not answered yet. When a node has answered, and
    /// [may have a key](NodeResponse::may_have_key), the caller must request its release. An
    /// earlier release could overtake the request that sets the key.
    pub release_when_answered: NodeSet,
}

impl Attempt {
    /// Starts an attempt. `now` must be read before the first request is sent, because the lock's
    /// validity is counted from it.
    #[must_use]
    pub fn start(quorum: Quorum, ttl: Ttl, timing: Timing, now: Moment) -> Self {
        let deadline = timing.valid_until(now, ttl);
        Self {
            started: now,
            ttl,
            timing,
            round: Round::new(quorum, deadline),
            pending: quorum.all(),
            fencing: Fencing::Off,
        }
    }

    /// Enables fencing for this attempt. The requests must then include the fence counter.
    #[must_use]
    pub const fn fenced(mut self) -> Self {
        self.fencing = Fencing::On(None);
        self
    }

    /// Processes the response of a node. `now` must be read after the response arrived.
    pub fn answered(
        &mut self,
        node: usize,
        response: NodeResponse,
        now: Moment,
    ) -> AttemptProgress {
        let is_first_answer = match response {
            NodeResponse::Pending => false,
            _ => self.pending.remove(node),
        };
        self.round.record(node, response, now);
        if let Fencing::On(Some(confirmation)) = &mut self.fencing
            && let NodeResponse::Vote(Vote::Granted { counter }) = response
            && is_first_answer
        {
            confirmation.granted(node, counter);
        }
        self.progress(now)
    }

    /// Processes the response to a request to [raise](AttemptProgress::RaiseFence) the fence
    /// counter. `now` must be read after the response arrived.
    pub fn fence_raised(
        &mut self,
        node: usize,
        response: NodeResponse,
        now: Moment,
    ) -> AttemptProgress {
        if let Fencing::On(Some(confirmation)) = &mut self.fencing {
            confirmation.raise_answered(node, response);
        }
        self.progress(now)
    }

    /// Ends the wait for responses: nodes that have not answered yet count as failed. The attempt
    /// is always decided after this.
    pub fn timed_out(&mut self, now: Moment) -> AttemptProgress {
        self.round.close(now);
        if let Fencing::On(Some(confirmation)) = &mut self.fencing {
            confirmation.close();
        }
        self.progress(now)
    }

    /// Ends the attempt without a lock. This is possible at any time.
    #[must_use]
    pub fn abort(&self) -> CleanupPlan {
        CleanupPlan {
            release_now: self.may_have_key(),
            release_when_answered: self.pending,
        }
    }

    /// The nodes that have not answered the request to acquire the lock.
    pub const fn pending(&self) -> NodeSet {
        self.pending
    }

    /// The responses of all nodes, including those that arrived after the attempt was decided.
    pub const fn responses(&self) -> &Responses {
        &self.round.responses
    }

    /// When the attempt started. The lock's validity is counted from this moment.
    pub const fn started(&self) -> Moment {
        self.started
    }

    /// When the key has expired on every node, so that requests to release it are no longer needed.
    ///
    /// A node that has answered by `now` may have set its key only just before, however long ago it
    /// was asked.
    pub fn expired_everywhere_at(&self, now: Moment) -> Moment {
        let since_answer = now.after(self.timing.longest_key_life(self.ttl));
        self.timing
            .expired_everywhere_at(self.started, self.ttl)
            .max(since_answer)
    }

    /// The nodes that have answered and may have a key that must be released.
    fn may_have_key(&self) -> NodeSet {
        self.responses().may_have_key().difference(self.pending)
    }

    const fn quorum(&self) -> Quorum {
        self.round.responses.quorum()
    }

    fn progress(&mut self, now: Moment) -> AttemptProgress {
        match self.round.outcome() {
            RoundOutcome::Undecided => AttemptProgress::Undecided,
            RoundOutcome::Granted => self.confirm_fence(now),
            outcome => AttemptProgress::Failed(outcome),
        }
    }

    /// A majority has granted the lock. If the lock needs a fencing token, a majority must confirm
    /// that too.
    fn confirm_fence(&mut self, now: Moment) -> AttemptProgress {
        let confirmation = match &mut self.fencing {
            Fencing::Off => return AttemptProgress::Granted(self.held_lock(None)),
            Fencing::Failed(outcome) => return AttemptProgress::Failed(*outcome),
            Fencing::On(Some(confirmation)) => confirmation,
            Fencing::On(unstarted) => match FenceConfirmation::start(&self.round.responses) {
                Some(confirmation) => unstarted.insert(confirmation),
                None => return self.fail_fencing(RoundOutcome::Unavailable),
            },
        };
        let fence = confirmation.fence;

        if confirmation.is_confirmed() {
            // Check the validity again, because it may have run out during the confirmation.
            let valid_until = self.timing.valid_until(self.started, self.ttl);
            if now < valid_until {
                return AttemptProgress::Granted(self.held_lock(Some(fence)));
            }
            return self.fail_fencing(RoundOutcome::TooLate);
        }

        if confirmation.is_possible(self.round.responses.pending()) {
            let nodes = confirmation.nodes_to_raise();
            if nodes.is_empty() {
                return AttemptProgress::Undecided;
            }
            return AttemptProgress::RaiseFence(nodes, fence);
        }

        let failed = self.round.responses.failed().union(confirmation.failed);
        if failed.len() >= self.quorum().blocking_minority() {
            self.fail_fencing(RoundOutcome::Unavailable)
        } else {
            self.fail_fencing(RoundOutcome::Refused)
        }
    }

    /// Fails the attempt for good: later responses cannot confirm a fencing token.
    fn fail_fencing(&mut self, outcome: RoundOutcome) -> AttemptProgress {
        self.fencing = Fencing::Failed(outcome);
        AttemptProgress::Failed(outcome)
    }

    fn held_lock(&self, fence: Option<Fence>) -> HeldLock {
        let mut lock = HeldLock::new(self.quorum(), self.timing, self.ttl, self.started);
        lock.nodes.confirmed = self.responses().granted();
        lock.nodes.possible = self.may_have_key();
        lock.nodes.pending = self.pending;
        lock.with_fence(fence)
    }
}

#[cfg(test)]
mod tests;
