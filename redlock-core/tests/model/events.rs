//! The model's transitions: which events are enabled in each state, and what they do.

use redlock_core::{Delivery, Failure, FailureKind, NodeResponse};
use stateright::{Model, Property};

use crate::{
    defects::Defect,
    properties,
    state::{Call, Cleanup, Client, Node, Operation, Phase, Response, Stage, State, token},
    world::{Data, Order, World},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// One time unit passes.
    Tick,
    /// A client starts an attempt.
    Start(usize),
    /// An attempt's node timeout elapses.
    TimeOut(usize),
    /// A client cancels its attempt.
    Cancel(usize),
    /// A client starts extending its lock.
    Extend(usize),
    /// An extension's node timeout elapses.
    ExtensionTimeOut(usize),
    /// A client releases its lock.
    Release(usize),
    /// A client crashes and never recovers.
    Crash(usize),
    /// A node receives a request.
    Deliver {
        call: Call,
        expiry: Expiry,
        duplication: Duplication,
        handover: Handover,
    },
    /// A client receives a response.
    Receive(Call),
    /// A client learns that a request has failed.
    Fail(Call, Failed),
    /// A node restarts.
    Restart(usize),
}

/// Whether the node's key or reservation expires just before a request arrives. Keys can only
/// expire once they're old enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    NotExpired,
    Expired,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Duplication {
    Once,
    /// The node will receive the same request again.
    AgainLater,
}

/// How a node's wait queue handles a request. Instead of tracking tickets, the model explores every
/// decision the queue could make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handover {
    /// A release deletes the key, and a reserved node refuses an acquire.
    None,
    /// A release replaces the key with a reservation.
    Reserve,
    /// An acquire replaces the reservation with its key.
    Claim,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failed {
    /// The client knows that the request was never sent.
    NotSent,
    /// The request or its response was lost.
    Lost,
    /// The request is still in flight and will arrive later.
    Delayed,
}

impl Model for World {
    type State = State;
    type Action = Event;

    fn init_states(&self) -> Vec<State> {
        let client = Client {
            attempts: 0,
            phase: Phase::Idle,
            cleanups: vec![],
        };
        vec![State {
            now: 0,
            nodes: vec![Node::EMPTY; self.nodes],
            calls: vec![],
            clients: [client.clone(), client],
            faults: self.faults,
            violation: None,
        }]
    }

    fn actions(&self, state: &State, events: &mut Vec<Event>) {
        if state.violation.is_some() {
            return;
        }
        // Time is irrelevant before the first attempt and after the last.
        let has_begun = state.clients[0].attempts > 0;
        let has_ended = state.is_quiescent()
            && state
                .clients
                .iter()
                .zip(self.attempts)
                .all(|(client, limit)| client.attempts == limit);
        if has_begun && !has_ended && state.now < self.end {
            events.push(Event::Tick);
        }
        for client in 0..state.clients.len() {
            self.client_events(state, client, events);
        }
        for (i, &call) in state.calls.iter().enumerate() {
            if i == 0 || state.calls[i - 1] != call {
                self.call_events(state, call, events);
            }
        }
        if state.faults.restarts > 0 && has_begun && !has_ended {
            events.extend((0..self.nodes).map(Event::Restart));
        }
    }

    fn next_state(&self, last: &State, event: Event) -> Option<State> {
        let mut state = last.clone();
        match event {
            Event::Tick => state.now += 1,
            Event::Start(client) => self.start(&mut state, client),
            Event::TimeOut(client) => self.time_out(&mut state, client),
            Event::Cancel(client) => self.cancel(&mut state, client),
            Event::Extend(client) => self.extend(&mut state, client),
            Event::ExtensionTimeOut(client) => self.extension_time_out(&mut state, client),
            Event::Release(client) => self.release(&mut state, client),
            Event::Crash(client) => {
                state.faults.crashes -= 1;
                state.clients[client].phase = Phase::Crashed;
                state.clients[client].cleanups.clear();
            }
            Event::Deliver {
                call,
                expiry,
                duplication,
                handover,
            } => {
                state.remove(call);
                if duplication == Duplication::AgainLater {
                    state.faults.duplicates -= 1;
                    state.calls.push(Call {
                        stage: Stage::Unawaited,
                        ..call
                    });
                }
                self.deliver(&mut state, call, expiry, handover);
            }
            Event::Receive(call) => {
                state.remove(call);
                if let Stage::Responded(response) = call.stage {
                    self.on_response(&mut state, call, response.into());
                }
            }
            Event::Fail(call, failed) => {
                state.faults.losses -= 1;
                state.remove(call);
                if failed == Failed::Delayed {
                    state.calls.push(Call {
                        stage: Stage::Unawaited,
                        ..call
                    });
                }
                self.fail(&mut state, call, failed);
            }
            Event::Restart(node) => self.restart(&mut state, node),
        }
        self.simplify(&mut state);
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        properties::all()
    }
}

