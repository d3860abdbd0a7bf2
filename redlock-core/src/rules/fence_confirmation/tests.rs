//! Verifies how a quorum confirms a fencing token, using scripted node responses and an exhaustive
//! comparison with a reference model.

use std::time::Duration;

use super::*;
use crate::rules::{
    Attempt, AttemptProgress, Drift, RoundOutcome, Timing,
    fixtures::{FAILED, GRANTED, HELD_BY_ANOTHER, NOT_HELD, VALIDITY, at, nodes, quorum, ttl},
};
use crate::types::Moment;

use Event::{Raised, Timeout, Voted};
use RoundOutcome::{Refused, TooLate, Unavailable};
use State::{Confirmed, Failed, Raise, Undecided};

/// The response from a node that does not support fencing.
const WITHOUT_COUNTER: NodeResponse = GRANTED;

/// Returns a grant from a node whose fence counter is `value`.
const fn counter(value: u64) -> NodeResponse {
    NodeResponse::Vote(Vote::granted().with_fence(Fence::new(value)))
}

fn start(nodes: usize) -> Attempt {
    Attempt::start(
        quorum(nodes),
        ttl(1000),
        Timing::new(Drift::default()),
        at(0),
    )
}

/// An input to a fenced attempt.
#[derive(Clone, Copy, Debug)]
enum Event {
    /// A node responds to the acquire request.
    Voted(usize, NodeResponse),
    /// A node responds to the request to raise its counter.
    Raised(usize, NodeResponse),
    Timeout,
}

/// The state of a fenced attempt after an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Undecided,
    /// These nodes must raise their counter to this value.
    Raise(NodeSet, u64),
    /// The lock is held with this fence.
    Confirmed(u64),
    Failed(RoundOutcome),
}

impl From<AttemptProgress> for State {
    fn from(progress: AttemptProgress) -> Self {
        match progress {
            AttemptProgress::Undecided => Undecided,
            AttemptProgress::RaiseFence(nodes, fence) => Raise(nodes, fence.get()),
            AttemptProgress::Granted(lock) => Confirmed(lock.fence().unwrap().get()),
            AttemptProgress::Failed(outcome) => Failed(outcome),
        }
    }
}

fn apply(attempt: &mut Attempt, event: Event, now: Moment) -> State {
    match event {
        Voted(node, response) => attempt.on_response(node, response, now),
        Raised(node, response) => attempt.on_raise_response(node, response, now),
        Timeout => attempt.on_timeout(now),
    }
    .into()
}

/// Runs a fenced attempt on `nodes` nodes and returns its state after each event.
fn states<const N: usize>(nodes: usize, events: [Event; N]) -> [State; N] {
    let mut attempt = start(nodes).fenced();
    events.map(|event| apply(&mut attempt, event, at(1)))
}

#[test]
fn equal_counters_confirm_the_fence_without_another_request() {
    assert_eq!(states(1, [Voted(0, counter(7))]), [Confirmed(7)]);
    let events = [Voted(2, counter(7)), Voted(0, counter(7))];
    assert_eq!(states(3, events), [Undecided, Confirmed(7)]);
    let events = [
        Voted(0, counter(7)),
        Voted(1, HELD_BY_ANOTHER),
        Voted(2, counter(7)),
        Voted(4, counter(7)),
    ];
    assert_eq!(
        states(5, events),
        [Undecided, Undecided, Undecided, Confirmed(7)]
    );
}

#[test]
fn highest_counter_becomes_fence_once_quorum_confirms() {
    let events = [
        Voted(0, counter(3)),
        Voted(1, counter(5)),
        Raised(0, counter(5)),
    ];
    assert_eq!(
        states(3, events),
        [Undecided, Raise(nodes([0]), 5), Confirmed(5)]
    );
    let events = [
        Voted(0, counter(3)),
        Voted(1, counter(5)),
        Voted(2, counter(4)),
        Raised(2, counter(5)),
        Raised(0, counter(5)),
    ];
    let expected = [
        Undecided,
        Undecided,
        Raise(nodes([0, 2]), 5),
        Undecided,
        Confirmed(5),
    ];
    assert_eq!(states(5, events), expected);
}

