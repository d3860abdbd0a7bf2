//! The fencing model's state.

use std::hash::{DefaultHasher, Hash, Hasher};

use redlock_core::rules::{Attempt, NodeSet};
use redlock_core::{Fence, NodeResponse, Vote};

use crate::{fencing::world::Defect, state::Token};

/// The nodes, the network and the clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) nodes: Vec<Node>,
    /// In-flight requests, sorted.
    pub(crate) requests: Vec<Request>,
    /// In-flight replies that a client is waiting for, sorted.
    pub(crate) replies: Vec<Reply>,
    pub(crate) clients: [Client; 2],
    /// How many counters can still be lost.
    pub(crate) lost_counters: u8,
    /// How many keys can still be restored.
    pub(crate) restores: u8,
    pub(crate) counter_has_decreased: bool,
}

/// A node that follows the [`LockNode`](redlock_core::LockNode) contract, including fencing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Node {
    pub(crate) key: Key,
    pub(crate) counter: u8,
}

/// A node's key. Held and reserved keys can vanish at any point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Key {
    Free,
    Held(Token),
    /// Reserved for a waiter. The model doesn't track which one, since a reservation can change
    /// hands at any time.
    Reserved,
}

impl Node {
    /// Sets the key and increments the counter, unless the key is held or reserved.
    pub(crate) fn acquire(&mut self, token: Token, hint: u8) -> Response {
        match self.key {
            Key::Free => {
                self.key = Key::Held(token);
                self.counter = self.counter.max(hint) + 1;
                Response::Granted(self.counter)
            }
            Key::Held(holder) if holder == token => Response::Granted(self.counter),
            Key::Held(_) | Key::Reserved => Response::HeldByAnother(self.counter),
        }
    }

    /// Acquires a reserved key as if it were free.
    pub(crate) fn claim(&mut self, token: Token, hint: u8, defect: Option<Defect>) -> Response {
        let keeps_counter = defect == Some(Defect::ClaimKeepsFenceCounter);
        self.key = if keeps_counter {
            Key::Held(token)
        } else {
            Key::Free
        };
        self.acquire(token, hint)
    }

    /// Raises the counter if `token` holds the key.
    pub(crate) fn raise(&mut self, token: Token, fence: u8, defect: Option<Defect>) -> Response {
        match self.key {
            Key::Held(holder) if holder == token => {}
            _ if defect == Some(Defect::FenceRaisedForNonHolder) => {}
            Key::Held(_) | Key::Reserved => return Response::HeldByAnother(self.counter),
            Key::Free => return Response::NotHeld,
        }
        self.counter = self.counter.max(fence);
        Response::Granted(self.counter)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Request {
    pub(crate) node: u8,
    pub(crate) token: Token,
    pub(crate) operation: Operation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Operation {
    /// Acquires the lock and advances the counter past this value.
    Acquire(u8),
    /// Raises the counter to at least this value.
    Raise(u8),
}

/// A response paired with its request. If a request has several, the first to arrive wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Reply {
    pub(crate) request: Request,
    pub(crate) response: Response,
}

/// A node's vote, including its fence counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Response {
    Granted(u8),
    HeldByAnother(u8),
    NotHeld,
}

impl From<Response> for NodeResponse {
    fn from(response: Response) -> Self {
        let fence = |counter| Fence::new(u64::from(counter));
        Self::Vote(match response {
            Response::Granted(counter) => Vote::granted().with_fence(fence(counter)),
            Response::HeldByAnother(counter) => {
                Vote::held_by_another(None).with_fence(fence(counter))
            }
            Response::NotHeld => Vote::not_held(),
        })
    }
}

/// A client that drives the protocol rules the same way `Redlock` does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Client {
    /// The number of attempts so far.
    pub(crate) attempts: u8,
    pub(crate) running: Option<RunningAttempt>,
    /// The highest counter that the client has seen.
    pub(crate) hint: u8,
    pub(crate) locks: Vec<FencedLock>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RunningAttempt {
    pub(crate) attempt: Attempt,
    /// The highest fence issued before this attempt started.
    pub(crate) highest_before: u8,
    /// The value that the nodes were asked to raise their counters to.
    pub(crate) raised_to: Option<Fence>,
    /// The nodes that were asked to raise their counters. Those in `pending` haven't responded yet,
    /// and those in `confirmed` have confirmed the fence.
    pub(crate) asked: NodeSet,
    pub(crate) pending: NodeSet,
    pub(crate) confirmed: NodeSet,
    /// Whether the attempt has claimed a reservation.
    pub(crate) has_claimed: bool,
}

/// A lock that a client has acquired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FencedLock {
    pub(crate) fence: u8,
    /// The highest fence issued before the attempt started.
    pub(crate) highest_before: u8,
    /// Whether nodes had to raise their counters.
    pub(crate) needed_raise: bool,
    /// Whether the attempt claimed a reservation.
    pub(crate) has_claimed: bool,
}

impl State {
    /// Returns every lock acquired so far.
    pub(crate) fn locks(&self) -> impl Iterator<Item = &FencedLock> {
        self.clients.iter().flat_map(|client| &client.locks)
    }

    /// Returns whether a client is waiting for this request's response.
    pub(crate) fn awaits(&self, request: &Request) -> bool {
        let client = &self.clients[usize::from(request.token.client)];
        let node = usize::from(request.node);
        client.running.as_ref().is_some_and(|running| {
            client.attempts == request.token.attempt
                && match request.operation {
                    Operation::Acquire(_) => running.attempt.responses().pending().contains(node),
                    Operation::Raise(_) => running.pending.contains(node),
                }
        })
    }

    /// Hashes the parts of a node's state that can affect later events.
    fn node_hash(&self, node: usize) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.nodes[node].hash(&mut hasher);
        for request in self
            .requests
            .iter()
            .filter(|request| usize::from(request.node) == node)
        {
            (0_u8, request.token, request.operation).hash(&mut hasher);
        }
        for Reply { request, response } in &self.replies {
            if usize::from(request.node) == node {
                (1_u8, request.token, request.operation, response).hash(&mut hasher);
            }
        }
        for running in self
            .clients
            .iter()
            .filter_map(|client| client.running.as_ref())
        {
            running.attempt.responses().get(node).hash(&mut hasher);
            for nodes in [running.asked, running.pending, running.confirmed] {
                nodes.contains(node).hash(&mut hasher);
            }
        }
        hasher.finish()
    }
}

/// Symmetry reduction: states that differ only in node order hash equally, so the model checker
/// explores just one of them. [`assert_symmetry`](crate::explore::assert_symmetry) verifies that
/// this is sound.
impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (
            self.lost_counters,
            self.restores,
            self.counter_has_decreased,
        )
            .hash(hasher);
        for client in &self.clients {
            (client.attempts, client.hint, &client.locks).hash(hasher);
            let running = client.running.as_ref();
            running
                .map(|running| {
                    (
                        running.highest_before,
                        running.raised_to,
                        running.has_claimed,
                    )
                })
                .hash(hasher);
        }
        let mut nodes: Vec<u64> = (0..self.nodes.len())
            .map(|node| self.node_hash(node))
            .collect();
        nodes.sort_unstable();
        nodes.hash(hasher);
    }
}
