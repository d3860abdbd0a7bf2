//! The fencing model's parameters and properties.

use stateright::Property;

use crate::{
    explore::Explorable,
    fencing::state::{FencedLock, State},
};

#[derive(Clone, Copy, Debug)]
pub(crate) struct World {
    pub(crate) name: &'static str,
    /// Each node's initial fence counter.
    pub(crate) counters: &'static [u8],
    /// States with a higher counter are not explored.
    pub(crate) max_counter: u8,
    /// How many attempts each client makes.
    pub(crate) attempts: [u8; 2],
    pub(crate) requests: Requests,
    /// Whether a release can leave a reservation for a waiter.
    pub(crate) reserves_keys: bool,
    /// How many times a counter can be lost.
    pub(crate) lost_counters: u8,
    /// How many times a key can be restored.
    pub(crate) restores: u8,
    pub(crate) defect: Option<Defect>,
}

/// An injected node bug that the model checker must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defect {
    /// A node raises its fence counter for a client that does not hold the lock.
    FenceRaisedForNonHolder,
    /// One node loses its fence counter.
    FenceCounterLost,
    /// Claiming a reservation doesn't increment the fence counter, as if the token already held the
    /// lock.
    ClaimKeepsFenceCounter,
}

/// How many times a node executes a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requests {
    /// At most once.
    Once,
    /// Any number of times, even long after the attempt.
    Duplicated,
}

pub(crate) const THREE_NODES: World = World {
    name: "counters 0, 0, 0",
    counters: &[0, 0, 0],
    max_counter: u8::MAX,
    attempts: [1, 1],
    requests: Requests::Once,
    reserves_keys: false,
    lost_counters: 0,
    restores: 0,
    defect: None,
};

impl World {
    pub(crate) const fn named(self, name: &'static str) -> Self {
        Self { name, ..self }
    }

    pub(crate) const fn counters(self, counters: &'static [u8]) -> Self {
        Self { counters, ..self }
    }

    pub(crate) const fn attempts(self, attempts: [u8; 2]) -> Self {
        Self { attempts, ..self }
    }

    pub(crate) const fn with_duplicate_requests(self, max_counter: u8) -> Self {
        Self {
            requests: Requests::Duplicated,
            max_counter,
            ..self
        }
    }

    pub(crate) const fn with_reservations(self) -> Self {
        Self {
            reserves_keys: true,
            ..self
        }
    }

    pub(crate) const fn restores(self, restores: u8) -> Self {
        Self { restores, ..self }
    }

    pub(crate) fn with_defect(self, defect: Defect) -> Self {
        let lost_counters = u8::from(defect == Defect::FenceCounterLost);
        Self {
            lost_counters,
            defect: Some(defect),
            ..self
        }
    }
}

impl Explorable for World {
    const REQUIRED: &'static [&'static str] = REQUIRED;

    fn name(&self) -> &'static str {
        self.name
    }
}

pub(crate) const UNIQUE: &str = "no two locks have the same fence";
pub(crate) const INCREASING: &str = "a lock's fence exceeds every fence issued before its attempt";
pub(crate) const COUNTERS_MONOTONIC: &str = "a counter never decreases";

/// Invariants that must hold in every state.
pub(crate) const REQUIRED: &[&str] = &[UNIQUE, INCREASING, COUNTERS_MONOTONIC];

// Situations that must be reachable.
pub(crate) const HELD: &str = "a client holds a fenced lock";
pub(crate) const HELD_IN_SEQUENCE: &str = "two locks are acquired in sequence";
pub(crate) const AFTER_RAISE: &str = "a fence is confirmed after nodes have raised their counters";
pub(crate) const CONCURRENT: &str = "two concurrent attempts both succeed";
pub(crate) const CLAIMED: &str = "a later holder claims a reservation";
pub(crate) const RESTORED: &str = "two locks are acquired in sequence, and a key is restored";

pub(crate) fn properties() -> Vec<Property<World>> {
    vec![
        Property::always(UNIQUE, |_, state: &State| {
            let with_fence = |fence| {
                state
                    .locks()
                    .filter(move |lock| lock.fence == fence)
                    .count()
            };
            state.locks().all(|lock| with_fence(lock.fence) == 1)
        }),
        Property::always(INCREASING, |_, state: &State| {
            state.locks().all(|lock| lock.fence > lock.highest_before)
        }),
        Property::always(COUNTERS_MONOTONIC, |_, state: &State| {
            !state.counter_has_decreased
        }),
        Property::sometimes(HELD, |_, state: &State| state.locks().next().is_some()),
        Property::sometimes(HELD_IN_SEQUENCE, |_, state: &State| {
            state.locks().any(|lock| lock.highest_before > 0)
        }),
        Property::sometimes(AFTER_RAISE, |_, state: &State| {
            state.locks().any(|lock| lock.needed_raise)
        }),
        Property::sometimes(CONCURRENT, |_, state: &State| {
            let is_first = |lock: &&FencedLock| lock.highest_before == 0;
            state.locks().filter(is_first).count() > 1
        }),
        Property::sometimes(RESTORED, |world: &World, state: &State| {
            state.restores < world.restores && state.locks().any(|lock| lock.highest_before > 0)
        }),
        Property::sometimes(CLAIMED, |_, state: &State| {
            state
                .locks()
                .any(|lock| lock.has_claimed && lock.highest_before > 0)
        }),
    ]
}
