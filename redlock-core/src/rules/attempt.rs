use super::{
    fence_confirmation::FenceConfirmation,
    held_lock::HeldLock,
    quorum::{NodeSet, Quorum},
    responses::{Responses, Round, RoundOutcome},
    timing::Timing,
};
use crate::types::{Fence, Moment, NodeResponse, Ttl, Vote};

/// The state machine for a single attempt to acquire a lock.
///
/// An attempt consists of one request to every node, and either produces a [`HeldLock`] or fails.
/// The caller starts the attempt, sends the requests and reports each response. If the attempt
/// fails or is cancelled, the caller must call [`abort`](Self::abort) and carry out the resulting
/// [`CleanupPlan`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Attempt {
    started: Moment,
    ttl: Ttl,
    timing: Timing,
    round: Round,
    /// Nodes that haven't responded. Unlike in the [`Round`], they remain pending after a timeout.
    pending: NodeSet,
    fencing: Fencing,
}

/// Whether the lock needs a fencing token, and the progress of its confirmation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Fencing {
    Off,
    /// Fencing is enabled. Confirmation starts once a majority has granted the lock.
    On(Option<FenceConfirmation>),
    /// It is no longer possible to confirm a fencing token.
    Failed(RoundOutcome),
}

/// The state of an attempt after a response or a timeout.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum AttemptProgress {
    /// More responses are needed.
    Undecided,
    /// These nodes granted the lock, but their fencing counters are too low. The caller must now
    /// ask them to raise their counters to this value.
    RaiseFence(NodeSet, Fence),
    /// The lock is held.
    Granted(HeldLock),
    /// The attempt failed. The caller must now [`abort`](Attempt::abort) it.
    Failed(RoundOutcome),
}

/// The nodes that need a release after a failed or cancelled attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CleanupPlan {
    /// Nodes that may have this attempt's key. The caller must send them a release immediately.
    pub release_now: NodeSet,
    /// Nodes that haven't responded yet. The caller must wait for each response, then send a
    /// release if the node [may have the key](NodeResponse::may_have_key). A release sent any
    /// earlier could overtake the request that sets the key.
    pub release_after_response: NodeSet,
}

impl Attempt {
    /// Starts an attempt.
    ///
    /// `now` must be read before the first request is sent, because the lock's validity is measured
    /// from that moment.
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

    /// Enables fencing for this attempt. The caller's requests must then ask for the fencing
    /// counter.
    #[must_use]
    pub const fn fenced(mut self) -> Self {
        self.fencing = Fencing::On(None);
        self
    }

    /// Processes a node's response. `now` must be read after the response arrives.
    pub fn on_response(
        &mut self,
        node: usize,
        response: NodeResponse,
        now: Moment,
    ) -> AttemptProgress {
        let is_first_response = match response {
            NodeResponse::Pending => false,
            _ => self.pending.remove(node),
        };
        self.round.record(node, response, now);
        if let Fencing::On(Some(confirmation)) = &mut self.fencing
            && let NodeResponse::Vote(Vote::Granted { counter }) = response
            && is_first_response
        {
            confirmation.on_grant(node, counter);
        }
        self.progress(now)
    }

    /// Processes a node's response to a [`RaiseFence`](AttemptProgress::RaiseFence) request. `now`
    /// must be read after the response arrives.
    pub fn on_raise_response(
        &mut self,
        node: usize,
        response: NodeResponse,
        now: Moment,
    ) -> AttemptProgress {
        if let Fencing::On(Some(confirmation)) = &mut self.fencing {
            confirmation.on_raise_response(node, response);
        }
        self.progress(now)
    }

    /// Stops waiting for responses and counts the outstanding requests as failed. This always
    /// decides the attempt.
    pub fn on_timeout(&mut self, now: Moment) -> AttemptProgress {
        self.round.close(now);
        if let Fencing::On(Some(confirmation)) = &mut self.fencing {
            confirmation.close();
        }
        self.progress(now)
    }

    /// Abandons the attempt and returns the cleanup it requires. This can be called at any time.
    #[must_use]
    pub fn abort(&self) -> CleanupPlan {
        CleanupPlan {
            release_now: self.may_have_key(),
            release_after_response: self.pending,
        }
    }

    /// Returns the nodes that haven't responded to the acquire request.
    pub const fn pending(&self) -> NodeSet {
        self.pending
    }

    /// Returns every node's response, including any that arrived after the attempt was decided.
    pub const fn responses(&self) -> &Responses {
        &self.round.responses
    }

    /// Returns the attempt's start time, from which the lock's validity is measured.
    pub const fn started(&self) -> Moment {
        self.started
    }

    /// Returns the time by which the key will have expired on every node, making further releases
    /// unnecessary.
    ///
    /// A node that has responded by `now` may have only just set its key, no matter how long ago
    /// the request was sent.
    pub fn expired_everywhere_at(&self, now: Moment) -> Moment {
        let since_response = now.saturating_add(self.timing.max_key_lifetime(self.ttl));
        self.timing
            .expired_everywhere_at(self.started, self.ttl)
            .max(since_response)
    }

    /// Returns the nodes that have responded and may have a key to release.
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

    /// Continues the attempt once a majority has granted the lock. A fenced lock also needs a
    /// majority to confirm its fencing token.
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

    /// Fails the attempt permanently, so that later responses can't confirm a fencing token.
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
