//! Monotonic timestamps that can be compared across processes.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// A reading of the system's monotonic clock. Unlike [`std::time::Instant`], it can be sent to
/// other processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Instant(u64);

impl Instant {
    pub(crate) fn now() -> Self {
        let time = clock_gettime(ClockId::Monotonic);
        // The clock counts up from boot, so neither field is negative.
        Self(time.tv_sec.unsigned_abs() * 1_000_000_000 + time.tv_nsec.unsigned_abs() as u64)
    }

    pub(crate) fn after(self, duration: Duration) -> Self {
        Self(self.0 + nanos(duration))
    }

    /// Returns the time elapsed since `earlier`, saturating at zero.
    pub(crate) const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    #[cfg(test)]
    pub(crate) const fn at_millis(millis: u64) -> Self {
        Self(millis * 1_000_000)
    }
}

/// Converts `duration` to nanoseconds. A `u64` is enough for centuries.
pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
