use std::time::Duration;

use super::timing::{Timing, random_fraction};
use crate::types::{ConfigError, Moment, Ttl};

/// Controls whether a held lock is renewed automatically, and how often.
///
/// By default, the renewal interval is one third of the TTL, which leaves most of the remaining
/// two thirds for retries if a renewal fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Renewal(RenewalInterval);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum RenewalInterval {
    #[default]
    Default,
    Every(Duration),
    Never,
}

impl Renewal {
    /// Disables automatic renewal. The lock expires after its TTL unless you extend it.
    #[must_use]
    pub const fn off() -> Self {
        Self(RenewalInterval::Never)
    }

    /// Renews the lock at the given interval, but at most once per millisecond.
    ///
    /// The interval plus the node timeout must be shorter than the lock's validity, which is
    /// checked when the lock is acquired. An interval close to this limit is shortened to give slow
    /// nodes time to respond before the lock is reported lost.
    #[must_use]
    pub const fn every(interval: Duration) -> Self {
        Self(RenewalInterval::Every(interval))
    }

    /// Returns the renewal schedule for locks with the given TTL, or `None` if renewal is disabled.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] if the interval is zero or the lock could expire before its first
    /// renewal.
    #[doc(hidden)]
    pub fn schedule(
        self,
        ttl: Ttl,
        timing: Timing,
        node_timeout: Duration,
    ) -> Result<Option<RenewalSchedule>, ConfigError> {
        let validity = timing.validity(ttl);
        let latest = validity.saturating_sub(node_timeout);
        let interval = match self.0 {
            RenewalInterval::Never => return Ok(None),
            // With a long node timeout, a third of the TTL could be too late.
            RenewalInterval::Default => divide(ttl.get(), 3)
                .min(divide(latest, 2))
                .max(Duration::from_nanos(1)),
            RenewalInterval::Every(interval) if interval.is_zero() => {
                return Err(ConfigError::new(
                    "the renewal interval cannot be zero: increase it or disable renewal",
                ));
            }
            RenewalInterval::Every(interval) if interval >= latest => {
                return Err(ConfigError::new(format!(
                    "the renewal interval ({interval:?}) plus the node timeout ({node_timeout:?}) \
                     must be less than the lock's validity ({validity:?}): renew more often or \
                     increase the TTL"
                )));
            }
            RenewalInterval::Every(interval) => interval.max(MIN_DELAY),
        };
        Ok(Some(RenewalSchedule { interval }))
    }
}

/// Decides when to renew a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RenewalSchedule {
    interval: Duration,
}

impl RenewalSchedule {
    /// Shortens the interval to `max`, but by no more than half.
    pub(crate) fn with_max_interval(self, max: Duration) -> Self {
        Self {
            interval: max.clamp(divide(self.interval, 2), self.interval),
        }
    }

    /// Returns when to renew a lock whose last successful acquire or extend request was sent at
    /// `sent`.
    ///
    /// Jitter derived from `random` makes the renewal up to 10% of the interval earlier, so that
    /// locks acquired together aren't all renewed together.
    #[must_use]
    pub fn next(self, sent: Moment, random: u32) -> Moment {
        let jitter = random_fraction(divide(self.interval, 10), random);
        sent.saturating_add(self.interval).saturating_sub(jitter)
    }

    /// Returns when to retry a renewal that failed at `now`.
    ///
    /// The delay is 10% of the interval, clamped to between 1 ms and 1 s, and jitter derived from
    /// `random` then shortens it by up to half. Without a delay, clients holding many locks would
    /// flood nodes that reject requests immediately.
    #[must_use]
    pub fn retry_after_failure(self, now: Moment, random: u32) -> Moment {
        let delay = divide(self.interval, 10).clamp(MIN_DELAY, MAX_RETRY_DELAY);
        let jitter = random_fraction(divide(delay, 2), random);
        now.saturating_add(delay).saturating_sub(jitter)
    }
}

const MIN_DELAY: Duration = Duration::from_millis(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Divides without the `/` operator, which this module's lints forbid. `divisor` is always a
/// positive literal.
fn divide(duration: Duration, divisor: u32) -> Duration {
    duration.checked_div(divisor).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::{
        Drift,
        fixtures::{MS, at, ttl},
    };

    /// Returns the schedule for a lock with a 3 s TTL, which is valid for 2968 ms.
    fn schedule(
        renewal: Renewal,
        node_timeout: Duration,
    ) -> Result<Option<RenewalSchedule>, ConfigError> {
        renewal.schedule(ttl(3000), Timing::new(Drift::default()), node_timeout)
    }

    #[test]
    fn default_interval_is_third_of_ttl_unless_node_timeout_is_long() {
        let interval = |node_timeout| {
            schedule(Renewal::default(), node_timeout)
                .unwrap()
                .unwrap()
                .interval
        };
        assert_eq!(interval(100 * MS), 1000 * MS);
        assert_eq!(interval(2868 * MS), 50 * MS);
        assert_eq!(schedule(Renewal::off(), 100 * MS), Ok(None));
    }

    #[test]
    fn zero_or_too_long_interval_is_rejected() {
        assert!(schedule(Renewal::every(2867 * MS), 100 * MS).is_ok());
        let error = schedule(Renewal::every(2868 * MS), 100 * MS).unwrap_err();
        assert_eq!(
            error.to_string(),
            "the renewal interval (2.868s) plus the node timeout (100ms) must be less than the \
             lock's validity (2.968s): renew more often or increase the TTL"
        );
        assert!(schedule(Renewal::every(Duration::ZERO), 100 * MS).is_err());
    }

    #[test]
    fn custom_interval_is_at_least_a_millisecond() {
        let schedule = schedule(Renewal::every(Duration::from_nanos(1)), 100 * MS);
        assert_eq!(schedule, Ok(Some(RenewalSchedule { interval: MS })));
    }

    #[test]
    fn jitter_shortens_interval_and_retry_delay() {
        let schedule = RenewalSchedule {
            interval: 1000 * MS,
        };
        assert_eq!(schedule.next(at(0), 0), at(1000));
        let earliest = schedule.next(at(0), u32::MAX);
        assert!(earliest >= at(900) && earliest < at(901));
        assert_eq!(schedule.retry_after_failure(at(0), 0), at(100));
        assert_eq!(schedule.retry_after_failure(at(0), 1 << 31), at(75));
    }

    #[test]
    fn retry_delay_is_between_a_millisecond_and_a_second() {
        for (interval, delay) in [(MS, 1), (3_600_000 * MS, 1000)] {
            let schedule = RenewalSchedule { interval };
            assert_eq!(schedule.retry_after_failure(at(0), 0), at(delay));
        }
    }
}
