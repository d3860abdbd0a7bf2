use std::time::Duration;

use crate::types::{BILLION, ConfigError, Moment, Nanos, Ttl, nanos};

/// The allowance for clocks that run at different speeds.
///
/// A lock is valid for its TTL minus this allowance: a fraction of the TTL, rounded up, plus a
/// constant. The fraction covers the speeds of the client's and the servers' clocks, the constant
/// covers their resolution.
///
/// The default is 1 % plus 2 ms, as in the Redis documentation. This is enough for clocks that are
/// adjusted by `ntpd` or `systemd-timesyncd`. `chrony` may adjust a clock by up to 8 %, unless its
/// `maxslewrate` is set to a lower value.
#[derive(Clone, Copy, PartialEq, Eq, Hash, derive_more::Debug)]
pub struct Drift {
    /// The fraction in parts per billion. Unlike a float, this is `Eq` and `Hash`.
    ppb: u32,
    #[debug("{:?}", Duration::from_nanos(*constant))]
    constant: Nanos,
}

impl Drift {
    /// Implements [`new`](Self::new).
    pub(crate) fn try_new(factor: f64, constant: Duration) -> Result<Self, ConfigError> {
        let ppb = (factor * 1e9).ceil();
        if !(0.0..1e9).contains(&ppb) || factor < 0.0 {
            return Err(ConfigError::new(format!(
                "the drift factor {factor} is invalid, it must be at least 0 and below 1"
            )));
        }
        // The cast is lossless: the value is an integer below one billion.
        Ok(Self {
            ppb: ppb as u32,
            constant: nanos(constant),
        })
    }

    /// The allowance for this TTL.
    #[must_use]
    pub fn allowance(self, ttl: Ttl) -> Duration {
        Duration::from_nanos(self.allowance_nanos(ttl.0))
    }

    /// How long a lock with this TTL is valid. Zero if the allowance is longer than the TTL.
    #[must_use]
    pub fn validity(self, ttl: Ttl) -> Duration {
        Timing::new(self).validity(ttl)
    }

    /// Subtracts the drift allowance from a duration measured by another clock, giving a safe lower
    /// bound. Saturates at zero.
    #[must_use]
    pub fn within(self, time: Duration) -> Duration {
        let time = nanos(time);
        Duration::from_nanos(time.saturating_sub(self.allowance_nanos(time)))
    }

    fn allowance_nanos(self, time: Nanos) -> Nanos {
        // Seconds and nanoseconds are scaled separately, because dividing 128-bit numbers is slow.
        let ppb = u64::from(self.ppb);
        let of_seconds = (time / BILLION).saturating_mul(ppb);
        let of_nanos = (time % BILLION).saturating_mul(ppb).div_ceil(BILLION);
        of_seconds
            .saturating_add(of_nanos)
            .saturating_add(self.constant)
    }
}

impl Default for Drift {
    /// 1 % plus 2 ms.
    fn default() -> Self {
        Self {
            ppb: 10_000_000,
            constant: 2_000_000,
        }
    }
}

/// Translates the TTL of a lock into the times that its holder and the nodes use.
#[derive(Clone, Copy, PartialEq, Eq, Hash, derive_more::Debug)]
pub struct Timing {
    drift: Drift,
    #[debug("{:?}", Duration::from_nanos(*grace))]
    grace: Nanos,
    #[debug("{:?}", Duration::from_nanos(*max_hold))]
    max_hold: Nanos,
}

impl Timing {
    /// Timing with this allowance for clock drift, no grace, and no maximum hold time.
    #[must_use]
    pub const fn new(drift: Drift) -> Self {
        Self {
            drift,
            grace: 0,
            max_hold: Nanos::MAX,
        }
    }

    /// Makes nodes keep the key for this much longer than the lock is valid.
    ///
    /// In this time, the holder can stop its work after a loss, before the next holder starts. It
    /// also covers a server clock that jumps forward by as much.
    #[must_use]
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = nanos(grace);
        self
    }

    /// Limits the time that a lock is held, including all extensions.
    #[must_use]
    pub fn max_hold(mut self, max_hold: Duration) -> Self {
        self.max_hold = nanos(max_hold);
        self
    }

    /// How long a lock with this TTL is valid, counted from the request. The grace is not included.
    #[must_use]
    pub fn validity(self, ttl: Ttl) -> Duration {
        self.valid_until(Moment::ORIGIN, ttl).since_origin()
    }

    /// When the [validity](Self::validity) of a lock that was requested at `started` ends.
    pub(super) fn valid_until(self, started: Moment, ttl: Ttl) -> Moment {
        let allowance = self.drift.allowance_nanos(ttl.0);
        started.plus(ttl.0.saturating_sub(allowance))
    }

    /// The TTL of the key on the nodes: the TTL of the lock plus the grace, at most [`Ttl::MAX`].
    #[must_use]
    pub fn key_ttl(self, ttl: Ttl) -> Ttl {
        Ttl(ttl.0.saturating_add(self.grace)).min(Ttl::MAX)
    }

    /// When a lock that was requested at `started` reaches its maximum hold time.
    pub(super) fn max_hold_end(self, started: Moment) -> Moment {
        started.plus(self.max_hold)
    }

    /// When the key of a request that was sent at `started` has expired on every node.
    ///
    /// This is twice the TTL of the key, because a slow node may have received the request late.
    pub(super) fn expired_everywhere_at(self, started: Moment, ttl: Ttl) -> Moment {
        let key_ttl = self.key_ttl(ttl);
        started
            .plus(key_ttl.0)
            .plus(key_ttl.0)
            .plus(self.drift.allowance_nanos(key_ttl.0))
    }

    /// The longest time that a node keeps a key with this TTL, measured by the client's clock.
    #[must_use]
    pub fn longest_key_life(self, ttl: Ttl) -> Duration {
        let key_ttl = self.key_ttl(ttl);
        key_ttl.get().saturating_add(self.drift.allowance(key_ttl))
    }
}

