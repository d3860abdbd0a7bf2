//! The fencing model's transitions: which events are enabled in each state, and what they do.

use std::{mem, time::Duration};

use redlock_core::rules::{Attempt, AttemptProgress, Drift, NodeSet, Quorum, Timing};
use redlock_core::{Fence, Moment, NodeResponse, Ttl};
use stateright::{Model, Property};

use crate::{
    fencing::{
        state::{
            Client, FencedLock, Key, Node, Operation, Reply, Request, Response, RunningAttempt,
            State,
        },
        world::{self, Requests, World},
    },
    state::token,
};

/// This model has no clock, so every event happens at the same instant.
const NOW: Moment = Moment::ORIGIN;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// A client starts an attempt.
    Start(usize),
    /// An attempt's node timeout elapses.
    TimeOut(usize),
    /// A node receives a request.
    Deliver(Request),
    /// An acquire request reaches a reserved node and claims the reservation.
    Claim(Request),
    /// A client receives a response.
    Receive(Reply),
    /// A node's key or reservation expires, is released or is deleted.
    RemoveKey(usize),
    /// A release replaces the key on a node with a reservation.
    Reserve(usize),
    /// A holder restores its key on a free node. This can happen any time after the grant,
    /// regardless of how its extensions turned out.
    Restore { client: usize, node: usize },
    /// A node loses its counter.
    LoseCounter(usize),
}

impl Model for World {
    type State = State;
    type Action = Event;

    fn init_states(&self) -> Vec<State> {
        let client = Client {
            attempts: 0,
            running: None,
            hint: 0,
            locks: vec![],
        };
        vec![State {
            nodes: self
                .counters
                .iter()
                .map(|&counter| Node {
                    key: Key::Free,
                    counter,
                })
                .collect(),
            requests: vec![],
            replies: vec![],
            clients: [client.clone(), client],
            lost_counters: self.lost_counters,
            restores: self.restores,
            counter_has_decreased: false,
        }]
    }

    fn actions(&self, state: &State, events: &mut Vec<Event>) {
        for (i, client) in state.clients.iter().enumerate() {
            // Skip the timeout on a client's last attempt, since it can't affect other clients.
            let has_attempts_left = client.attempts < self.attempts[i];
            // Client 0 always starts first. When both clients have the same number of attempts, the
            // opposite order is symmetric.
            let may_start = i == 0 || state.clients[0].attempts > 0;
            match &client.running {
                None if has_attempts_left && may_start => events.push(Event::Start(i)),
                Some(_) if has_attempts_left => events.push(Event::TimeOut(i)),
                _ => {}
            }
        }
        events.extend(state.requests.iter().copied().map(Event::Deliver));
        let claims = state.requests.iter().filter(|request| {
            matches!(request.operation, Operation::Acquire(_))
                && state.nodes[usize::from(request.node)].key == Key::Reserved
        });
        events.extend(claims.copied().map(Event::Claim));
        events.extend(state.replies.iter().copied().map(Event::Receive));
        for (i, node) in state.nodes.iter().enumerate() {
            if node.key != Key::Free {
                events.push(Event::RemoveKey(i));
            }
            if self.reserves_keys && matches!(node.key, Key::Held(_)) {
                events.push(Event::Reserve(i));
            }
            if state.restores > 0 && node.key == Key::Free {
                let has_lock = |client: &usize| !state.clients[*client].locks.is_empty();
                let holders = (0..state.clients.len()).filter(has_lock);
                events.extend(holders.map(|client| Event::Restore { client, node: i }));
            }
            if state.lost_counters > 0 && node.counter > 0 {
                events.push(Event::LoseCounter(i));
            }
        }
    }

    fn next_state(&self, last: &State, event: Event) -> Option<State> {
        let mut state = last.clone();
        match event {
            Event::Start(client) => self.start(&mut state, client),
            Event::TimeOut(client) => {
                if let Some(running) = &mut state.clients[client].running {
                    let progress = running.attempt.on_timeout(NOW);
                    state.progress(client, progress);
                }
            }
            Event::Deliver(request) => self.deliver(&mut state, request),
            Event::Claim(request) => self.claim(&mut state, request),
            Event::Receive(reply) => state.on_response(reply),
            Event::RemoveKey(node) => state.nodes[node].key = Key::Free,
            Event::Reserve(node) => state.nodes[node].key = Key::Reserved,
            Event::Restore { client, node } => {
                // In worlds with restored keys, each client makes one attempt.
                let fence = state.clients[client].locks[0].fence;
                state.restores -= 1;
                state.nodes[node].acquire(token(client, 1), fence - 1);
            }
            Event::LoseCounter(node) => {
                state.lost_counters -= 1;
                state.nodes[node].counter = 0;
            }
        }
        let mut nodes = last.nodes.iter().zip(&state.nodes);
        state.counter_has_decreased |= nodes.any(|(before, after)| after.counter < before.counter);
        state.simplify();
        let is_explored = state
            .nodes
            .iter()
            .all(|node| node.counter <= self.max_counter);
        (is_explored && state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        world::properties()
    }
}

impl World {
    fn start(&self, state: &mut State, i: usize) {
        let quorum = Quorum::new(self.counters.len()).expect("at least one node");
        let ttl = Ttl::new(Duration::from_secs(10)).expect("a valid constant");
        let timing = Timing::new(Drift::default());
        let highest_before = state
            .locks()
            .map(|lock| lock.fence)
            .max()
            .unwrap_or_default();
        let client = &mut state.clients[i];
        client.attempts += 1;
        client.running = Some(RunningAttempt {
            attempt: Attempt::start(quorum, ttl, timing, NOW).fenced(),
            highest_before,
            raised_to: None,
            asked: NodeSet::EMPTY,
            pending: NodeSet::EMPTY,
            confirmed: NodeSet::EMPTY,
            has_claimed: false,
        });
        let operation = Operation::Acquire(client.hint);
        state.send(i, quorum.all(), operation);
    }