/// Event generation.
impl World {
    fn client_events(&self, state: &State, i: usize, events: &mut Vec<Event>) {
        let Client {
            attempts, phase, ..
        } = &state.clients[i];
        match phase {
            // Client 0 always starts first. The opposite order is symmetric and adds no new
            // behavior.
            Phase::Idle if i > 0 && state.clients[0].attempts == 0 => {}
            Phase::Idle if *attempts < self.attempts[i] => events.push(Event::Start(i)),
            Phase::Idle | Phase::Crashed => {}
            Phase::Acquiring(_) => events.extend([Event::TimeOut(i), Event::Cancel(i)]),
            Phase::Holding {
                extension,
                extensions,
                ..
            } => {
                events.push(Event::Release(i));
                if extension
                    .as_ref()
                    .is_some_and(|running| !running.is_decided)
                {
                    events.push(Event::ExtensionTimeOut(i));
                } else if *extensions < self.extensions {
                    events.push(Event::Extend(i));
                }
            }
        }
        if state.faults.crashes > 0 && *phase != Phase::Crashed && *attempts > 0 {
            events.push(Event::Crash(i));
        }
    }

    fn call_events(&self, state: &State, call: Call, events: &mut Vec<Event>) {
        if let Stage::Responded(_) = call.stage {
            events.push(Event::Receive(call));
        } else if self.can_arrive(state, &call) {
            self.delivery_events(state, call, events);
        }
        if state.faults.losses == 0 {
            return;
        }
        if call.stage != Stage::Unawaited || call.operation == Operation::Release {
            events.push(Event::Fail(call, Failed::Lost));
        }
        if call.stage == Stage::Awaited {
            if call.operation.sets_key() {
                events.push(Event::Fail(call, Failed::NotSent));
            }
            if self.delayed_requests {
                events.push(Event::Fail(call, Failed::Delayed));
            }
        }
    }

    fn delivery_events(&self, state: &State, call: Call, events: &mut Vec<Event>) {
        let node = &state.nodes[usize::from(call.node)];
        let is_holder = node
            .key
            .is_some_and(|key| key.token == self.stored_token(call.token));
        let mut deliver = |expiry, handover| {
            events.push(Event::Deliver {
                call,
                expiry,
                duplication: Duplication::Once,
                handover,
            });
            if state.faults.duplicates > 0 {
                let duplication = Duplication::AgainLater;
                events.push(Event::Deliver {
                    call,
                    expiry,
                    duplication,
                    handover,
                });
            }
        };
        deliver(Expiry::NotExpired, Handover::None);
        if node.may_have_expired() {
            deliver(Expiry::Expired, Handover::None);
        }
        if call.operation == Operation::Release && is_holder && self.reserves_keys {
            deliver(Expiry::NotExpired, Handover::Reserve);
        }
        let may_have_ticket = matches!(
            call.operation,
            Operation::Acquire | Operation::RestoreWithTicket(_)
        );
        if may_have_ticket && node.is_reserved {
            deliver(Expiry::NotExpired, Handover::Claim);
        }
    }

    /// Returns whether this request can be delivered now. Unless the world allows
    /// [reordering](Order::Any), the acquire arrives first, and a release arrives after any key
    /// restores.
    fn can_arrive(&self, state: &State, call: &Call) -> bool {
        let must_arrive_first = |other: &Call| {
            (other.operation == Operation::Acquire
                || (other.operation.sets_key() && call.operation == Operation::Release))
                && other.node == call.node
                && other.token == call.token
                && !matches!(other.stage, Stage::Responded(_))
        };
        self.order == Order::Any
            || call.operation.sets_key()
            || !state.calls.iter().any(must_arrive_first)
    }
}

/// Network and node behavior.
impl World {
    fn deliver(&self, state: &mut State, call: Call, expiry: Expiry, handover: Handover) {
        let node = &mut state.nodes[usize::from(call.node)];
        if expiry == Expiry::Expired {
            node.clear();
        }
        let token = self.stored_token(call.token);
        let response = match call.operation {
            operation if operation.sets_key() && node.quarantined_until > 0 => {
                Response::Quarantined
            }
            Operation::Acquire if node.is_paused => Response::Quarantined,
            Operation::Acquire if handover == Handover::Claim => {
                node.claim(token, self.expiry(state.now, self.validity), self.defect)
            }
            Operation::Acquire => node.acquire(token, self.expiry(state.now, self.validity)),
            Operation::RestoreWithTicket(ttl) if handover == Handover::Claim => {
                node.claim(token, state.now + ttl, self.defect)
            }
            Operation::RestoreKey(ttl) | Operation::RestoreWithTicket(ttl) => {
                node.acquire(token, state.now + ttl)
            }
            Operation::Extend | Operation::EarlierExtend => {
                let expires_at = self.expiry(state.now, self.extended_validity);
                node.extend(token, expires_at, self.defect)
            }
            Operation::Release if handover == Handover::Reserve => node.reserve(),
            Operation::Release => node.release(token, self.defect),
        };
        if call.stage == Stage::Awaited {
            state.calls.push(Call {
                stage: Stage::Responded(response),
                ..call
            });
        }
    }