/// What a node does after its server has restarted and may have lost locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RestartPolicy {
    /// The node votes at once. Only safe if the server saves every write before it answers.
    #[default]
    Trust,
    /// The node does not vote until all locks that the server may have lost have expired.
    Quarantine {
        /// The longest TTL that any client uses on this server, including the
        /// [grace](crate::RedlockBuilder::grace). The node refuses requests with a longer one.
        max_ttl: Ttl,
    },
}

impl RestartPolicy {
    /// How long the node does not vote after a restart, measured by its own clock. Zero for
    /// [`Trust`](Self::Trust).
    #[must_use]
    pub fn quarantine(self, drift: Drift) -> Duration {
        match self {
            Self::Trust => Duration::ZERO,
            Self::Quarantine { max_ttl } => {
                let longest_lock = max_ttl.get().saturating_add(drift.allowance(max_ttl));
                // Servers report their uptime in whole seconds.
                longest_lock.saturating_add(Duration::from_secs(1))
            }
        }
    }

    /// The longest TTL that the node accepts. `None` if there is no limit.
    pub const fn max_ttl(self) -> Option<Ttl> {
        match self {
            Self::Trust => None,
            Self::Quarantine { max_ttl } => Some(max_ttl),
        }
    }
}

/// Scales a duration by `random / u32::MAX`.
pub(super) fn random_part(whole: Duration, random: u32) -> Duration {
    const LARGEST: u128 = u32::MAX as u128;
    let part = u128::from(nanos(whole)).saturating_mul(random.into()) / LARGEST;
    Duration::from_nanos(u64::try_from(part).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::rules::fixtures::{MS, at, ttl};

    #[test]
    fn the_default_drift_is_one_percent_plus_two_milliseconds() {
        assert_eq!(Drift::default(), Drift::new(0.01, 2 * MS).unwrap());
        assert_eq!(Drift::default().validity(ttl(10_000)), 9_898 * MS);
    }

    #[test]
    fn a_drift_factor_is_at_least_0_and_below_1() {
        for factor in [
            -0.1,
            -1e-12,
            1.0,
            1.5,
            0.999_999_999_9,
            f64::NAN,
            f64::INFINITY,
        ] {
            assert!(Drift::new(factor, Duration::ZERO).is_err(), "{factor}");
        }
        assert!(Drift::new(0.0, Duration::ZERO).is_ok());
        assert!(Drift::new(0.999, Duration::ZERO).is_ok());
    }

    #[test]
    fn a_ttl_below_the_drift_allowance_gives_no_validity() {
        assert_eq!(Drift::default().validity(ttl(2)), Duration::ZERO);
        let huge = Drift::new(0.5, Duration::MAX).unwrap();
        assert_eq!(huge.validity(Ttl::MAX), Duration::ZERO);
    }

    proptest! {
        /// Two clients can hold a lock at the same time unless `validity ≤ ttl / (1 + factor)`.
        /// Checked in exact integers.
        #[test]
        fn validity_is_short_enough_for_any_drift_within_the_factor(
            nanos in 1_000_000_u64..30 * 86_400 * 1_000_000_000,
            ppb in 0_u32..1_000_000_000,
        ) {
            let ttl = Ttl::try_new(Duration::from_nanos(nanos)).unwrap();
            let validity = Drift { ppb, constant: 2_000_000 }.validity(ttl).as_nanos();
            let ttl = u128::from(nanos);
            let ppb = u128::from(ppb);
            let billion = 1_000_000_000_u128;
            prop_assert!(validity * (billion + ppb) <= ttl * billion);
            let exact = (ttl * (billion - ppb) / billion).saturating_sub(2_000_000);
            prop_assert_eq!(validity, exact);
        }
    }

    #[test]
    fn the_grace_extends_the_life_of_the_key_but_not_the_validity() {
        let ttl = ttl(1000);
        let without = Timing::new(Drift::default());
        let with = without.grace(500 * MS);
        assert_eq!(without.key_ttl(ttl), ttl);
        assert_eq!(with.key_ttl(ttl).get(), 1500 * MS);
        assert_eq!(with.validity(ttl), without.validity(ttl));
        assert_eq!(with.longest_key_life(ttl), (1500 + 15 + 2) * MS);
        assert_eq!(
            with.expired_everywhere_at(at(0), ttl),
            at(2 * 1500 + 15 + 2)
        );
        assert_eq!(without.grace(Duration::MAX).key_ttl(ttl), Ttl::MAX);
    }

    #[test]
    fn the_hold_time_is_unlimited_by_default() {
        let timing = Timing::new(Drift::default());
        assert_eq!(timing.max_hold_end(at(0)), Moment::at(Duration::MAX));
        assert_eq!(timing.max_hold(3600 * MS).max_hold_end(at(0)), at(3600));
    }

    #[test]
    fn a_quarantine_is_longer_than_the_longest_lock() {
        let max_ttl = ttl(30_000);
        let policy = RestartPolicy::Quarantine { max_ttl };
        assert_eq!(
            policy.quarantine(Drift::default()),
            (30_000 + 300 + 2 + 1000) * MS
        );
        assert_eq!(policy.max_ttl(), Some(max_ttl));
        assert_eq!(
            RestartPolicy::default().quarantine(Drift::default()),
            Duration::ZERO
        );
        assert_eq!(RestartPolicy::Trust.max_ttl(), None);
        let longest = RestartPolicy::Quarantine { max_ttl: Ttl::MAX };
        assert!(longest.quarantine(Drift::default()) > Ttl::MAX.get());
    }
}