    fn deliver(&self, state: &mut State, request: Request) {
        let node = &mut state.nodes[usize::from(request.node)];
        let response = match request.operation {
            Operation::Acquire(hint) => node.acquire(request.token, hint),
            Operation::Raise(fence) => node.raise(request.token, fence, self.defect),
        };
        self.reply(state, Reply { request, response });
    }

    fn claim(&self, state: &mut State, request: Request) {
        let Request {
            node,
            token,
            operation: Operation::Acquire(hint),
        } = request
        else {
            return;
        };
        let response = state.nodes[usize::from(node)].claim(token, hint, self.defect);
        if state.awaits(&request)
            && let Some(running) = &mut state.clients[usize::from(token.client)].running
        {
            running.has_claimed = true;
        }
        self.reply(state, Reply { request, response });
    }

    /// Completes a request that a node has executed.
    fn reply(&self, state: &mut State, reply: Reply) {
        if self.requests == Requests::Once {
            state.requests.retain(|other| *other != reply.request);
        }
        if self.requests == Requests::Once || self.can_help(reply) {
            state.replies.push(reply);
        }
    }

    /// Returns whether a reply can help the client acquire the lock. Worlds with duplicate requests
    /// discard all other replies, which eliminates most states. This is sound because the client
    /// can take the same steps without them.
    fn can_help(&self, reply: Reply) -> bool {
        match (reply.request.operation, reply.response) {
            (Operation::Acquire(_), Response::Granted(_)) => true,
            (Operation::Raise(fence), Response::Granted(counter)) => counter == fence,
            _ => false,
        }
    }
}

impl State {
    fn on_response(&mut self, Reply { request, response }: Reply) {
        let i = usize::from(request.token.client);
        let node = usize::from(request.node);
        let Some(running) = &mut self.clients[i].running else {
            return;
        };
        let vote = NodeResponse::from(response);
        let progress = match request.operation {
            Operation::Acquire(_) => running.attempt.on_response(node, vote, NOW),
            Operation::Raise(fence) => {
                running.pending.remove(node);
                if response == Response::Granted(fence) {
                    running.confirmed.insert(node);
                }
                running.attempt.on_raise_response(node, vote, NOW)
            }
        };
        self.progress(i, progress);
    }

    fn progress(&mut self, i: usize, progress: AttemptProgress) {
        let client = &mut self.clients[i];
        match progress {
            AttemptProgress::Undecided => {}
            AttemptProgress::RaiseFence(nodes, fence) => {
                let running = client.running.as_mut().expect("attempt should be running");
                running.raised_to = Some(fence);
                running.asked = running.asked.union(nodes);
                running.pending = running.pending.union(nodes);
                self.send(i, nodes, Operation::Raise(to_counter(fence)));
            }
            AttemptProgress::Granted(lock) => {
                let running = client.running.take().expect("attempt should be running");
                let fence = to_counter(lock.fence().expect("lock should be fenced"));
                client.hint = client.hint.max(fence);
                client.locks.push(FencedLock {
                    fence,
                    highest_before: running.highest_before,
                    needed_raise: running.raised_to.is_some(),
                    has_claimed: running.has_claimed,
                });
            }
            AttemptProgress::Failed(_) => {
                let running = client.running.take().expect("attempt should be running");
                let responses = running.attempt.responses().iter();
                let highest = responses.filter_map(|response| response.fence()).max();
                let highest = highest.unwrap_or_default();
                client.hint = client.hint.max(to_counter(highest));
            }
        }
    }

    fn send(&mut self, client: usize, nodes: NodeSet, operation: Operation) {
        let token = token(client, self.clients[client].attempts);
        let request = |node| Request {
            node: node as u8,
            token,
            operation,
        };
        self.requests.extend(nodes.iter().map(request));
    }

    /// Drops replies that no client is waiting for.
    fn simplify(&mut self) {
        let mut replies = mem::take(&mut self.replies);
        replies.retain(|reply| self.awaits(&reply.request));
        replies.sort_unstable();
        replies.dedup();
        self.replies = replies;
        self.requests.sort_unstable();
    }
}

fn to_counter(fence: Fence) -> u8 {
    u8::try_from(fence.get()).expect("fence should fit in a u8")
}