    fn fail(&self, state: &mut State, call: Call, failed: Failed) {
        let delivery = match failed {
            Failed::NotSent => Delivery::NotSent,
            Failed::Lost | Failed::Delayed => Delivery::Unknown,
        };
        let failure = Failure::new(FailureKind::Closed, delivery);
        self.on_response(state, call, NodeResponse::Failed(failure));
    }

    /// Restarts a node, closing its connections and dropping all in-flight requests and responses.
    fn restart(&self, state: &mut State, i: usize) {
        state.faults.restarts -= 1;
        if self.data == Data::Lost {
            state.nodes[i] = Node {
                quarantined_until: state.now + self.quarantine,
                is_paused: self.pauses,
                ..Node::EMPTY
            };
        }
        let (lost, remaining): (Vec<Call>, _) = state
            .calls
            .iter()
            .partition(|call| usize::from(call.node) == i);
        state.calls = remaining;
        for call in lost {
            if call.operation == Operation::Release || call.stage != Stage::Unawaited {
                self.fail(state, call, Failed::Lost);
            }
        }
    }
}

/// Keeps the state space small by discarding details that cannot affect later events.
impl World {
    fn simplify(&self, state: &mut State) {
        for node in &mut state.nodes {
            if let Some(key) = &mut node.key
                && key.expires_at <= state.now
            {
                key.expires_at = 0;
            }
            if node.quarantined_until <= state.now {
                node.quarantined_until = 0;
            }
        }
        for mut call in std::mem::take(&mut state.calls) {
            let is_awaited = call.operation == Operation::Release
                || call.stage == Stage::Unawaited
                || state.awaits(&call);
            if !is_awaited {
                match call.stage {
                    Stage::Responded(_) => continue,
                    Stage::Awaited | Stage::Unawaited => call.stage = Stage::Unawaited,
                }
            }
            state.calls.push(call);
        }
        let useful = state
            .calls
            .iter()
            .filter(|call| !self.has_no_effect(state, call));
        state.calls = useful.copied().collect();
        state.calls.sort_unstable();
        let calls = &state.calls;
        for client in &mut state.clients {
            client.cleanups.retain(|Cleanup { token, .. }| {
                calls
                    .iter()
                    .filter(|call| call.token == *token)
                    .any(|call| {
                        call.operation == Operation::Release || call.stage != Stage::Unawaited
                    })
            });
        }
    }

    /// Returns whether an extend or release is a no-op regardless of when it arrives, because the
    /// node doesn't have the key and no in-flight request could set it.
    fn has_no_effect(&self, state: &State, call: &Call) -> bool {
        let deletes_other_keys = matches!(
            self.defect,
            Some(Defect::TokenReused | Defect::UnconditionalDelete)
        );
        let key = state.nodes[usize::from(call.node)].key;
        let sets_the_key = |other: &Call| {
            other.operation.sets_key()
                && (other.node, other.token) == (call.node, call.token)
                && !matches!(other.stage, Stage::Responded(_))
        };
        !call.operation.sets_key()
            && call.stage == Stage::Unawaited
            && !deletes_other_keys
            && key.is_none_or(|key| key.token != call.token)
            && !state.calls.iter().any(sets_the_key)
    }
}

impl State {
    fn remove(&mut self, call: Call) {
        let index = self.calls.iter().position(|other| *other == call);
        self.calls.remove(index.expect("call should be in flight"));
    }

    /// Returns whether the client is waiting for this call and the response still matters.
    fn awaits(&self, call: &Call) -> bool {
        let i = usize::from(call.token.client);
        let client = &self.clients[i];
        if call.token == token(i, client.attempts) {
            match &client.phase {
                Phase::Acquiring(_) => return true,
                Phase::Holding { extension, .. } => {
                    return call.operation.sets_key() || extension.is_some();
                }
                Phase::Idle | Phase::Crashed => {}
            }
        }
        let leaves_no_key = match call.stage {
            Stage::Responded(response) => !NodeResponse::from(response).may_have_key(),
            Stage::Awaited | Stage::Unawaited => false,
        };
        call.operation.sets_key()
            && !leaves_no_key
            && client.cleanups.iter().any(|cleanup| cleanup.awaits(call))
    }
}
