//! The state of a world between two events.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use redlock_core::rules::{Attempt, Extension, HeldLock, NodeSet};
use redlock_core::{Delivery, Failure, FailureKind, Moment, NodeResponse, Vote};

use crate::defects::Defect;

/// The time unit. It is much longer than the pauses of
/// [`ReleaseRetry`](redlock_core::rules::ReleaseRetry), so that all retries fit into one unit.
pub(crate) const UNIT: Duration = Duration::from_secs(10);

/// The moment after this many units.
pub(crate) fn at(units: u8) -> Moment {
    Moment::from_duration(UNIT * u32::from(units))
}

/// The nodes, the network, the clients and the time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) now: u8,
    pub(crate) nodes: Vec<Node>,
    /// Sorted, so that the order in which requests were sent makes no difference.
    pub(crate) calls: Vec<Call>,
    pub(crate) clients: [Client; 2],
    /// The faults that can still happen.
    pub(crate) faults: Faults,
    /// The rule that the last event violated.
    pub(crate) violation: Option<Violation>,
}

/// The number of faults of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Faults {
    /// Requests or answers that are lost.
    pub(crate) losses: u8,
    /// Requests that are delivered twice.
    pub(crate) duplicates: u8,
    /// Nodes that restart.
    pub(crate) restarts: u8,
    /// Clients that stop for good.
    pub(crate) crashes: u8,
}

impl Faults {
    pub(crate) const NONE: Self = Self {
        losses: 0,
        duplicates: 0,
        restarts: 0,
        crashes: 0,
    };
}

/// What an event must never do. Properties that can be seen in a state are in
/// [`properties`](crate::properties).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Violation {
    GrantedTooLate,
    Shortened,
    Revived,
    LostMajorityIgnored,
    LossNotReported,
    ExtendedAfterEnd,
    MissingKeyCounted,
    FalseLoss,
}

/// The token of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Token {
    pub(crate) client: u8,
    pub(crate) attempt: u8,
}

pub(crate) fn token(client: usize, attempt: u8) -> Token {
    Token {
        client: client as u8,
        attempt,
    }
}

/// A node that keeps the contract of [`LockNode`](redlock_core::LockNode).
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Node {
    /// The key of a holder. A reserved node has none.
    pub(crate) key: Option<Key>,
    /// Whether a release has left a reservation for a waiter. A reservation can expire, be removed
    /// or be passed on at any time, so the model stores neither its expiry nor its waiter.
    pub(crate) is_reserved: bool,
    /// The node does not vote until this moment. Zero if it votes.
    pub(crate) quarantined_until: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    pub(crate) token: Token,
    /// The earliest time at which the key can expire, assuming the fastest clock within the drift
    /// allowance. Once that time is reached, the field is set to zero and the key may expire at any
    /// step.
    pub(crate) expires_at: u8,
    /// Whether the key replaced a reservation. This only shows that claims are reachable.
    pub(crate) is_claimed: bool,
}

impl Node {
    pub(crate) const EMPTY: Self = Self {
        key: None,
        is_reserved: false,
        quarantined_until: 0,
    };

    /// Whether the node has a key or a reservation that may have expired by now.
    pub(crate) fn may_have_expired(&self) -> bool {
        self.is_reserved || self.key.is_some_and(|key| key.expires_at == 0)
    }

    /// Removes the key or the reservation.
    pub(crate) fn clear(&mut self) {
        self.key = None;
        self.is_reserved = false;
    }

    /// Sets the key, unless it is reserved or has another token. A repeated request does not change
    /// the expiry.
    pub(crate) fn acquire(&mut self, token: Token, expires_at: u8) -> Answer {
        match self.key {
            None if self.is_reserved => Answer::Reserved,
            None => {
                self.key = Some(Key {
                    token,
                    expires_at,
                    is_claimed: false,
                });
                Answer::Granted
            }
            Some(key) if key.token == token => Answer::Granted,
            Some(_) => Answer::HeldByAnother,
        }
    }