#[test]
fn late_vote_can_confirm_the_fence() {
    let after_late_vote = |value| {
        let events = [
            Voted(0, counter(3)),
            Voted(1, counter(5)),
            Voted(2, counter(value)),
            Raised(2, counter(5)),
        ];
        let [.., vote, raise] = states(3, events);
        (vote, raise)
    };
    assert_eq!(after_late_vote(5).0, Confirmed(5), "an equal counter");
    assert_eq!(
        after_late_vote(4),
        (Raise(nodes([2]), 5), Confirmed(5)),
        "a lower counter"
    );
    assert_eq!(
        after_late_vote(6),
        (Undecided, Undecided),
        "a higher counter"
    );
}

/// A higher counter means that the node set the key twice, and another holder may have been issued
/// the fence in between.
#[test]
fn confirmation_requires_equal_counter_after_raise() {
    for (response, expected) in [
        (counter(5), Confirmed(5)),
        (counter(6), Failed(Refused)),
        (counter(4), Failed(Refused)),
        (NOT_HELD, Failed(Refused)),
        (HELD_BY_ANOTHER, Failed(Refused)),
        (FAILED, Failed(Unavailable)),
        (WITHOUT_COUNTER, Failed(Unavailable)),
    ] {
        let events = [
            Voted(0, counter(3)),
            Voted(1, counter(5)),
            Raised(0, response),
        ];
        assert_eq!(states(2, events)[2], expected, "{response:?}");
    }
}

#[test]
fn attempt_fails_as_soon_as_no_quorum_can_confirm_fence() {
    let after_lost_vote = |response| {
        let events = [
            Voted(0, counter(3)),
            Voted(1, counter(5)),
            Raised(0, NOT_HELD),
            Voted(2, response),
            Raised(2, counter(5)),
        ];
        let [.., lost, vote, raise] = states(3, events);
        assert_eq!(lost, Undecided);
        (vote, raise)
    };
    let refused = (Failed(Refused), Failed(Refused));
    assert_eq!(
        after_lost_vote(counter(4)),
        (Raise(nodes([2]), 5), Confirmed(5))
    );
    assert_eq!(after_lost_vote(counter(6)), refused);
    assert_eq!(after_lost_vote(HELD_BY_ANOTHER), refused);
    assert_eq!(
        after_lost_vote(FAILED),
        refused,
        "one failure in three nodes is not an outage"
    );

    let events = [
        Voted(0, counter(3)),
        Voted(2, FAILED),
        Voted(1, counter(5)),
        Raised(0, FAILED),
    ];
    assert_eq!(states(3, events)[3], Failed(Unavailable));
}

#[test]
fn timeout_fails_confirmation() {
    let events = [
        Voted(0, counter(3)),
        Voted(1, counter(5)),
        Timeout,
        Raised(0, counter(5)),
        Voted(2, counter(5)),
        Timeout,
    ];
    assert_eq!(
        states(3, events)[2..],
        [Failed(Unavailable); 4],
        "later responses are ignored"
    );
    let events = [Voted(0, counter(5)), Timeout, Voted(1, counter(5))];
    assert_eq!(states(3, events)[1..], [Failed(Unavailable); 2]);

    let events = [
        Voted(0, counter(5)),
        Voted(1, counter(4)),
        Voted(2, counter(3)),
        Voted(3, HELD_BY_ANOTHER),
        Voted(4, HELD_BY_ANOTHER),
        Raised(1, counter(5)),
        Timeout,
    ];
    assert_eq!(
        states(5, events)[6],
        Failed(Refused),
        "only one of five nodes did not respond"
    );
}

