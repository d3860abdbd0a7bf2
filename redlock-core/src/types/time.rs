use std::time::Duration;

use super::config_error::ConfigError;

/// A point in time on the clock shared by all of a [`Runtime`](crate::Runtime)'s locks, measured in
/// nanoseconds since an arbitrary origin.
///
/// Moments are only comparable if they come from the same clock. Arithmetic saturates instead of
/// wrapping.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Moment(u64);

impl Moment {
    /// The origin of the clock.
    pub const ORIGIN: Self = Self(0);

    /// Creates a moment at the given offset from the clock's origin, saturating at about 584 years.
    #[must_use]
    pub fn from_duration(since_origin: Duration) -> Self {
        Self(nanos(since_origin))
    }

    /// Returns the time elapsed from the clock's origin to this moment.
    pub const fn since_origin(self) -> Duration {
        Duration::from_nanos(self.0)
    }

    /// Adds a duration, saturating at the latest representable moment.
    #[must_use]
    pub fn saturating_add(self, duration: Duration) -> Self {
        self.add_nanos(nanos(duration))
    }

    /// Subtracts a duration, saturating at the origin.
    #[must_use]
    pub fn saturating_sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(duration)))
    }

    /// Returns the time elapsed from `earlier` to this moment, saturating at zero.
    #[must_use]
    pub const fn duration_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    pub(crate) const fn add_nanos(self, nanos: Nanos) -> Self {
        Self(self.0.saturating_add(nanos))
    }
}

/// A time to live: how long a node keeps a key. Valid TTLs range from 1 ms to 100 years.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("Ttl({:?})", self.get())]
pub struct Ttl(pub(crate) Nanos);

/// A duration in nanoseconds. Arithmetic on integers compiles to far less code than on a
/// [`Duration`].
pub(crate) type Nanos = u64;

impl Ttl {
    /// The minimum TTL, 1 ms.
    pub const MIN: Self = Self(1_000_000);

    /// The maximum TTL, 100 years. Every backend can add this to its clock without overflowing.
    pub const MAX: Self = Self(100 * 365 * 24 * 60 * 60 * BILLION);

    /// Implements [`new`](Self::new).
    pub(crate) fn try_new(ttl: Duration) -> Result<Self, ConfigError> {
        if ttl < Self::MIN.get() {
            Err(ConfigError::new(format!(
                "the TTL must be at least 1ms, got {ttl:?}"
            )))
        } else if ttl > Self::MAX.get() {
            let maximum = Self::MAX.get();
            Err(ConfigError::new(format!(
                "the TTL must be at most {maximum:?}, got {ttl:?}"
            )))
        } else {
            Ok(Self(nanos(ttl)))
        }
    }

    /// Returns the TTL as a duration.
    pub const fn get(self) -> Duration {
        Duration::from_nanos(self.0)
    }

    /// Returns the TTL in milliseconds, rounded up so that no node expires the key early.
    pub fn as_millis(self) -> u64 {
        self.0.div_ceil(1_000_000)
    }
}

impl From<Ttl> for Duration {
    fn from(ttl: Ttl) -> Self {
        ttl.get()
    }
}

pub(crate) const BILLION: u64 = 1_000_000_000;

/// Returns the duration in nanoseconds, saturating at `u64::MAX` (about 584 years).
pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::fixtures::MS;

    const NANOSECOND: Duration = Duration::from_nanos(1);

    #[test]
    fn moments_saturate_at_both_ends() {
        let last = Moment::from_duration(Duration::MAX);
        assert_eq!(last.saturating_add(MS), last);
        assert_eq!(Moment::ORIGIN.saturating_sub(MS), Moment::ORIGIN);
        assert_eq!(Moment::ORIGIN.duration_since(last), Duration::ZERO);
    }

    #[test]
    fn moment_arithmetic_round_trips() {
        let start = Moment::from_duration(17 * NANOSECOND);
        let end = start.saturating_add(5 * MS);
        assert_eq!(end.duration_since(start), 5 * MS);
        assert_eq!(end.saturating_sub(5 * MS), start);
        assert_eq!(end.since_origin(), Duration::new(0, 5_000_017));
    }

    #[test]
    fn ttl_must_be_between_1ms_and_100_years() {
        assert!(Ttl::try_new(Ttl::MIN.get()).is_ok() && Ttl::try_new(Ttl::MAX.get()).is_ok());
        for ttl in [Duration::ZERO, MS - NANOSECOND] {
            assert!(Ttl::try_new(ttl).is_err(), "{ttl:?}");
        }
        let message = "the TTL must be at least 1ms, got 999µs";
        assert_eq!(
            Ttl::try_new(Duration::from_micros(999))
                .unwrap_err()
                .to_string(),
            message
        );
        let max = Ttl::MAX.get();
        for ttl in [max + NANOSECOND, Duration::MAX] {
            assert!(Ttl::try_new(ttl).is_err(), "{ttl:?}");
        }
    }

    #[test]
    fn ttl_is_rounded_up_to_milliseconds() {
        for (nanos, millis) in [
            (1_000_000, 1),
            (1_000_001, 2),
            (1_999_999, 2),
            (2_000_000, 2),
        ] {
            assert_eq!(
                Ttl::try_new(Duration::from_nanos(nanos))
                    .unwrap()
                    .as_millis(),
                millis
            );
        }
        assert_eq!(Ttl::MAX.as_millis(), 3_153_600_000_000);
    }
}
