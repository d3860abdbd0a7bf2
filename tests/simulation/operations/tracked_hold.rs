use std::time::Duration;

use redlock_core::{LossSignal, Moment, Resource, Token};
use redlock_testkit::SimClient;

/// A lock that a client holds, or believes that it holds.
pub(crate) struct TrackedHold {
    pub(crate) client: SimClient,
    pub(crate) client_number: usize,
    pub(crate) resource: Resource,
    pub(crate) token: Token,
    /// Reports the validity of the lock without changing anything.
    pub(crate) signal: LossSignal,
    /// When the acquire began, on the client's clock.
    pub(crate) started: Moment,
    /// When the lock was acquired, on the client's clock.
    pub(crate) acquired: Moment,
    pub(crate) min_hold: Duration,
    /// The end of validity when the lock was last valid, on the client's clock.
    pub(crate) until: Moment,
    /// When the lock was first seen to be invalid, in true time.
    pub(crate) invalid_since: Option<Moment>,
    pub(crate) end: Option<HoldEnd>,
    pub(crate) listener: LossListener,
    /// The total time of all stalls before the lock was acquired.
    pub(crate) stalled: Duration,
}

/// How the holder has ended a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldEnd {
    Released,
    /// The lease was taken out of the guard.
    Detached,
}

/// Whether a task waits for the loss of the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LossListener {
    None,
    Waiting,
    Notified,
}

/// A period after a hold during which no other client may acquire the resource.
pub(crate) struct Reservation {
    /// The number of the hold.
    pub(crate) number: u64,
    pub(crate) client_number: usize,
    pub(crate) token: Token,
    pub(crate) resource: Resource,
    /// In true time.
    pub(crate) until: Moment,
    pub(crate) reason: &'static str,
}

impl TrackedHold {
    pub(crate) fn reservation(
        &self,
        number: u64,
        until: Moment,
        reason: &'static str,
    ) -> Reservation {
        let token = self.token.clone();
        let resource = self.resource.clone();
        Reservation {
            number,
            client_number: self.client_number,
            token,
            resource,
            until,
            reason,
        }
    }
}

impl Reservation {
    pub(crate) fn forbids(&self, hold: &TrackedHold) -> bool {
        self.resource == hold.resource && self.token != hold.token
    }
}
