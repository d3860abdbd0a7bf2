use std::time::Duration;

use redlock_core::Ttl;

use crate::time::StoreTime;

/// A reading of a store's clock, along with its uncertainty.
///
/// A lock is granted based on one reading and found to be expired based on another, and the first
/// may lag the second by up to the tolerance. To compensate, the tolerance is added to the stored
/// expiry but never reported as remaining time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Clock {
    /// The time reported by the store.
    pub now: StoreTime,
    /// The maximum difference between two simultaneous readings.
    pub tolerance: Duration,
}

impl Clock {
    /// Creates a reading with zero tolerance.
    pub const fn exact(now: StoreTime) -> Self {
        let tolerance = Duration::ZERO;
        Self { now, tolerance }
    }

    /// Returns the last microsecond of a hold that starts now. The TTL is rounded up to whole
    /// milliseconds so that the hold isn't cut short on a clock with millisecond resolution.
    pub(super) fn expiry(self, ttl: Ttl) -> StoreTime {
        let ttl = Duration::from_millis(ttl.as_millis());
        self.now.saturating_add(ttl).saturating_add(self.tolerance)
    }

    /// Returns how long something that expires at `until` is guaranteed to last.
    ///
    /// Within the tolerance, this returns `None` (unknown) rather than zero. That window can span
    /// seconds, and waiters would spin through it because they retry as soon as the remaining time
    /// elapses.
    pub(super) fn remaining(self, until: StoreTime) -> Option<Duration> {
        let guaranteed = until
            .duration_since(self.now)
            .saturating_sub(self.tolerance);
        (!guaranteed.is_zero() || self.tolerance.is_zero()).then_some(guaranteed)
    }
}
