use std::time::Duration;

use super::quorum::{NodeSet, Quorum};
use crate::types::{FailureKind, Moment, NodeResponse, Refusal, Vote};

/// Every node's response to a single request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Responses {
    quorum: Quorum,
    pending: NodeSet,
    /// Nodes that responded with [`GRANTED`], which is the common case.
    granted: NodeSet,
    /// All other responses, sorted by node index.
    others: Vec<(usize, NodeResponse)>,
}

impl Responses {
    /// Creates a set of responses in which every node is pending.
    #[must_use]
    #[doc(hidden)]
    pub fn new(quorum: Quorum) -> Self {
        Self {
            quorum,
            pending: quorum.all(),
            granted: NodeSet::EMPTY,
            others: Vec::new(),
        }
    }

    /// Creates the responses for a request that isn't sent to any node.
    #[must_use]
    #[doc(hidden)]
    pub fn not_asked(quorum: Quorum) -> Self {
        let others = quorum
            .all()
            .iter()
            .map(|node| (node, NodeResponse::NotAsked))
            .collect();
        Self {
            pending: NodeSet::EMPTY,
            others,
            ..Self::new(quorum)
        }
    }

    /// Records a node's response. Only its first response counts, even if that arrives after the
    /// timeout. Out-of-range indexes are ignored.
    #[doc(hidden)]
    pub fn record(&mut self, node: usize, response: NodeResponse) {
        let was_pending = self.pending.remove(node);
        if !was_pending {
            // A late response can only replace a timeout.
            let timeout = (node, NodeResponse::TIMED_OUT);
            let Some(index) = self.others.iter().position(|entry| *entry == timeout) else {
                return;
            };
            self.others.remove(index);
        }
        match response {
            GRANTED => {
                self.granted.insert(node);
            }
            NodeResponse::Pending => {
                self.pending.insert(node);
            }
            _ => {
                let index = self.others.partition_point(|(other, _)| *other < node);
                self.others.insert(index, (node, response));
            }
        }
    }

    /// Marks all pending nodes as timed out.
    pub(crate) fn time_out(&mut self) {
        for node in self.pending().iter() {
            self.record(node, NodeResponse::TIMED_OUT);
        }
    }

    /// Returns the quorum for these nodes.
    pub const fn quorum(&self) -> Quorum {
        self.quorum
    }

    /// Returns the response from the node at the given index, or `None` if the index is out of
    /// range.
    pub fn get(&self, node: usize) -> Option<NodeResponse> {
        if self.granted.contains(node) {
            return Some(GRANTED);
        }
        if self.pending.contains(node) {
            return Some(NodeResponse::Pending);
        }
        let (_, response) = self.others.iter().find(|(other, _)| *other == node)?;
        Some(*response)
    }

    /// Iterates over the responses in node order.
    pub fn iter(&self) -> impl Iterator<Item = NodeResponse> {
        (0..self.quorum.node_count()).filter_map(|node| self.get(node))
    }

    /// Returns the nodes that granted the request.
    pub fn granted(&self) -> NodeSet {
        self.nodes_with(|response| matches!(response, NodeResponse::Vote(Vote::Granted { .. })))
    }

    /// Returns the nodes that refused the request.
    pub fn refused(&self) -> NodeSet {
        self.nodes_with(|response| matches!(response, NodeResponse::Vote(Vote::Refused(_))))
    }

    /// Returns the nodes that refused the request because the key does not exist.
    pub fn missing_key(&self) -> NodeSet {
        self.nodes_with(|response| *response == NodeResponse::Vote(Vote::not_held()))
    }

    /// Returns the nodes that may have stored the key.
    pub fn may_have_key(&self) -> NodeSet {
        self.nodes_with(|response| response.may_have_key())
    }

    /// Returns the nodes whose request failed.
    pub fn failed(&self) -> NodeSet {
        self.nodes_with(|response| matches!(response, NodeResponse::Failed(_)))
    }

    /// Returns the nodes that haven't responded yet.
    pub const fn pending(&self) -> NodeSet {
        self.pending
    }

