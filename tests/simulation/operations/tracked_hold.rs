//! The state that the invariant checker tracks for each held lock.

use std::time::Duration;

use redlock_core::{LossSignal, Moment, Resource, Token};
use redlock_testkit::SimClient;

/// A lock that a client holds, or believes it holds.
pub(crate) struct TrackedHold {
    pub(crate) client: SimClient,
    pub(crate) client_number: usize,
    pub(crate) resource: Resource,
    pub(crate) token: Token,
    /// Reports the lock's validity without side effects.
    pub(crate) signal: LossSignal,
    /// When the acquire began, on the client's clock.
    pub(crate) started: Moment,
    /// When the lock was acquired, on the client's clock.
    pub(crate) acquired: Moment,
    pub(crate) min_hold: Duration,
    /// The last expiry observed while the lock was valid, on the client's clock.
    pub(crate) until: Moment,
    /// When the lock was first seen to be invalid, in true time.
    pub(crate) invalid_since: Option<Moment>,
    pub(crate) end: Option<HoldEnd>,
    pub(crate) listener: LossListener,
    /// The total stall time before the lock was acquired.
    pub(crate) stalled: Duration,
}

/// How the holder gave up its guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldEnd {
    Released,
    /// The guard was converted into a lease.
    Detached,
}

/// The state of the task awaiting `lost()`, if there is one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LossListener {
    None,
    Waiting,
    Notified,
}

/// A period after a hold during which no other client may acquire the resource.
pub(crate) struct Reservation {
    /// The hold's number.
    pub(crate) number: u64,
    pub(crate) client_number: usize,
    pub(crate) token: Token,
    pub(crate) resource: Resource,
    /// When the reservation expires, in true time.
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