    /// Replaces the reservation with a key, as if the node were free.
    pub(crate) fn claim(&mut self, token: Token, expires_at: u8, defect: Option<Defect>) -> Answer {
        // A reservation is shorter than one time unit, so it can expire at any step.
        let expires_at = if defect == Some(Defect::ClaimKeepsExpiry) {
            0
        } else {
            expires_at
        };
        self.is_reserved = false;
        self.key = Some(Key {
            token,
            expires_at,
            is_claimed: true,
        });
        Answer::Granted
    }

    /// Extends the key's TTL if the key has this token.
    pub(crate) fn extend(
        &mut self,
        token: Token,
        expires_at: u8,
        defect: Option<Defect>,
    ) -> Answer {
        match &mut self.key {
            None if self.is_reserved => Answer::Reserved,
            None => Answer::NotHeld,
            Some(key) if key.token == token => {
                if expires_at > key.expires_at || defect == Some(Defect::KeyShortened) {
                    key.expires_at = expires_at;
                }
                Answer::Granted
            }
            Some(_) => Answer::HeldByAnother,
        }
    }

    /// Deletes the key, if it has this token.
    pub(crate) fn release(&mut self, token: Token, defect: Option<Defect>) -> Answer {
        let is_holder = self.key.is_some_and(|key| key.token == token);
        if is_holder || defect == Some(Defect::UnconditionalDelete) {
            self.clear();
        }
        match (is_holder, self.is_reserved) {
            (true, _) => Answer::Granted,
            (false, true) => Answer::Reserved,
            (false, false) => Answer::NotHeld,
        }
    }

    /// Releases the holder's key, and leaves a reservation in its place.
    pub(crate) fn reserve(&mut self) -> Answer {
        self.key = None;
        self.is_reserved = true;
        Answer::Granted
    }
}

/// A request to a node, or the answer to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Call {
    pub(crate) node: u8,
    pub(crate) token: Token,
    pub(crate) operation: Operation,
    pub(crate) stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Operation {
    Acquire,
    /// Acquires the lock again on a node that has lost the key, with a TTL of this many units.
    RestoreKey(u8),
    /// The same with the first ticket of the queue, so it can claim a reservation.
    RestoreWithTicket(u8),
    Extend,
    /// A request of the previous extension, which has failed. Its answer is still processed.
    EarlierExtend,
    /// The client does not use the answer, but repeats the request until the node has received it.
    Release,
}

impl Operation {
    /// Whether the operation can create a key.
    pub(crate) fn sets_key(self) -> bool {
        matches!(
            self,
            Self::Acquire | Self::RestoreKey(_) | Self::RestoreWithTicket(_)
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Stage {
    /// The request is on its way, and the client waits for the answer.
    Awaited,
    /// The request is on its way, but the client does not wait for the answer.
    Unawaited,
    /// The answer is on its way.
    Answered(Answer),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Answer {
    Granted,
    HeldByAnother,
    /// The key is reserved. The client sees this as "held by another".
    Reserved,
    NotHeld,
    Quarantined,
}

impl From<Answer> for NodeResponse {
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Granted => Self::Vote(Vote::granted()),
            Answer::HeldByAnother | Answer::Reserved => Self::Vote(Vote::held_by_another(None)),
            Answer::NotHeld => Self::Vote(Vote::not_held()),
            Answer::Quarantined => {
                Self::Failed(Failure::new(FailureKind::Quarantined, Delivery::Refused))
            }
        }
    }
}

/// A client that makes attempts and cleans up after them, as `Redlock` does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Client {
    /// The number of attempts so far.
    pub(crate) attempts: u8,
    pub(crate) phase: Phase,
    pub(crate) cleanups: Vec<Cleanup>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Idle,
    Acquiring(Attempt),
    Holding {
        lock: HeldLock,
        extension: Option<RunningExtension>,
        /// The previous extension, if it has failed.
        earlier: Option<Extension>,
        /// The number of extensions so far.
        extensions: u8,
    },
    Crashed,
}

/// An extension that is not decided, or that may still restore keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RunningExtension {
    pub(crate) extension: Extension,
    pub(crate) started: u8,
    /// The nodes that really granted the extension.
    pub(crate) granted: NodeSet,
    pub(crate) is_decided: bool,
}

/// An attempt or a lock that has ended before all nodes have answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cleanup {
    pub(crate) token: Token,
    pub(crate) after: Ended,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// An attempt, with the nodes that must get a release once they have answered.
    Attempt(NodeSet),
    Lock(HeldLock),
}