    /// Returns the time until the resource could be free on a majority of nodes, based on the
    /// expiry times they reported.
    ///
    /// A node that granted the request counts as free. Returns `None` if too few nodes reported an
    /// expiry.
    pub fn majority_free_in(&self) -> Option<Duration> {
        let mut expiries: Vec<Duration> = self.iter().filter_map(free_in).collect();
        expiries.sort_unstable();
        // The index of the last node that completes a majority.
        expiries.get(self.quorum.node_count() / 2).copied()
    }

    /// Returns these responses with `age` subtracted from the remaining time of each key.
    pub(crate) fn aged_by(&self, age: Duration) -> Self {
        let mut aged = self.clone();
        for (_, response) in &mut aged.others {
            if let NodeResponse::Vote(Vote::Refused(Refusal::HeldByAnother {
                remaining: Some(remaining),
                ..
            })) = response
            {
                *remaining = remaining.saturating_sub(age);
            }
        }
        aged
    }

    /// Returns `true` if a majority of nodes either voted or reported a condition that resolves on
    /// its own.
    pub(crate) fn quorum_responded(&self) -> bool {
        let responded = self.nodes_with(|response| match response {
            NodeResponse::Vote(_) => true,
            NodeResponse::Failed(failure) => {
                matches!(
                    failure.kind,
                    FailureKind::Quarantined | FailureKind::Paused | FailureKind::Resharding
                )
            }
            _ => false,
        });
        responded.len() >= self.quorum.majority()
    }

    /// Returns the nodes whose response satisfies `predicate`.
    fn nodes_with(&self, predicate: impl Fn(&NodeResponse) -> bool) -> NodeSet {
        let mut nodes = NodeSet::EMPTY;
        if predicate(&GRANTED) {
            nodes = nodes.union(self.granted);
        }
        if predicate(&NodeResponse::Pending) {
            nodes = nodes.union(self.pending);
        }
        for (node, response) in &self.others {
            if predicate(response) {
                nodes.insert(*node);
            }
        }
        nodes
    }
}

const GRANTED: NodeResponse = NodeResponse::Vote(Vote::granted());

/// Returns the time until the resource is free on the node that sent this response, if it is known.
fn free_in(response: NodeResponse) -> Option<Duration> {
    match response {
        NodeResponse::Vote(Vote::Granted { .. } | Vote::Refused(Refusal::NotHeld)) => {
            Some(Duration::ZERO)
        }
        NodeResponse::Vote(Vote::Refused(Refusal::HeldByAnother { remaining, .. })) => remaining,
        NodeResponse::Pending | NodeResponse::NotAsked | NodeResponse::Failed(_) => None,
    }
}

/// A single request sent to all nodes. The round is decided as soon as a majority grants the
/// request or a majority becomes impossible.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Round {
    pub(super) responses: Responses,
    deadline: Moment,
    outcome: RoundOutcome,
}

/// The outcome of sending a request to all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RoundOutcome {
    /// The outcome depends on nodes that haven't responded yet.
    Undecided,
    /// A majority granted the request in time.
    Granted,
    /// A majority granted the request, but too late.
    TooLate,
    /// A majority is impossible because nodes refused the request.
    Refused,
    /// So many nodes failed that a majority is impossible, however the others respond.
    Unavailable,
}

impl Round {
    /// Creates a round in which a majority must grant the request before `deadline`.
    pub(super) fn new(quorum: Quorum, deadline: Moment) -> Self {
        Self {
            responses: Responses::new(quorum),
            deadline,
            outcome: RoundOutcome::Undecided,
        }
    }

    /// Records a response. `now` must be read after the response arrives. If the round is already
    /// decided, its outcome doesn't change.
    pub(super) fn record(&mut self, node: usize, response: NodeResponse, now: Moment) {
        self.responses.record(node, response);
        self.decide(now);
    }

    /// Decides the round by treating all pending nodes as timed out.
    pub(super) fn close(&mut self, now: Moment) {
        self.responses.time_out();
        self.decide(now);
    }

    /// Returns the outcome, which is final unless it is [`Undecided`](RoundOutcome::Undecided).
    pub(super) const fn outcome(&self) -> RoundOutcome {
        self.outcome
    }

