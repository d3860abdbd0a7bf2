//! The model's state: nodes, in-flight messages, clients and the clock.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use redlock_core::rules::{Attempt, Extension, HeldLock, NodeSet};
use redlock_core::{Delivery, Failure, FailureKind, Moment, NodeResponse, Vote};

use crate::defects::Defect;

/// One clock tick. It's much longer than the backoff in
/// [`ReleaseRetry`](redlock_core::rules::ReleaseRetry), so all retries fit within one tick.
pub(crate) const UNIT: Duration = Duration::from_secs(10);

/// Returns the moment `units` ticks after the origin.
pub(crate) fn at(units: u8) -> Moment {
    Moment::from_duration(UNIT * u32::from(units))
}

/// A snapshot of a world between two events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) now: u8,
    pub(crate) nodes: Vec<Node>,
    /// In-flight calls, sorted so that send order doesn't distinguish states.
    pub(crate) calls: Vec<Call>,
    pub(crate) clients: [Client; 2],
    /// The remaining fault budget.
    pub(crate) faults: Faults,
    /// The rule that the last event violated.
    pub(crate) violation: Option<Violation>,
}

/// A budget for each kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Faults {
    /// Dropped requests or responses.
    pub(crate) losses: u8,
    /// Requests that are delivered twice.
    pub(crate) duplicates: u8,
    /// Node restarts.
    pub(crate) restarts: u8,
    /// Permanent client crashes.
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

/// An illegal transition. Invariants that can be checked on a single state are in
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
    LossHidden,
}

/// Identifies an attempt.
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

/// A node that follows the [`LockNode`](redlock_core::LockNode) contract.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Node {
    /// The holder's key. Always `None` while the node is reserved.
    pub(crate) key: Option<Key>,
    /// Whether a release left a reservation for a waiter. Reservations can expire, be removed or
    /// change hands at any time, so the model tracks neither the expiry nor the waiter.
    pub(crate) is_reserved: bool,
    /// When the node may vote again, or zero if it isn't quarantined.
    pub(crate) quarantined_until: u8,
    /// Whether the node is holding back new grants after a restart. Restores still go through.
    pub(crate) is_paused: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    pub(crate) token: Token,
    /// The earliest time at which the key can expire, assuming the fastest clock within the drift
    /// allowance. Once that time is reached, the field is set to zero and the key may expire at any
    /// step.
    pub(crate) expires_at: u8,
    /// Whether the key replaced a reservation. Only used to show that claims are reachable.
    pub(crate) is_claimed: bool,
}

impl Node {
    pub(crate) const EMPTY: Self = Self {
        key: None,
        is_reserved: false,
        quarantined_until: 0,
        is_paused: false,
    };

    /// Returns whether the node has a key or reservation that may have expired by now.
    pub(crate) fn may_have_expired(&self) -> bool {
        self.is_reserved || self.key.is_some_and(|key| key.expires_at == 0)
    }

    /// Removes the key or the reservation.
    pub(crate) fn clear(&mut self) {
        self.key = None;
        self.is_reserved = false;
    }

    /// Sets the key unless it's reserved or held by another token. A duplicate request doesn't
    /// change the expiry.
    pub(crate) fn acquire(&mut self, token: Token, expires_at: u8) -> Response {
        match self.key {
            None if self.is_reserved => Response::Reserved,
            None => {
                self.key = Some(Key {
                    token,
                    expires_at,
                    is_claimed: false,
                });
                Response::Granted
            }
            Some(key) if key.token == token => Response::Granted,
            Some(_) => Response::HeldByAnother,
        }
    }

    /// Replaces the reservation with a key, as if the node were free.
    pub(crate) fn claim(
        &mut self,
        token: Token,
        expires_at: u8,
        defect: Option<Defect>,
    ) -> Response {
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
        Response::Granted
    }

    /// Extends the key's TTL if `token` holds it.
    pub(crate) fn extend(
        &mut self,
        token: Token,
        expires_at: u8,
        defect: Option<Defect>,
    ) -> Response {
        match &mut self.key {
            None if self.is_reserved => Response::Reserved,
            None => Response::NotHeld,
            Some(key) if key.token == token => {
                if expires_at > key.expires_at || defect == Some(Defect::KeyShortened) {
                    key.expires_at = expires_at;
                }
                Response::Granted
            }
            Some(_) => Response::HeldByAnother,
        }
    }

    /// Deletes the key if `token` holds it.
    pub(crate) fn release(&mut self, token: Token, defect: Option<Defect>) -> Response {
        let is_holder = self.key.is_some_and(|key| key.token == token);
        if is_holder || defect == Some(Defect::UnconditionalDelete) {
            self.clear();
        }
        match (is_holder, self.is_reserved) {
            (true, _) => Response::Granted,
            (false, true) => Response::Reserved,
            (false, false) => Response::NotHeld,
        }
    }

    /// Replaces the holder's key with a reservation.
    pub(crate) fn reserve(&mut self) -> Response {
        self.key = None;
        self.is_reserved = true;
        Response::Granted
    }
}

/// An in-flight request or its response.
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
    /// Restores the key on a node that lost it, with the given TTL in time units.
    RestoreKey(u8),
    /// Like `RestoreKey`, but carries the queue's first ticket so it can claim a reservation.
    RestoreWithTicket(u8),
    Extend,
    /// A request from the previous, failed extension. Its response is still processed.
    EarlierExtend,
    /// The client retries until the node receives the request, and ignores the response.
    Release,
}

