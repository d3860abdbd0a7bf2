//! The events that are possible in each state, and their effects.

use redlock_core::{Delivery, Failure, FailureKind, NodeResponse};
use stateright::{Model, Property};

use crate::{
    defects::Defect,
    properties,
    state::{Answer, Call, Cleanup, Client, Node, Operation, Phase, Stage, State, token},
    world::{Data, Order, World},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// One time unit passes.
    Tick,
    /// A client starts an attempt.
    Start(usize),
    /// The node timeout of an attempt expires.
    TimeOut(usize),
    /// A client gives up an attempt.
    Cancel(usize),
    /// A client starts to extend its lock.
    Extend(usize),
    /// The node timeout of an extension expires.
    ExtensionTimeOut(usize),
    /// A client releases its lock.
    Release(usize),
    /// A client stops for good.
    Crash(usize),
    /// A node receives a request.
    Deliver {
        call: Call,
        expiry: Expiry,
        repetition: Repetition,
        handover: Handover,
    },
    /// A client receives an answer.
    Answer(Call),
    /// A client learns that a request has failed.
    Fail(Call, Failed),
    /// A node restarts.
    Restart(usize),
}

/// Whether a reservation, or a key that is old enough to expire, is gone when a request arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    NotExpired,
    Expired,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repetition {
    Once,
    /// The node will receive the same request again.
    AgainLater,
}

/// What a node's waiting queue does with a request. The model has no tickets: it explores every
/// decision that a queue could make.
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
    /// The request was not sent, and the client knows this.
    NotSent,
    /// The request or the answer was lost.
    Lost,
    /// The request will still arrive.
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
        // Before the first attempt and after the last one, the time makes no difference.
        let has_begun = state.clients[0].attempts > 0;
        let has_ended = state.is_quiet()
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
                repetition,
                handover,
            } => {
                state.remove(call);
                if repetition == Repetition::AgainLater {
                    state.faults.duplicates -= 1;
                    state.calls.push(Call {
                        stage: Stage::Unawaited,
                        ..call
                    });
                }
                self.deliver(&mut state, call, expiry, handover);
            }
            Event::Answer(call) => {
                state.remove(call);
                if let Stage::Answered(answer) = call.stage {
                    self.answered(&mut state, call, answer.into());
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

/// What can happen next.
impl World {
    fn client_events(&self, state: &State, i: usize, events: &mut Vec<Event>) {
        let Client {
            attempts, phase, ..
        } = &state.clients[i];
        match phase {
            // Client 0 always starts first. The other order is symmetric and adds no new behaviour.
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
        if let Stage::Answered(_) = call.stage {
            events.push(Event::Answer(call));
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
                repetition: Repetition::Once,
                handover,
            });
            if state.faults.duplicates > 0 {
                let repetition = Repetition::AgainLater;
                events.push(Event::Deliver {
                    call,
                    expiry,
                    repetition,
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

    /// Whether this request can be delivered now. Unless requests arrive in
    /// [any order](Order::Any), the acquire is delivered first, and a release comes after all
    /// requests that restore the key.
    fn can_arrive(&self, state: &State, call: &Call) -> bool {
        let must_arrive_first = |other: &Call| {
            (other.operation == Operation::Acquire
                || (other.operation.sets_key() && call.operation == Operation::Release))
                && other.node == call.node
                && other.token == call.token
                && !matches!(other.stage, Stage::Answered(_))
        };
        self.order == Order::Any
            || call.operation.sets_key()
            || !state.calls.iter().any(must_arrive_first)
    }
}

/// What happens in the network and on the nodes.
impl World {
    fn deliver(&self, state: &mut State, call: Call, expiry: Expiry, handover: Handover) {
        let node = &mut state.nodes[usize::from(call.node)];
        if expiry == Expiry::Expired {
            node.clear();
        }
        let token = self.stored_token(call.token);
        let answer = match call.operation {
            operation if operation.sets_key() && node.quarantined_until > 0 => Answer::Quarantined,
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
                stage: Stage::Answered(answer),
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
        self.answered(state, call, NodeResponse::Failed(failure));
    }

    /// Restarts a node. All its connections are closed, so requests and answers are lost.
    fn restart(&self, state: &mut State, i: usize) {
        state.faults.restarts -= 1;
        if self.data == Data::Lost {
            state.nodes[i] = Node {
                quarantined_until: state.now + self.quarantine,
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
                    Stage::Answered(_) => continue,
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

    /// Whether a request to extend or release a key has no effect, whenever it arrives: the node
    /// has no such key, and no request that could set it is under way.
    fn has_no_effect(&self, state: &State, call: &Call) -> bool {
        let deletes_other_keys = matches!(
            self.defect,
            Some(Defect::TokenReused | Defect::UnconditionalDelete)
        );
        let key = state.nodes[usize::from(call.node)].key;
        let sets_the_key = |other: &Call| {
            other.operation.sets_key()
                && (other.node, other.token) == (call.node, call.token)
                && !matches!(other.stage, Stage::Answered(_))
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
        self.calls.remove(index.expect("a call that is under way"));
    }

    /// Whether the client waits for this call, and the answer can still make a difference.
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
            Stage::Answered(answer) => !NodeResponse::from(answer).may_have_key(),
            Stage::Awaited | Stage::Unawaited => false,
        };
        call.operation.sets_key()
            && !leaves_no_key
            && client.cleanups.iter().any(|cleanup| cleanup.awaits(call))
    }
}