    fn decide(&mut self, now: Moment) {
        if self.outcome != RoundOutcome::Undecided {
            return;
        }
        let quorum = self.responses.quorum();
        let failed = self.responses.failed().len();
        let refused = self.responses.refused().len();
        let granted = self.responses.granted().len();
        self.outcome = if granted >= quorum.majority() {
            if now < self.deadline {
                RoundOutcome::Granted
            } else {
                RoundOutcome::TooLate
            }
        } else if failed >= quorum.blocking_minority() {
            RoundOutcome::Unavailable
        } else if failed.saturating_add(refused) >= quorum.blocking_minority() {
            RoundOutcome::Refused
        } else {
            RoundOutcome::Undecided
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::fixtures::{
        FAILED, GRANTED, HELD_BY_ANOTHER, MS, NOT_HELD, at, nodes, quorum, responses,
    };
    use crate::types::{Delivery, Failure};

    fn no_deadline() -> Moment {
        Moment::from_duration(Duration::MAX)
    }

    fn held_for(millis: u32) -> NodeResponse {
        NodeResponse::Vote(Vote::held_by_another(Some(millis * MS)))
    }

    #[test]
    fn responses_are_grouped_by_kind() {
        let responses = responses(&[GRANTED, held_for(1), FAILED, NodeResponse::Pending]);
        assert_eq!(responses.granted(), nodes([0]));
        assert_eq!(responses.refused(), nodes([1]));
        assert_eq!(responses.failed(), nodes([2]));
        assert_eq!(responses.pending(), nodes([3]));
        assert_eq!(responses.may_have_key(), nodes([0, 2, 3]));
        assert_eq!(responses.quorum().node_count(), 4);
        assert_eq!(responses.get(2), Some(FAILED));
    }

    #[test]
    fn only_first_response_per_node_counts() {
        let mut responses = responses(&[FAILED, NodeResponse::Pending, NodeResponse::Pending]);
        responses.record(0, GRANTED);
        responses.record(7, GRANTED);
        assert!(responses.granted().is_empty());
        responses.record(1, GRANTED);
        assert_eq!(responses.granted().len(), 1);
    }

    #[test]
    fn late_response_replaces_timeout() {
        let mut late = responses(&[NodeResponse::TIMED_OUT; 2]);
        late.record(0, GRANTED);
        late.record(1, NOT_HELD);
        assert_eq!(late, responses(&[GRANTED, NOT_HELD]));
    }

    #[test]
    fn refusal_and_quarantine_count_as_responses_but_other_failures_do_not() {
        let quarantined = NodeResponse::Failed(Failure {
            kind: FailureKind::Quarantined,
            delivery: Delivery::Refused,
        });
        assert!(responses(&[GRANTED, HELD_BY_ANOTHER, FAILED]).quorum_responded());
        assert!(responses(&[quarantined, HELD_BY_ANOTHER, FAILED]).quorum_responded());
        assert!(!responses(&[GRANTED, FAILED, NodeResponse::Pending]).quorum_responded());
    }

    #[test]
    fn majority_is_free_when_its_last_node_is_free() {
        for (per_node, free_in) in [
            (
                &[held_for(30), held_for(10), held_for(20)][..],
                Some(20 * MS),
            ),
            (&[held_for(30), GRANTED, FAILED], Some(30 * MS)),
            (&[held_for(30), FAILED, FAILED], None),
            (&[NOT_HELD], Some(Duration::ZERO)),
            (&[HELD_BY_ANOTHER], None),
            (&[NodeResponse::Pending], None),
        ] {
            assert_eq!(
                responses(per_node).majority_free_in(),
                free_in,
                "{per_node:?}"
            );
        }
    }

    #[test]
    fn keys_in_older_responses_expire_sooner() {
        let aged = responses(&[held_for(30), held_for(5), HELD_BY_ANOTHER]).aged_by(10 * MS);
        assert_eq!(
            aged,
            responses(&[held_for(20), held_for(0), HELD_BY_ANOTHER])
        );
    }

    #[test]
    fn round_is_decided_as_soon_as_outcome_is_certain() {
        use RoundOutcome::{Granted, Refused, Unavailable};
        const REFUSED: NodeResponse = HELD_BY_ANOTHER;
        for (responses, outcome, needed) in [
            (
                &[GRANTED, GRANTED, REFUSED, REFUSED, GRANTED][..],
                Granted,
                5,
            ),
            (&[GRANTED, GRANTED, GRANTED, REFUSED, REFUSED], Granted, 3),
            (&[REFUSED, REFUSED, GRANTED, REFUSED, GRANTED], Refused, 4),
            (&[FAILED, FAILED, FAILED, GRANTED, GRANTED], Unavailable, 3),
            (&[FAILED, REFUSED, GRANTED, FAILED, GRANTED], Refused, 4),
            (&[GRANTED, REFUSED], Refused, 2),
            (&[FAILED], Unavailable, 1),
        ] {
            let mut round = Round::new(quorum(responses.len()), no_deadline());
            for (node, response) in responses.iter().enumerate() {
                round.record(node, *response, at(0));
                let expected = if node + 1 < needed {
                    RoundOutcome::Undecided
                } else {
                    outcome
                };
                assert_eq!(round.outcome(), expected, "{responses:?}, node {node}");
            }
        }
    }

    /// Covers every response in every order for up to five nodes.
    #[test]
    fn round_outcome_is_prompt_and_final_for_every_response_order() {
        fn assert_outcomes(round: &Round, pending: usize) {
            let responses = &round.responses;
            let quorum = responses.quorum();
            let granted = responses.granted().len();
            let is_possible = granted + pending >= quorum.majority();
            match round.outcome() {
                RoundOutcome::Undecided => {
                    assert!(
                        granted < quorum.majority() && is_possible,
                        "round should already be decided: {responses:?}"
                    );
                }
                RoundOutcome::Granted => assert!(granted >= quorum.majority(), "{responses:?}"),
                RoundOutcome::Refused => {
                    assert!(
                        !is_possible && !responses.refused().is_empty(),
                        "{responses:?}"
                    );
                }
                RoundOutcome::Unavailable => {
                    let failed = responses.failed().len();
                    assert!(
                        !is_possible && failed >= quorum.blocking_minority(),
                        "{responses:?}"
                    );
                }
                RoundOutcome::TooLate => panic!("the round has no deadline"),
            }
            for node in responses.pending().iter() {
                for response in [GRANTED, HELD_BY_ANOTHER, FAILED] {
                    let mut next = round.clone();
                    next.record(node, response, at(0));
                    if round.outcome() == RoundOutcome::Undecided {
                        assert_outcomes(&next, pending - 1);
                    } else {
                        assert_eq!(next.outcome(), round.outcome());
                    }
                }
            }
        }
        for nodes in 1..=5 {
            assert_outcomes(&Round::new(quorum(nodes), no_deadline()), nodes);
        }
    }

    #[test]
    fn closing_a_round_counts_missing_responses_as_timeouts() {
        let mut round = Round::new(quorum(5), no_deadline());
        round.record(0, GRANTED, at(0));
        round.record(1, HELD_BY_ANOTHER, at(0));
        round.close(at(0));
        assert_eq!(round.outcome(), RoundOutcome::Unavailable);
        assert_eq!(round.responses.failed(), nodes([2, 3, 4]));
        assert!(round.responses.pending().is_empty());

        let mut decided = Round::new(quorum(1), no_deadline());
        decided.record(0, GRANTED, at(0));
        decided.close(at(0));
        assert_eq!(decided.outcome(), RoundOutcome::Granted);
    }

    #[test]
    fn quorum_reached_at_deadline_is_too_late() {
        let deadline = at(10);
        let outcome = |now| {
            let mut round = Round::new(quorum(1), deadline);
            round.record(0, GRANTED, now);
            round.outcome()
        };
        let nanosecond = Duration::from_nanos(1);
        assert_eq!(
            outcome(deadline.saturating_sub(nanosecond)),
            RoundOutcome::Granted
        );
        assert_eq!(outcome(deadline), RoundOutcome::TooLate);
        assert_eq!(
            outcome(deadline.saturating_add(nanosecond)),
            RoundOutcome::TooLate
        );
    }
}
