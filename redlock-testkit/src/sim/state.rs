//! The time, tasks, events and clients of a simulation: [`SimState`].

use std::{
    collections::BTreeMap,
    sync::Arc,
    task::Waker,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures::future::BoxFuture;
use redlock_core::Moment;

use super::{
    event_log::EventLog,
    ready_queue::{TaskId, TaskWaker},
};
use crate::{
    clock::{ClockRate, ServerTime, SteppableClock},
    random::SimRandom,
};

/// The mutable state of a simulation.
pub(super) struct SimState {
    now: Moment,
    steps: u64,
    pub(super) tasks: Vec<Option<Task>>,
    /// Sorted by time. Events at the same time are in a random order.
    events: BTreeMap<EventKey, Event>,
    /// How many events were added.
    event_count: u64,
    clients: Vec<ClientState>,
    /// The wall clock of every client that hasn't set its own.
    wall_clock: WallClock,
    pub(super) step_time: Duration,
    /// The probability that a client stalls after reading its clock, and the maximum stall
    /// duration.
    pub(super) stalls: (f64, Duration),
    /// The total time spent in stalls.
    pub(super) stalled: Duration,
    pub(super) log: EventLog,
    pub(super) closed: bool,
}

/// An index into the clients, which are never removed.
pub(super) type ClientId = usize;

/// Identifies an event, and orders it among the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EventKey {
    at: Moment,
    /// A random tiebreaker for simultaneous events.
    rank: u64,
    /// A unique sequence number.
    pub(super) number: u64,
}

/// What a step runs. The discriminant is included in the log hash.
#[derive(Clone, Copy)]
pub(super) enum StepKind {
    Task = 0,
    Event = 1,
}

pub(super) struct Task {
    pub(super) client: ClientId,
    /// `None` while the task is polled, and for the main task of `block_on`.
    pub(super) future: Option<BoxFuture<'static, ()>>,
    pub(super) waker: Arc<TaskWaker>,
}

pub(super) enum Event {
    Wake(Waker),
    Call(Box<dyn FnOnce() + Send>),
    Unfreeze(ClientId),
}

/// A wall clock that showed `reading` at the true time `set_at`.
#[derive(Clone, Copy)]
struct WallClock {
    set_at: Moment,
    reading: SystemTime,
}

struct ClientState {
    clock: SteppableClock,
    wall_clock: Option<WallClock>,
    frozen_until: Option<Moment>,
    /// Tasks that became ready while the client was frozen.
    deferred: Vec<TaskId>,
}

impl SimState {
    pub(super) fn new() -> Self {
        let now = Moment::from_duration(START);
        let mut state = Self {
            now,
            steps: 0,
            tasks: Vec::new(),
            events: BTreeMap::new(),
            event_count: 0,
            clients: Vec::new(),
            wall_clock: WallClock {
                set_at: Moment::ORIGIN,
                reading: UNIX_EPOCH,
            },
            step_time: Duration::ZERO,
            stalls: (0.0, Duration::ZERO),
            stalled: Duration::ZERO,
            log: EventLog::new(),
            closed: false,
        };
        let main = state.add_client();
        debug_assert_eq!(main, MAIN_CLIENT);
        state
    }

    pub(super) fn move_to(&mut self, moment: Moment) {
        self.now = self.now.max(moment);
    }

    /// Counts and logs a step, and advances the clock by the time that it takes.
    pub(super) fn begin_step(&mut self, random: &SimRandom, kind: StepKind, id: u64) {
        self.steps += 1;
        if !self.step_time.is_zero() {
            let elapsed = random.between(Duration::ZERO, self.step_time);
            self.now = self.now.saturating_add(elapsed);
        }
        let now = u64::try_from(self.now.since_origin().as_nanos()).unwrap_or(u64::MAX);
        self.log.hash_numbers([kind as u64, id, now]);
    }

    /// Schedules an event. An event that would never fire is returned, so that the caller can drop
    /// it after unlocking the state.
    pub(super) fn add_event(
        &mut self,
        at: Moment,
        random: &SimRandom,
        event: Event,
    ) -> Result<EventKey, Event> {
        if self.closed || at >= Moment::from_duration(NEVER) {
            return Err(event);
        }
        self.event_count += 1;
        let key = EventKey {
            at,
            rank: random.next_u64(),
            number: self.event_count,
        };
        self.events.insert(key, event);
        Ok(key)
    }

    pub(super) fn cancel_event(&mut self, key: EventKey) -> Option<Event> {
        self.events.remove(&key)
    }

