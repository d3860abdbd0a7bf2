//! The model's parameters: the number of clients, nodes and time units, and the faults to inject.

use redlock_core::Ttl;
use redlock_core::rules::{Drift, Timing};

use crate::{
    defects::Defect,
    explore::Explorable,
    properties,
    state::{Faults, Token, UNIT},
};

/// A system small enough to explore every possible history. Durations are in time units.
#[derive(Clone, Copy, Debug)]
pub(crate) struct World {
    pub(crate) name: &'static str,
    pub(crate) nodes: usize,
    /// How long a new lock is valid. Its TTL is one unit longer to allow for clock drift.
    pub(crate) validity: u8,
    /// How long a lock is valid after an extension.
    pub(crate) extended_validity: u8,
    pub(crate) grace: u8,
    /// The maximum hold time, or zero for no limit.
    pub(crate) max_hold: u8,
    /// Whether clients restore the key on nodes that have lost it.
    pub(crate) restores_keys: bool,
    /// Whether they don't wait for the extension to be decided, as in a restart check.
    pub(crate) restores_early: bool,
    /// Whether a release can leave a reservation for a waiter.
    pub(crate) reserves_keys: bool,
    /// The time at which the clock stops.
    pub(crate) end: u8,
    /// How many attempts each client makes.
    pub(crate) attempts: [u8; 2],
    /// How many times each lock can be extended.
    pub(crate) extensions: u8,
    pub(crate) faults: Faults,
    /// Whether a request can still reach the node after the client has seen it fail.
    pub(crate) delayed_requests: bool,
    pub(crate) order: Order,
    /// Whether a node's data survives a restart.
    pub(crate) data: Data,
    /// How long a node abstains from voting after a restart with data loss.
    pub(crate) quarantine: u8,
    /// Whether such a node is paused instead, to give holders a head start.
    pub(crate) pauses: bool,
    /// Whether keys may be left to expire after a client crash or a duplicate request.
    pub(crate) may_leave_keys: bool,
    pub(crate) defect: Option<Defect>,
}

/// The order in which a node receives requests that share a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// Send order, as on a single connection.
    Sent,
    /// Any order, as with multiple connections.
    Any,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Data {
    Kept,
    Lost,
}

/// The smallest world: each client needs both nodes.
pub(crate) const TWO_NODES: World = World {
    name: "2 nodes",
    nodes: 2,
    validity: 1,
    extended_validity: 1,
    grace: 0,
    max_hold: 0,
    restores_keys: false,
    restores_early: false,
    reserves_keys: false,
    end: 2,
    attempts: [1, 1],
    extensions: 0,
    faults: Faults::NONE,
    delayed_requests: false,
    order: Order::Sent,
    data: Data::Kept,
    quarantine: 0,
    pauses: false,
    may_leave_keys: true,
    defect: None,
};

/// Two nodes form a quorum, so the third may respond after the lock has been released.
pub(crate) const THREE_NODES: World = World {
    name: "3 nodes",
    nodes: 3,
    ..TWO_NODES
};

/// Builder methods.
impl World {
    pub(crate) fn named(self, name: &'static str) -> Self {
        Self { name, ..self }
    }

    pub(crate) fn with_one_client(self) -> Self {
        Self {
            attempts: [1, 0],
            ..self
        }
    }

    /// Sets how many attempts the first client makes.
    pub(crate) fn attempts(self, first: u8) -> Self {
        Self {
            attempts: [first, self.attempts[1]],
            ..self
        }
    }

    /// Allows this many extensions per lock, raises the validity to two units to leave time for
    /// them, and stops the clock at `end`.
    pub(crate) fn extensions(self, extensions: u8, end: u8) -> Self {
        Self {
            validity: 2,
            extended_validity: 2,
            extensions,
            end,
            ..self
        }
    }

    /// Allows one extension with a shorter TTL than the lock's.
    pub(crate) fn with_short_extension(self) -> Self {
        Self {
            extended_validity: 1,
            ..self.extensions(1, 3)
        }
    }

    pub(crate) fn grace(self, grace: u8) -> Self {
        Self { grace, ..self }
    }

    pub(crate) fn max_hold(self, max_hold: u8) -> Self {
        Self { max_hold, ..self }
    }

    pub(crate) fn restoring_keys(self) -> Self {
        Self {
            restores_keys: true,
            ..self
        }
    }

    pub(crate) fn restoring_early(self) -> Self {
        Self {
            restores_early: true,
            ..self.restoring_keys()
        }
    }

    pub(crate) fn with_reservations(self) -> Self {
        Self {
            reserves_keys: true,
            ..self
        }
    }

    pub(crate) fn losses(self, losses: u8) -> Self {
        Self {
            faults: Faults {
                losses,
                ..self.faults
            },
            ..self
        }
    }

    pub(crate) fn delays(self) -> Self {
        Self {
            delayed_requests: true,
            ..self
        }
    }

    pub(crate) fn duplicates(self, duplicates: u8) -> Self {
        Self {
            faults: Faults {
                duplicates,
                ..self.faults
            },
            ..self
        }
    }

    pub(crate) fn crashes(self, crashes: u8) -> Self {
        Self {
            faults: Faults {
                crashes,
                ..self.faults
            },
            ..self
        }
    }

    pub(crate) fn restarts(self, restarts: u8, data: Data) -> Self {
        Self {
            faults: Faults {
                restarts,
                ..self.faults
            },
            data,
            ..self
        }
    }

    pub(crate) fn each_fault_once(self) -> Self {
        self.losses(1)
            .delays()
            .duplicates(1)
            .restarts(1, Data::Kept)
            .crashes(1)
    }

    pub(crate) fn quarantine(self, quarantine: u8) -> Self {
        Self { quarantine, ..self }
    }

    /// Pauses restarted nodes, and stops the clock so that their pauses never end.
    pub(crate) fn pausing(self) -> Self {
        Self {
            pauses: true,
            end: 0,
            ..self
        }
    }

    pub(crate) fn in_any_order(self) -> Self {
        Self {
            order: Order::Any,
            ..self
        }
    }

    pub(crate) fn with_defect(self, defect: Defect) -> Self {
        Self {
            defect: Some(defect),
            ..self
        }
    }
}

/// Derived settings for the rules and the nodes.
impl World {
    pub(crate) fn ttl(&self) -> Ttl {
        Ttl::new(UNIT * u32::from(self.validity + 1)).expect("a valid constant")
    }

    pub(crate) fn extension_ttl(&self) -> Ttl {
        Ttl::new(UNIT * u32::from(self.extended_validity + 1)).expect("a valid constant")
    }

    pub(crate) fn timing(&self) -> Timing {
        let drift = Drift::new(0.0, UNIT).expect("a valid constant");
        let timing = Timing::new(drift).grace(UNIT * u32::from(self.grace));
        match self.max_hold {
            0 => timing,
            max_hold => timing.max_hold(UNIT * u32::from(max_hold)),
        }
    }

    /// Returns when a key expires on the fastest clock within the drift allowance.
    pub(crate) fn expiry(&self, now: u8, validity: u8) -> u8 {
        now + validity + self.grace
    }

    /// Returns the token as the nodes store it.
    pub(crate) fn stored_token(&self, token: Token) -> Token {
        let attempt = if self.defect == Some(Defect::TokenReused) {
            1
        } else {
            token.attempt
        };
        Token { attempt, ..token }
    }
}

impl Explorable for World {
    const REQUIRED: &'static [&'static str] = properties::REQUIRED;

    fn name(&self) -> &'static str {
        self.name
    }
}