#[test]
fn fence_confirmed_after_expiry_is_rejected() {
    let confirmed_at = |now| {
        let mut attempt = start(2).fenced();
        apply(&mut attempt, Voted(0, counter(3)), at(1));
        apply(&mut attempt, Voted(1, counter(5)), at(VALIDITY - 1));
        let state = apply(&mut attempt, Raised(0, counter(5)), now);
        assert_eq!(apply(&mut attempt, Timeout, now), state);
        state
    };
    assert_eq!(
        confirmed_at(at(VALIDITY).saturating_sub(Duration::from_nanos(1))),
        Confirmed(5)
    );
    assert_eq!(confirmed_at(at(VALIDITY)), Failed(TooLate));
    assert_eq!(confirmed_at(at(VALIDITY + 1)), Failed(TooLate));
    let mut attempt = start(1).fenced();
    assert_eq!(
        apply(&mut attempt, Voted(0, counter(3)), at(VALIDITY)),
        Failed(TooLate)
    );
}

#[test]
fn nodes_without_a_counter_do_not_confirm_the_fence() {
    assert_eq!(
        states(1, [Voted(0, WITHOUT_COUNTER)]),
        [Failed(Unavailable)]
    );
    for (events, last) in [
        ([WITHOUT_COUNTER, counter(1), counter(1)], Confirmed(1)),
        (
            [WITHOUT_COUNTER, counter(1), HELD_BY_ANOTHER],
            Failed(Refused),
        ),
        (
            [counter(1), WITHOUT_COUNTER, WITHOUT_COUNTER],
            Failed(Unavailable),
        ),
    ] {
        let [first, second, third] = events;
        let states = states(3, [Voted(0, first), Voted(1, second), Voted(2, third)]);
        assert_eq!(states, [Undecided, Undecided, last]);
    }
    let events = [Voted(0, WITHOUT_COUNTER), Voted(1, WITHOUT_COUNTER)];
    assert_eq!(states(3, events), [Undecided, Failed(Unavailable)]);
}

#[test]
fn unexpected_responses_are_ignored() {
    let events = [
        Raised(1, counter(5)),
        Voted(0, counter(3)),
        Voted(1, counter(5)),
        Raised(1, counter(5)),
        Raised(2, counter(5)),
        Raised(7, counter(5)),
        Voted(7, counter(5)),
        Voted(0, counter(5)),
    ];
    assert_eq!(states(3, events)[3..], [Undecided; 5]);
}

#[test]
fn unfenced_lock_has_no_fence() {
    let mut attempt = start(1);
    assert_eq!(apply(&mut attempt, Raised(0, counter(1)), at(1)), Undecided);
    let AttemptProgress::Granted(lock) = attempt.on_response(0, counter(7), at(1)) else {
        panic!("a grant from the only node should acquire the lock");
    };
    assert_eq!(lock.fence(), None);
}

/// Compares the outcome with a reference model for up to three nodes, covering every response in
/// every order, with a timeout at every step.
#[test]
fn every_response_order_matches_reference_model() {
    for nodes in 1..=3 {
        let mut decided = 0;
        Exploration::start(nodes).explore(&mut decided);
        assert!(decided > nodes, "{decided}");
    }
}

/// An attempt and the responses it has received so far.
#[derive(Clone)]
struct Exploration {
    fenced: Attempt,
    /// An unfenced copy of the attempt, used to tell when a quorum has granted the lock.
    unfenced: Attempt,
    votes: Vec<Option<NodeResponse>>,
    raises: Vec<Option<NodeResponse>>,
    asked_to_raise: NodeSet,
    /// The highest counter in the first quorum.
    fence: Option<u64>,
}

impl Exploration {
    fn start(nodes: usize) -> Self {
        Self {
            fenced: start(nodes).fenced(),
            unfenced: start(nodes),
            votes: vec![None; nodes],
            raises: vec![None; nodes],
            asked_to_raise: NodeSet::EMPTY,
            fence: None,
        }
    }

