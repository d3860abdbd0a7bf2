use std::time::Duration;

use super::{config_error::ConfigError, time::Ttl};

/// How long a cached value is fresh, and how long it is kept after that.
///
/// A stale value is replaced when it is next requested. Callers can choose to get it instead of
/// waiting for the new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CacheLifetime {
    fresh_for: Duration,
    stale_for: Duration,
}

/// Whether a cached value must be replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CacheAge {
    /// The value can be used.
    Fresh,
    /// The value must be replaced. Until then, callers that accept stale values can use it.
    Stale,
}

impl CacheLifetime {
    /// Implements [`new`](Self::new).
    pub(crate) fn try_new(fresh_for: Duration, stale_for: Duration) -> Result<Self, ConfigError> {
        if fresh_for < Ttl::MIN.get() {
            return Err(ConfigError::new(format!(
                "a cached value cannot be fresh for {fresh_for:?}, the minimum is 1ms"
            )));
        }
        let maximum = Ttl::MAX.get();
        if fresh_for.saturating_add(stale_for) > maximum {
            return Err(ConfigError::new(format!(
                "a cached value cannot be fresh for {fresh_for:?} and then stale for \
                 {stale_for:?}, the maximum for both is {maximum:?}"
            )));
        }
        Ok(Self {
            fresh_for,
            stale_for,
        })
    }

    /// How long the value is fresh.
    pub const fn fresh_for(self) -> Duration {
        self.fresh_for
    }

    /// How long the value is kept after it becomes stale.
    pub const fn stale_for(self) -> Duration {
        self.stale_for
    }

    /// How long the value is kept in total.
    pub const fn kept_for(self) -> Duration {
        self.fresh_for.saturating_add(self.stale_for)
    }
}

impl CacheAge {
    /// The age of a value that expires after `remaining`, and is stale for the last `stale_for` of
    /// its life.
    #[must_use]
    pub fn of(remaining: Duration, stale_for: Duration) -> Self {
        if remaining > stale_for {
            Self::Fresh
        } else {
            Self::Stale
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::fixtures::MS;

    #[test]
    fn a_value_is_fresh_for_at_least_a_millisecond_and_kept_for_at_most_a_hundred_years() {
        let most = Ttl::MAX.get();
        assert!(CacheLifetime::try_new(MS, Duration::ZERO).is_ok());
        assert!(CacheLifetime::try_new(most - MS, MS).is_ok());
        for (fresh_for, stale_for) in [(MS / 2, MS), (most, MS), (MS, Duration::MAX)] {
            assert!(CacheLifetime::try_new(fresh_for, stale_for).is_err());
        }
    }

    #[test]
    fn a_value_is_stale_in_the_last_part_of_its_life() {
        let lifetime = CacheLifetime::try_new(3 * MS, 2 * MS).unwrap().kept_for();
        let age_after = |passed: u32| CacheAge::of(lifetime - passed * MS, 2 * MS);
        assert_eq!([0, 1, 2].map(age_after), [CacheAge::Fresh; 3]);
        assert_eq!([3, 4, 5].map(age_after), [CacheAge::Stale; 3]);
        assert_eq!(CacheAge::of(MS, Duration::ZERO), CacheAge::Fresh);
        assert_eq!(
            CacheAge::of(Duration::ZERO, Duration::ZERO),
            CacheAge::Stale
        );
    }
}
