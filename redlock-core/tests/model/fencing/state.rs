//! The state of a world with fencing tokens between two events.

use std::hash::{DefaultHasher, Hash, Hasher};

use redlock_core::rules::{Attempt, NodeSet};
use redlock_core::{Fence, NodeResponse, Vote};

use crate::{fencing::world::Defect, state::Token};

/// The nodes, the network and the clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) nodes: Vec<Node>,
    /// The requests that a node may still receive, sorted.
    pub(crate) requests: Vec<Request>,
    /// The answers that a client waits for, sorted.
    pub(crate) replies: Vec<Reply>,
    pub(crate) clients: [Client; 2],
    /// How many counters can still be lost.
    pub(crate) lost_counters: u8,
    /// How many keys can still be restored.
    pub(crate) restores: u8,
    pub(crate) counter_has_decreased: bool,
}

/// A node that supports fencing and keeps the contract of [`LockNode`](redlock_core::LockNode).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Node {
    pub(crate) key: Key,
    pub(crate) counter: u8,
}

/// The key on a node. A token or a reservation can disappear at any moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Key {
    Free,
    Held(Token),
    /// Reserved for a waiter. The reservation can be passed on at any time, so the model does not
    /// store the waiter.
    Reserved,
}

impl Node {
    /// Sets the key and increases the counter, unless the key is held or reserved.
    pub(crate) fn acquire(&mut self, token: Token, hint: u8) -> Answer {
        match self.key {
            Key::Free => {
                self.key = Key::Held(token);
                self.counter = self.counter.max(hint) + 1;
                Answer::Granted(self.counter)
            }
            Key::Held(holder) if holder == token => Answer::Granted(self.counter),
            Key::Held(_) | Key::Reserved => Answer::HeldByAnother(self.counter),
        }
    }

    /// Acquires a reserved key as if it were free.
    pub(crate) fn claim(&mut self, token: Token, hint: u8, defect: Option<Defect>) -> Answer {
        let keeps_counter = defect == Some(Defect::ClaimKeepsFenceCounter);
        self.key = if keeps_counter {
            Key::Held(token)
        } else {
            Key::Free
        };
        self.acquire(token, hint)
    }

    /// Raises the counter, if the key has this token.
    pub(crate) fn raise(&mut self, token: Token, fence: u8, defect: Option<Defect>) -> Answer {
        match self.key {
            Key::Held(holder) if holder == token => {}
            _ if defect == Some(Defect::FenceRaisedForNonHolder) => {}
            Key::Held(_) | Key::Reserved => return Answer::HeldByAnother(self.counter),
            Key::Free => return Answer::NotHeld,
        }
        self.counter = self.counter.max(fence);
        Answer::Granted(self.counter)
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
    /// Acquires the lock. The counter becomes larger than this value.
    Acquire(u8),
    /// Raises the counter to at least this value.
    Raise(u8),
}

/// The answer to a request. If there are several, the client uses the first one that arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Reply {
    pub(crate) request: Request,
    pub(crate) answer: Answer,
}

/// An answer, with the node's counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Answer {
    Granted(u8),
    HeldByAnother(u8),
    NotHeld,
}

impl From<Answer> for NodeResponse {
    fn from(answer: Answer) -> Self {
        let fence = |counter| Fence::new(u64::from(counter));
        Self::Vote(match answer {
            Answer::Granted(counter) => Vote::granted().with_fence(fence(counter)),
            Answer::HeldByAnother(counter) => {
                Vote::held_by_another(None).with_fence(fence(counter))
            }
            Answer::NotHeld => Vote::not_held(),
        })
    }
}

/// A client that applies the protocol rules as `Redlock` does.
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
    /// The highest fence of all locks before this attempt.
    pub(crate) highest_before: u8,
    /// The fence to which the client asked nodes to raise their counters.
    pub(crate) raised_to: Option<Fence>,
    /// The nodes that were asked to raise their counters. The next two fields hold the nodes that
    /// have yet to answer, and the nodes that confirmed the fence.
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
    /// The highest fence of all locks before the attempt started.
    pub(crate) highest_before: u8,
    /// Whether nodes had to raise their counters.
    pub(crate) needed_raise: bool,
    /// Whether the attempt claimed a reservation.
    pub(crate) has_claimed: bool,
}

impl State {
    /// All locks that were ever acquired.
    pub(crate) fn locks(&self) -> impl Iterator<Item = &FencedLock> {
        self.clients.iter().flat_map(|client| &client.locks)
    }

    /// Whether a client waits for the answer to this request.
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
    fn hash_of_node(&self, node: usize) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.nodes[node].hash(&mut hasher);
        for request in self
            .requests
            .iter()
            .filter(|request| usize::from(request.node) == node)
        {
            (0_u8, request.token, request.operation).hash(&mut hasher);
        }
        for Reply { request, answer } in &self.replies {
            if usize::from(request.node) == node {
                (1_u8, request.token, request.operation, answer).hash(&mut hasher);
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

/// States have the same hash if they differ only in the order of the nodes. The model checker
/// explores only one of them. [`check_symmetry`](crate::explore::check_symmetry) checks that this
/// misses nothing.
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
            .map(|node| self.hash_of_node(node))
            .collect();
        nodes.sort_unstable();
        nodes.hash(hasher);
    }
}