impl State {
    /// The locks that have ended, but are still being cleaned up.
    pub(crate) fn ended_locks(&self) -> impl Iterator<Item = &HeldLock> {
        let cleanups = self.clients.iter().flat_map(|client| &client.cleanups);
        cleanups.filter_map(|cleanup| match &cleanup.after {
            Ended::Lock(lock) => Some(lock),
            Ended::Attempt(_) => None,
        })
    }

    /// The lock that a client holds, if it is valid.
    pub(crate) fn valid_lock(&self, client: usize) -> Option<&HeldLock> {
        match &self.clients[client].phase {
            Phase::Holding { lock, .. } if lock.is_valid(at(self.now)) => Some(lock),
            _ => None,
        }
    }

    /// Whether there are no requests, answers, attempts or locks.
    pub(crate) fn is_quiet(&self) -> bool {
        let is_done = |client: &Client| matches!(client.phase, Phase::Idle | Phase::Crashed);
        self.calls.is_empty() && self.clients.iter().all(is_done)
    }

    /// Hashes the parts of a node's state that can affect later events.
    fn hash_of_node(&self, node: usize) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.nodes[node].hash(&mut hasher);
        for call in self
            .calls
            .iter()
            .filter(|call| usize::from(call.node) == node)
        {
            (call.token, call.operation, call.stage).hash(&mut hasher);
        }
        for client in &self.clients {
            match &client.phase {
                Phase::Idle | Phase::Crashed => {}
                Phase::Acquiring(attempt) => {
                    attempt.responses().get(node).hash(&mut hasher);
                }
                Phase::Holding {
                    lock,
                    extension,
                    earlier,
                    ..
                } => {
                    let earlier = earlier.as_ref().map(Extension::responses);
                    earlier
                        .map(|responses| responses.get(node))
                        .hash(&mut hasher);
                    lock.pending().contains(node).hash(&mut hasher);
                    lock.restored().contains(node).hash(&mut hasher);
                    if let Some(RunningExtension { extension, .. }) = extension {
                        extension.asked().contains(node).hash(&mut hasher);
                        extension.responses().get(node).hash(&mut hasher);
                    }
                }
            }
            for cleanup in &client.cleanups {
                match &cleanup.after {
                    Ended::Attempt(pending) => pending.contains(node).hash(&mut hasher),
                    Ended::Lock(lock) => {
                        let granted = Answer::Granted.into();
                        lock.clone()
                            .on_late_response(node, granted)
                            .hash(&mut hasher);
                    }
                }
            }
        }
        hasher.finish()
    }
}

/// States have the same hash if they differ only in the order of the nodes, or in what cannot
/// influence the future. The model checker explores only one of them.
/// [`symmetry`](crate::explore::check_symmetry) checks that this misses nothing.
impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.now, self.faults, self.violation).hash(hasher);
        for client in &self.clients {
            client.attempts.hash(hasher);
            match &client.phase {
                Phase::Idle => 0_u8.hash(hasher),
                Phase::Crashed => 1_u8.hash(hasher),
                Phase::Acquiring(attempt) => (2_u8, attempt.started()).hash(hasher),
                Phase::Holding {
                    lock,
                    extension,
                    extensions,
                    ..
                } => {
                    let running = extension.as_ref().map(|running| {
                        let has_succeeded = running.extension.has_succeeded();
                        (running.started, running.is_decided, has_succeeded)
                    });
                    (3_u8, lock.valid_until(), extensions, running).hash(hasher);
                }
            }
            for cleanup in &client.cleanups {
                cleanup.token.hash(hasher);
                match &cleanup.after {
                    Ended::Attempt(_) => 0_u8.hash(hasher),
                    // The validity of an ended lock matters only if a bug revives it.
                    Ended::Lock(lock) => {
                        let is_revived = lock.is_valid(Moment::ORIGIN);
                        is_revived.then(|| lock.valid_until()).hash(hasher);
                    }
                }
            }
        }
        let mut nodes: Vec<u64> = (0..self.nodes.len())
            .map(|node| self.hash_of_node(node))
            .collect();
        nodes.sort_unstable();
        nodes.hash(hasher);
    }
}
