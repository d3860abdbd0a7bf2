use std::{collections::BTreeMap, time::Duration};

use super::{quorum::Quorum, timing::Drift};
use crate::types::{KeyState, Token};

/// The state of a resource, according to a majority of the nodes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum LockState {
    /// The resource is free.
    Free,
    /// A client holds the lock, meaning that a majority of nodes store its token.
    #[non_exhaustive]
    Held {
        /// The holder's token.
        token: Token,
        /// A lower bound on how long the lock remains held if the holder doesn't extend it. This is
        /// zero if the lock is about to expire, and `None` if too few nodes know their key's
        /// expiry.
        remaining: Option<Duration>,
    },
    /// The lock has been released and is briefly reserved for the next waiter.
    Reserved,
    /// No client holds the lock, but it can't be acquired yet because too many nodes have a key.
    ///
    /// Either multiple clients are competing for the lock, or keys left over from an earlier
    /// attempt or lock are about to be deleted.
    Split,
    /// Too few nodes responded to determine the state.
    Unknown,
}

impl LockState {
    /// Determines the state from the nodes' responses, where `None` represents a node that didn't
    /// respond. `age` is the time since the requests were sent.
    ///
    /// The result holds regardless of what the missing responses would have been, with two
    /// exceptions: a resource reported as [`Split`](Self::Split) or [`Reserved`](Self::Reserved)
    /// may actually be [`Free`](Self::Free), and a lock may be held for longer than `remaining`.
    #[must_use]
    #[doc(hidden)]
    pub fn from_responses(
        quorum: Quorum,
        responses: &[Option<KeyState>],
        age: Duration,
        drift: Drift,
    ) -> Self {
        let majority = quorum.majority();
        let mut free: usize = 0;
        let mut reserved: usize = 0;
        let mut ttls_by_token = BTreeMap::<&Token, Vec<Option<Duration>>>::new();
        for key in responses.iter().flatten() {
            match key {
                KeyState::Free => free = free.saturating_add(1),
                KeyState::Reserved(_) => reserved = reserved.saturating_add(1),
                KeyState::Held { token, remaining } => {
                    ttls_by_token.entry(token).or_default().push(*remaining);
                }
            }
        }

        for (&token, ttls) in &mut ttls_by_token {
            // With the longest-lived keys first, the one that completes a majority (if any)
            // determines how long the lock is held. Unknown times sort last, so we never
            // overestimate.
            ttls.sort_unstable_by(|one, other| other.cmp(one));
            if let Some(remaining) = ttls.get(majority.saturating_sub(1)) {
                let remaining = remaining.map(|ttl| drift.lower_bound(ttl).saturating_sub(age));
                return Self::Held {
                    token: token.clone(),
                    remaining,
                };
            }
        }
        let max_votes = ttls_by_token.values().map(Vec::len).max().unwrap_or(0);
        let responded = responses.iter().flatten().count();
        let missing = quorum.node_count().saturating_sub(responded);
        if max_votes.saturating_add(missing) >= majority {
            Self::Unknown
        } else if free >= majority {
            Self::Free
        } else if free.saturating_add(reserved) >= majority {
            Self::Reserved
        } else {
            Self::Split
        }
    }