    /// Recursively explores every possible next response.
    fn explore(&self, decided: &mut usize) {
        let mut timed_out = self.fenced.clone();
        let failed = apply(&mut timed_out, Timeout, at(1));
        assert!(matches!(failed, Failed(_)), "{failed:?}");
        for node in 0..self.votes.len() {
            if self.votes[node].is_none() {
                let counters = [counter(1), counter(2), counter(3)];
                for response in
                    counters
                        .into_iter()
                        .chain([WITHOUT_COUNTER, HELD_BY_ANOTHER, FAILED])
                {
                    let event = Voted(node, response);
                    assert_eq!(apply(&mut timed_out.clone(), event, at(1)), failed);
                    self.clone().voted(node, response, decided);
                }
            }
            if self.asked_to_raise.contains(node) && self.raises[node].is_none() {
                let counters = [counter(1), counter(2), counter(3), counter(4)];
                for response in counters
                    .into_iter()
                    .chain([WITHOUT_COUNTER, NOT_HELD, FAILED])
                {
                    let event = Raised(node, response);
                    assert_eq!(apply(&mut timed_out.clone(), event, at(1)), failed);
                    self.clone().raised(node, response, decided);
                }
            }
        }
    }

    fn voted(mut self, node: usize, response: NodeResponse, decided: &mut usize) {
        self.votes[node] = Some(response);
        let state = apply(&mut self.fenced, Voted(node, response), at(1));
        match self.unfenced.on_response(node, response, at(1)) {
            AttemptProgress::Granted(_) => {
                let highest = self
                    .votes
                    .iter()
                    .filter_map(|vote| granted_counter(*vote))
                    .max();
                self.fence.get_or_insert(highest.unwrap_or_default());
                self.assert_state(state, decided);
            }
            AttemptProgress::Undecided => {
                assert_eq!(state, Undecided);
                self.explore(decided);
            }
            failed => {
                assert_eq!(state, failed.into());
                *decided += 1;
            }
        }
    }

    fn raised(mut self, node: usize, response: NodeResponse, decided: &mut usize) {
        self.raises[node] = Some(response);
        let state = apply(&mut self.fenced, Raised(node, response), at(1));
        self.assert_state(state, decided);
    }

    /// Asserts that `state` is correct once a quorum has granted the lock, and keeps exploring if
    /// it's undecided.
    fn assert_state(mut self, state: State, decided: &mut usize) {
        let fence = self.fence.unwrap();
        let majority = self.votes.len() / 2 + 1;
        let all = 0..self.votes.len();
        let has_fence = |response| granted_counter(response) == Some(fence);
        let is_confirmed =
            |&node: &usize| has_fence(self.votes[node]) || has_fence(self.raises[node]);
        let confirmed = all.clone().filter(is_confirmed).count();
        let is_below =
            |&node: &usize| granted_counter(self.votes[node]).is_some_and(|value| value < fence);
        let below: NodeSet = all.clone().filter(is_below).collect();
        let can_confirm = |&node: &usize| {
            self.votes[node].is_none() || (below.contains(node) && self.raises[node].is_none())
        };
        let possible = confirmed + all.filter(can_confirm).count();
        if confirmed >= majority {
            assert_eq!(state, Confirmed(fence));
            *decided += 1;
        } else if possible < majority {
            assert!(matches!(state, Failed(Refused | Unavailable)), "{state:?}");
            *decided += 1;
        } else {
            let to_raise = below.difference(self.asked_to_raise);
            let expected = if to_raise.is_empty() {
                Undecided
            } else {
                Raise(to_raise, fence)
            };
            assert_eq!(state, expected);
            self.asked_to_raise = below;
            self.explore(decided);
        }
    }
}

/// Returns the fence counter if the response is a grant.
fn granted_counter(response: Option<NodeResponse>) -> Option<u64> {
    match response? {
        NodeResponse::Vote(Vote::Granted { counter }) => counter.map(Fence::get),
        _ => None,
    }
}