    /// Replaces a timer's waker and returns the old one, or `None` if the timer has already fired.
    pub(super) fn replace_waker(&mut self, key: EventKey, waker: &Waker) -> Option<Waker> {
        match self.events.get_mut(&key)? {
            Event::Wake(old) => Some(std::mem::replace(old, waker.clone())),
            Event::Call(_) | Event::Unfreeze(_) => None,
        }
    }

    pub(super) fn next_event(&self) -> Option<Moment> {
        self.events.keys().next().map(|key| key.at)
    }

    pub(super) fn pop_event(&mut self) -> Option<(EventKey, Event)> {
        let (key, event) = self.events.pop_first()?;
        self.move_to(key.at);
        Some((key, event))
    }

    pub(super) fn take_events(&mut self) -> BTreeMap<EventKey, Event> {
        std::mem::take(&mut self.events)
    }

    /// Adds a client. Each client's clock starts at a different value, so that tests notice if
    /// clocks are mixed up.
    pub(super) fn add_client(&mut self) -> ClientId {
        let id = self.clients.len();
        let days = u64::try_from(id).unwrap_or(u64::MAX);
        let start = START + Duration::from_secs(24 * 3600 * days.min(10_000));
        let start = u64::try_from(start.as_nanos()).unwrap_or(u64::MAX);
        self.clients.push(ClientState {
            clock: SteppableClock::with_reading(self.now, ServerTime::from_nanos(start)),
            wall_clock: None,
            frozen_until: None,
            deferred: Vec::new(),
        });
        id
    }

    pub(super) fn set_rate(&mut self, client: ClientId, rate: ClockRate) {
        self.clients[client].clock.set_rate(self.now, rate);
    }

    pub(super) fn step_clock_forward(&mut self, client: ClientId, duration: Duration) {
        self.clients[client].clock.step_forward(self.now, duration);
    }

    /// Sets one client's wall clock, or the default one if `client` is `None`.
    pub(super) fn set_wall_clock(&mut self, client: Option<ClientId>, reading: SystemTime) {
        let set_at = self.now;
        let clock = WallClock { set_at, reading };
        match client {
            Some(client) => self.clients[client].wall_clock = Some(clock),
            None => self.wall_clock = clock,
        }
    }

    pub(super) fn wall_clock(&self, client: ClientId) -> SystemTime {
        let clock = self.clients[client].wall_clock.unwrap_or(self.wall_clock);
        clock.reading + self.now.duration_since(clock.set_at)
    }

    /// Reads a client's clock.
    pub(super) fn client_now(&self, client: ClientId) -> Moment {
        let reading = self.clients[client].clock.read(self.now);
        Moment::from_duration(Duration::from_nanos(reading.nanos()))
    }

    /// Returns the true time at which a client's clock reaches `moment`.
    pub(super) fn true_time(&self, client: ClientId, moment: Moment) -> Moment {
        let reading = u64::try_from(moment.since_origin().as_nanos()).unwrap_or(u64::MAX);
        self.clients[client]
            .clock
            .true_time(ServerTime::from_nanos(reading))
    }

    pub(super) fn freeze(&mut self, client: ClientId, random: &SimRandom, until: Moment) {
        let state = &mut self.clients[client];
        state.frozen_until = state.frozen_until.max(Some(until));
        // This fails if the freeze never ends.
        drop(self.add_event(until, random, Event::Unfreeze(client)));
    }

    /// Unfreezes a client unless its freeze was extended. Returns the tasks that are ready to run.
    pub(super) fn unfreeze(&mut self, client: ClientId) -> Vec<TaskId> {
        let client = &mut self.clients[client];
        if client.frozen_until.is_none_or(|until| self.now < until) {
            return Vec::new();
        }
        client.frozen_until = None;
        std::mem::take(&mut client.deferred)
    }

    /// Defers a task if its client is frozen. Returns whether the task was deferred.
    pub(super) fn defer_if_frozen(&mut self, task: TaskId, client: ClientId) -> bool {
        let client = &mut self.clients[client];
        let is_frozen = client.frozen_until.is_some();
        if is_frozen {
            client.deferred.push(task);
        }
        is_frozen
    }

    pub(super) const fn now(&self) -> Moment {
        self.now
    }

    pub(super) const fn steps(&self) -> u64 {
        self.steps
    }
}

/// The client that owns the tasks spawned directly on the runtime.
pub(super) const MAIN_CLIENT: ClientId = 0;

/// The first reading of the clock. It leaves room for moments before the start.
const START: Duration = Duration::from_secs(3600);

/// Timers set beyond this time never fire.
const NEVER: Duration = Duration::from_secs(300 * 365 * 24 * 3600);