    /// Returns whether a client holds the lock, or `None` if the state is [unknown](Self::Unknown).
    pub const fn is_held(&self) -> Option<bool> {
        match self {
            Self::Held { .. } => Some(true),
            Self::Free | Self::Reserved | Self::Split => Some(false),
            Self::Unknown => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::fixtures::{MS, quorum};
    use crate::types::Ticket;

    const FREE: Option<KeyState> = Some(KeyState::Free);

    fn token(name: &str) -> Token {
        Token::try_from_bytes(name.as_bytes()).unwrap()
    }

    /// Returns the response from a node where `name` holds the key.
    fn held_by(name: &str, remaining: impl Into<Option<Duration>>) -> Option<KeyState> {
        Some(KeyState::Held {
            token: token(name),
            remaining: remaining.into(),
        })
    }

    fn lock_held_by(name: &str, remaining: impl Into<Option<Duration>>) -> LockState {
        LockState::Held {
            token: token(name),
            remaining: remaining.into(),
        }
    }

    /// Computes the lock state from fresh responses, assuming no clock drift.
    fn state(responses: &[Option<KeyState>]) -> LockState {
        let drift = Drift::new(0.0, Duration::ZERO).unwrap();
        LockState::from_responses(quorum(responses.len()), responses, Duration::ZERO, drift)
    }

    #[test]
    fn quorum_determines_lock_state() {
        let a = |millis| held_by("a", millis * MS);
        let b = || held_by("b", 5 * MS);
        let c = || held_by("c", 9 * MS);
        let no_expiry = || held_by("a", None);
        let reserved = || Some(KeyState::Reserved(Ticket::after(0, 0, MS)));
        for (responses, expected) in [
            (vec![FREE], LockState::Free),
            (vec![None], LockState::Unknown),
            (vec![reserved()], LockState::Reserved),
            (vec![reserved(), FREE, a(3)], LockState::Reserved),
            (vec![reserved(), FREE, FREE], LockState::Free),
            (vec![reserved(), a(3), a(3)], lock_held_by("a", 3 * MS)),
            (vec![a(3)], lock_held_by("a", 3 * MS)),
            (vec![a(3), a(5), a(9)], lock_held_by("a", 5 * MS)),
            (vec![a(3), a(5), FREE], lock_held_by("a", 3 * MS)),
            (vec![a(3), a(5), None], lock_held_by("a", 3 * MS)),
            (vec![a(3), b(), a(9)], lock_held_by("a", 3 * MS)),
            (vec![a(3), b(), c()], LockState::Split),
            (vec![a(3), b(), FREE], LockState::Split),
            (vec![a(3), b(), None], LockState::Unknown),
            (vec![a(3), FREE, FREE], LockState::Free),
            (vec![a(3), FREE, None], LockState::Unknown),
            (vec![FREE, FREE, None], LockState::Free),
            (vec![FREE, None, None], LockState::Unknown),
            (vec![a(3), a(3), FREE, FREE], LockState::Split),
            (
                vec![no_expiry(), no_expiry(), a(1)],
                lock_held_by("a", None),
            ),
            (vec![no_expiry(), a(7), a(1)], lock_held_by("a", MS)),
        ] {
            assert_eq!(state(&responses), expected, "{responses:?}");
        }
    }

    #[test]
    fn remaining_time_accounts_for_response_age_and_drift() {
        let responses = [held_by("a", 100_000 * MS), held_by("a", 200_000 * MS), None];
        let state = |responses: &[_], drift| {
            LockState::from_responses(quorum(3), responses, 500 * MS, drift)
        };
        let exact = Drift::new(0.0, Duration::ZERO).unwrap();
        assert_eq!(state(&responses, exact), lock_held_by("a", 99_500 * MS));
        assert_eq!(
            state(&responses, Drift::default()),
            lock_held_by("a", 98_498 * MS)
        );
        let expiring = [
            held_by("a", Duration::ZERO),
            held_by("a", Duration::ZERO),
            None,
        ];
        assert_eq!(
            state(&expiring, Drift::default()),
            lock_held_by("a", Duration::ZERO)
        );
    }

    #[test]
    fn is_held_distinguishes_held_not_held_and_unknown() {
        assert_eq!(lock_held_by("a", MS).is_held(), Some(true));
        assert_eq!(LockState::Free.is_held(), Some(false));
        assert_eq!(LockState::Split.is_held(), Some(false));
        assert_eq!(LockState::Unknown.is_held(), None);
    }

    /// Returns the actual holder and whether the resource is free, given every node's state.
    fn truth(keys: &[KeyState]) -> (Option<Token>, bool) {
        let is_majority = |count: usize| count * 2 > keys.len();
        let tokens = keys.iter().filter_map(|key| match key {
            KeyState::Held { token, .. } => Some(token),
            KeyState::Free | KeyState::Reserved(_) => None,
        });
        let votes = |holder: &Token| tokens.clone().filter(|token| *token == holder).count();
        let holder = tokens.clone().find(|token| is_majority(votes(token)));
        let free = keys.iter().filter(|key| **key == KeyState::Free).count();
        (holder.cloned(), is_majority(free))
    }

    /// Returns all sequences of `length` elements drawn from `items`, with repetition.
    fn sequences<T: Clone>(items: &[T], length: usize) -> Vec<Vec<T>> {
        (0..length).fold(vec![Vec::new()], |sequences, _| {
            let extended = sequences.iter().flat_map(|sequence| {
                items
                    .iter()
                    .map(|item| [sequence.as_slice(), std::slice::from_ref(item)].concat())
            });
            extended.collect()
        })
    }

    /// Compares the result with the ground truth for every combination of responses from up to five
    /// nodes, and every state the unresponsive nodes could be in.
    #[test]
    fn state_is_correct_regardless_of_missing_responses() {
        let possible_responses = [
            None,
            FREE,
            held_by("a", MS),
            held_by("a", 2 * MS),
            held_by("b", 3 * MS),
        ];
        let possible_keys = [
            FREE,
            held_by("a", 9 * MS),
            held_by("b", 9 * MS),
            held_by("c", 9 * MS),
        ]
        .map(Option::unwrap);
        let mut checked = 0;
        for responses in (1..=5).flat_map(|nodes| sequences(&possible_responses, nodes)) {
            let missing = responses
                .iter()
                .filter(|response| response.is_none())
                .count();
            let truths: Vec<_> = sequences(&possible_keys, missing)
                .into_iter()
                .map(|keys| {
                    let mut keys = keys.into_iter();
                    let complete = responses
                        .iter()
                        .map(|response| response.clone().or_else(|| keys.next()).unwrap());
                    truth(&complete.collect::<Vec<_>>())
                })
                .collect();
            match state(&responses) {
                LockState::Held { token, remaining } => {
                    let is_holder =
                        |(holder, _): &(Option<Token>, _)| *holder == Some(token.clone());
                    assert!(truths.iter().all(is_holder), "{responses:?}");
                    // A majority keeps the key for exactly this long.
                    let remaining = remaining.unwrap();
                    let has_majority_at = |elapsed: Duration| {
                        let has_key = |response: &&Option<KeyState>| {
                            matches!(response, Some(KeyState::Held { token: holder, remaining })
                                if *holder == token && remaining.unwrap() >= elapsed)
                        };
                        responses.iter().filter(has_key).count() * 2 > responses.len()
                    };
                    let later = remaining + Duration::from_nanos(1);
                    assert!(
                        has_majority_at(remaining) && !has_majority_at(later),
                        "{responses:?}"
                    );
                }
                LockState::Free => {
                    assert!(
                        truths.iter().all(|truth| *truth == (None, true)),
                        "{responses:?}"
                    );
                }
                LockState::Reserved | LockState::Split => {
                    assert!(
                        truths.iter().all(|(holder, _)| holder.is_none()),
                        "{responses:?}"
                    );
                    assert!(truths.iter().any(|(_, is_free)| !is_free), "{responses:?}");
                }
                LockState::Unknown => {
                    let holder = &truths[0].0;
                    assert!(
                        truths.iter().any(|(other, _)| other != holder),
                        "{responses:?}"
                    );
                }
            }
            checked += 1;
        }
        assert_eq!(checked, 5 + 25 + 125 + 625 + 3125);
    }
}