impl Operation {
    /// Returns whether the operation can create a key.
    pub(crate) fn sets_key(self) -> bool {
        matches!(
            self,
            Self::Acquire | Self::RestoreKey(_) | Self::RestoreWithTicket(_)
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Stage {
    /// The request is in flight, and the client is waiting for the response.
    Awaited,
    /// The request is in flight, but the client isn't waiting for the response.
    Unawaited,
    /// The response is in flight.
    Responded(Response),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Response {
    Granted,
    HeldByAnother,
    /// The key is reserved. The client sees this as "held by another".
    Reserved,
    NotHeld,
    Quarantined,
}

impl From<Response> for NodeResponse {
    fn from(response: Response) -> Self {
        match response {
            Response::Granted => Self::Vote(Vote::granted()),
            Response::HeldByAnother | Response::Reserved => Self::Vote(Vote::held_by_another(None)),
            Response::NotHeld => Self::Vote(Vote::not_held()),
            Response::Quarantined => {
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
#[expect(
    clippy::large_enum_variant,
    reason = "a box would add an allocation to every copy of a state"
)]
pub(crate) enum Phase {
    Idle,
    Acquiring(Attempt),
    Holding {
        lock: HeldLock,
        extension: Option<RunningExtension>,
        /// The previous extension, if it failed.
        earlier: Option<Extension>,
        /// The number of extensions so far.
        extensions: u8,
    },
    Crashed,
}

/// An extension that is undecided or may still restore keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RunningExtension {
    pub(crate) extension: Extension,
    pub(crate) started: u8,
    /// The nodes that actually granted the extension.
    pub(crate) granted: NodeSet,
    pub(crate) is_decided: bool,
    /// Whether a majority was paused and empty when this or an earlier extension started.
    pub(crate) follows_loss: bool,
}

/// An attempt or lock that finished before every node responded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cleanup {
    pub(crate) token: Token,
    pub(crate) after: Ended,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    /// An attempt, with the nodes that may need a release once they respond.
    Attempt(NodeSet),
    Lock(HeldLock),
}

impl State {
    /// Returns the released or lost locks that are still being cleaned up.
    pub(crate) fn ended_locks(&self) -> impl Iterator<Item = &HeldLock> {
        let cleanups = self.clients.iter().flat_map(|client| &client.cleanups);
        cleanups.filter_map(|cleanup| match &cleanup.after {
            Ended::Lock(lock) => Some(lock),
            Ended::Attempt(_) => None,
        })
    }

    /// Returns the client's lock if it's valid.
    pub(crate) fn valid_lock(&self, client: usize) -> Option<&HeldLock> {
        match &self.clients[client].phase {
            Phase::Holding { lock, .. } if lock.is_valid(at(self.now)) => Some(lock),
            _ => None,
        }
    }

    /// Returns the paused nodes.
    pub(crate) fn paused(&self) -> NodeSet {
        let is_paused = |node: &usize| self.nodes[*node].is_paused;
        (0..self.nodes.len()).filter(is_paused).collect()
    }

    /// Returns whether a majority is paused, and neither has a key nor is about to get one.
    pub(crate) fn is_majority_empty(&self) -> bool {
        let is_empty = |node: &usize| {
            let sets_key =
                |call: &Call| usize::from(call.node) == *node && call.operation.sets_key();
            self.nodes[*node].key.is_none() && !self.calls.iter().any(sets_key)
        };
        self.paused().iter().filter(is_empty).count() > self.nodes.len() / 2
    }

    /// Returns whether no messages are in flight and no client is acquiring or holding the lock.
    pub(crate) fn is_quiescent(&self) -> bool {
        let is_done = |client: &Client| matches!(client.phase, Phase::Idle | Phase::Crashed);
        self.calls.is_empty() && self.clients.iter().all(is_done)
    }

    /// Hashes the parts of a node's state that can affect later events.
    fn node_hash(&self, node: usize) -> u64 {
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
                        let granted = Response::Granted.into();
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

/// Symmetry reduction: states hash equally if they differ only in node order or in details that
/// can't affect later events, so the model checker explores just one of them.
/// [`assert_symmetry`](crate::explore::assert_symmetry) verifies that this is sound.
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
                        (
                            running.started,
                            running.is_decided,
                            running.follows_loss,
                            has_succeeded,
                        )
                    });
                    (3_u8, lock.valid_until(), extensions, running).hash(hasher);
                }
            }
            for cleanup in &client.cleanups {
                cleanup.token.hash(hasher);
                match &cleanup.after {
                    Ended::Attempt(_) => 0_u8.hash(hasher),
                    // A released or lost lock's validity only matters if a bug revives it.
                    Ended::Lock(lock) => {
                        let is_revived = lock.is_valid(Moment::ORIGIN);
                        is_revived.then(|| lock.valid_until()).hash(hasher);
                    }
                }
            }
        }
        let mut nodes: Vec<u64> = (0..self.nodes.len())
            .map(|node| self.node_hash(node))
            .collect();
        nodes.sort_unstable();
        nodes.hash(hasher);
    }
}
