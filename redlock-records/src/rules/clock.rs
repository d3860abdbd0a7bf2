use std::time::Duration;

use redlock_core::Ttl;

use crate::time::StoreTime;

/// A reading of a store's clock, and how far it can be trusted.
///
/// A lock begins at one reading, and another client finds it expired at a second one. The first may
/// be behind the second by the tolerance. So the lock is stored for that much longer, and that part
/// of its time is never reported as remaining.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Clock {
    /// The reading.
    pub now: StoreTime,
    /// By how much two readings at the same moment can differ.
    pub tolerance: Duration,
}

impl Clock {
    /// The reading of a clock that needs no tolerance.
    pub const fn exact(now: StoreTime) -> Self {
        let tolerance = Duration::ZERO;
        Self { now, tolerance }
    }

    /// The last microsecond of a hold that begins now. The TTL is rounded up to milliseconds, so that
    /// the hold also lasts long enough on a clock that counts only those.
    pub(super) fn expiry(self, ttl: Ttl) -> StoreTime {
        let ttl = Duration::from_millis(ttl.as_millis());
        self.now.after(ttl).after(self.tolerance)
    }

    /// The time for which something that exists until then is certain to stay.
    ///
    /// Within the tolerance, this is unknown instead of zero. That can last for seconds, and a waiter
    /// tries again as soon as the remaining time has passed.
    pub(super) fn remaining(self, until: StoreTime) -> Option<Duration> {
        let certain = until.since(self.now).saturating_sub(self.tolerance);
        (!certain.is_zero() || self.tolerance.is_zero()).then_some(certain)
    }
}
