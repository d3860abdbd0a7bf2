use std::time::Duration;

use super::timing::random_part;
use crate::types::{ConfigError, Moment, nanos};

/// How long to pause between attempts, and how many attempts to make while too few nodes answer.
///
/// The number of attempts matters only while too few nodes answer, and the count starts again when
/// a majority does. While another client holds the lock, the number of attempts is not limited.
///
/// Each pause has a random part, the jitter, so that clients that failed together do not try again
/// together. The shortest pause is a millisecond.
///
/// The default has pauses that grow from 50 ms to 1 s, and a jitter of 0.5. It counts no attempts,
/// but tolerates an outage until the call's [timeout](crate::Lock::timeout). Without one, it gives
/// up five seconds after the first failure, or after the window of a scheduled job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Retry {
    limit: Limit,
    first: Duration,
    /// Each pause is twice as long as the one before, up to this limit.
    longest: Duration,
    /// The largest random reduction of a pause, in thousandths.
    jitter: u16,
}

/// When an outage ends a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Limit {
    Attempts(u32),
    /// This long after the first failure. Only the default policy has such a limit.
    Time(Duration),
    Unlimited,
}

impl Retry {
    const DEFAULT: Self = Self {
        limit: Limit::Time(SHORT_OUTAGE),
        first: Duration::from_millis(50),
        longest: Duration::from_secs(1),
        jitter: 500,
    };

    /// Gives up at once if too few nodes answer.
    ///
    /// This does not limit the wait for another holder. For a single attempt, use
    /// [`try_acquire`](crate::Lock::try_acquire).
    #[must_use]
    pub const fn none() -> Self {
        Self {
            limit: Limit::Attempts(1),
            ..Self::DEFAULT
        }
    }

    /// Ten attempts with equal pauses and a jitter of 0.5.
    #[must_use]
    pub const fn fixed(pause: Duration) -> Self {
        Self {
            limit: Limit::Attempts(10),
            first: pause,
            longest: pause,
            ..Self::DEFAULT
        }
    }

    /// Implements [`exponential`](Self::exponential).
    pub(crate) fn try_exponential(first: Duration, longest: Duration) -> Result<Self, ConfigError> {
        if first > longest {
            return Err(ConfigError::new(format!(
                "the first pause {first:?} is above the longest pause {longest:?}"
            )));
        }
        Ok(Self {
            limit: Limit::Attempts(10),
            first,
            longest,
            ..Self::DEFAULT
        })
    }

    /// Implements [`attempts`](Self::attempts).
    pub(crate) fn try_attempts(self, attempts: u32) -> Result<Self, ConfigError> {
        if attempts == 0 {
            let message = "the retry policy allows no attempt, at least one is needed";
            return Err(ConfigError::new(message));
        }
        Ok(Self {
            limit: Limit::Attempts(attempts),
            ..self
        })
    }

    /// Removes the limit on the number of attempts.
    #[must_use]
    pub const fn unlimited(self) -> Self {
        Self {
            limit: Limit::Unlimited,
            ..self
        }
    }

    /// Implements [`jitter`](Self::jitter).
    pub(crate) fn try_jitter(self, part: f64) -> Result<Self, ConfigError> {
        if !(0.0..=1.0).contains(&part) {
            return Err(ConfigError::new(format!(
                "the jitter {part} is not between 0 and 1"
            )));
        }
        // The cast is lossless: the value is an integer from 0 to 1000.
        Ok(Self {
            jitter: (part * 1000.0).round() as u16,
            ..self
        })
    }

    /// The pause after an attempt; the first attempt has the number 1. `None` if it was the last
    /// one.
    ///
    /// `random` selects how much of the jitter is subtracted from the pause.
    #[must_use]
    #[doc(hidden)]
    pub fn pause(&self, attempt: u32, random: u32) -> Option<Duration> {
        if self.allows_another(attempt) {
            Some(self.backoff(attempt, random))
        } else {
            None
        }
    }

    /// The pause after an attempt, regardless of the limit on attempts.
    fn backoff(&self, attempt: u32, random: u32) -> Duration {
        let doublings = attempt.saturating_sub(1).min(31);
        let pause = self.first.saturating_mul(1 << doublings).min(self.longest);
        let jitter_nanos = u128::from(nanos(pause)).saturating_mul(self.jitter.into()) / 1000;
        let jitter = Duration::from_nanos(u64::try_from(jitter_nanos).unwrap_or(u64::MAX));
        pause.saturating_sub(random_part(jitter, random))
    }

    /// Whether another attempt may follow after this many.
    fn allows_another(&self, attempts: u32) -> bool {
        !matches!(self.limit, Limit::Attempts(limit) if attempts >= limit)
    }

    /// Whether the default policy gives up an outage that has lasted this long.
    pub(crate) fn has_expired(&self, outage: Duration) -> bool {
        matches!(self.limit, Limit::Time(time) if outage >= time)
    }

    /// Makes the default policy tolerate an outage of at least this length. Others do not change.
    pub(crate) fn tolerating(mut self, outage: Duration) -> Self {
        if let Limit::Time(time) = &mut self.limit {
            *time = outage.max(*time);
        }
        self
    }
}

impl Default for Retry {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// Schedules the attempts that a waiter makes without a notification, and decides when an outage
/// ends the wait, by the [`Retry`] policy.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AttemptSchedule {
    retry: Retry,
    /// A pause ends early at this time, for one more attempt before the caller's timeout.
    last_attempt: Option<Moment>,
    pauses: u32,
    /// The number of consecutive attempts that too few nodes answered.
    outages: u32,
    /// When the first of them failed.
    failing_since: Moment,
    was_answered: bool,
}

impl AttemptSchedule {
    /// A schedule with the pauses of this policy.
    #[must_use]
    pub const fn new(retry: Retry) -> Self {
        Self {
            retry,
            last_attempt: None,
            pauses: 0,
            outages: 0,
            failing_since: Moment::ORIGIN,
            was_answered: false,
        }
    }

    /// The same schedule, in which a pause ends early for an attempt at this time.
    #[must_use]
    pub const fn with_attempt_at(self, moment: Moment) -> Self {
        Self {
            last_attempt: Some(moment),
            ..self
        }
    }

    /// The end of a pause that starts now.
    pub fn next(&mut self, now: Moment, random: u32) -> Moment {
        self.pauses = self.pauses.saturating_add(1);
        let pause = self.retry.backoff(self.pauses, random).max(SHORTEST_PAUSE);
        let next = now.after(pause);
        match self.last_attempt {
            Some(last) if now < last => next.min(last),
            _ => next,
        }
    }

    /// Records that a majority answered an attempt, which resets the count of failed attempts.
    pub const fn answered(&mut self) {
        self.outages = 0;
        self.was_answered = true;
    }

    /// Records that too few nodes answered an attempt. Returns whether the policy allows another
    /// one.
    pub fn unanswered(&mut self, now: Moment) -> bool {
        if self.outages == 0 {
            // Restart the backoff, which may have grown while waiting for the holder.
            self.pauses = 0;
            self.failing_since = now;
        }
        self.outages = self.outages.saturating_add(1);
        self.retry.allows_another(self.outages)
            && !self.retry.has_expired(now.since(self.failing_since))
    }

    /// Like [`unanswered`](Self::unanswered), for an error such as a wrong password. If a majority
    /// has answered before, a server was reconfigured during the wait, and may be fixed in a moment.
    pub(crate) fn unusable(&mut self, now: Moment) -> bool {
        let is_default = matches!(self.retry.limit, Limit::Time(_));
        self.was_answered
            && self.unanswered(now)
            && (!is_default || now.since(self.failing_since) < SHORT_OUTAGE)
    }
}

/// How long the default policy tolerates an outage if the caller has not said how long it waits.
const SHORT_OUTAGE: Duration = Duration::from_secs(5);

/// The minimum pause. Without it, a waiter could starve a holder that runs on the same thread.
const SHORTEST_PAUSE: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::rules::fixtures::{MS, at};

    fn pauses(retry: Retry) -> Vec<Duration> {
        (1..100)
            .map_while(|attempt| retry.pause(attempt, 0))
            .collect()
    }

    #[test]
    fn there_is_no_pause_after_the_last_attempt() {
        let three = Retry::fixed(200 * MS).attempts(3).unwrap();
        assert_eq!(pauses(three), [200 * MS, 200 * MS]);
        assert!(pauses(Retry::none()).is_empty());
        assert!(pauses(Retry::default().attempts(1).unwrap()).is_empty());
        assert_eq!(pauses(Retry::fixed(MS)).len(), 9);
    }

    #[test]
    fn exponential_pauses_double_up_to_the_limit() {
        let retry = Retry::exponential(10 * MS, 65 * MS)
            .unwrap()
            .attempts(6)
            .unwrap();
        assert_eq!(pauses(retry), [10 * MS, 20 * MS, 40 * MS, 65 * MS, 65 * MS]);
    }

    #[test]
    fn an_unlimited_policy_continues_with_the_longest_pause() {
        let retry = Retry::exponential(10 * MS, 65 * MS).unwrap().unlimited();
        assert_eq!(retry.pause(u32::MAX, 0), Some(65 * MS));
        assert_eq!(Retry::fixed(MS).unlimited().pause(u32::MAX, 0), Some(MS));
        let longest = Retry::exponential(Duration::MAX, Duration::MAX)
            .unwrap()
            .unlimited();
        assert_eq!(longest.pause(9, 0), Some(Duration::MAX));
        assert!(longest.jitter(1.0).unwrap().pause(9, u32::MAX).is_some());
    }

    #[test]
    fn jitter_shortens_a_pause_by_at_most_its_part() {
        let retry = Retry::fixed(100 * MS);
        assert_eq!(retry.pause(1, 0), Some(100 * MS));
        assert_eq!(retry.pause(1, u32::MAX), Some(50 * MS));
        assert_eq!(
            retry.jitter(1.0).unwrap().pause(1, u32::MAX),
            Some(Duration::ZERO)
        );
        assert_eq!(
            retry.jitter(0.0).unwrap().pause(1, u32::MAX),
            Some(100 * MS)
        );
        assert_eq!(
            retry.jitter(0.25).unwrap().pause(1, u32::MAX),
            Some(75 * MS)
        );
    }

    #[test]
    fn invalid_policies_are_rejected() {
        let retry = Retry::default();
        assert!(retry.attempts(0).is_err() && Retry::exponential(2 * MS, MS).is_err());
        for part in [-0.01, 1.01, f64::NAN] {
            assert!(retry.jitter(part).is_err(), "{part}");
        }
    }

    proptest! {
        #[test]
        fn every_pause_is_between_the_full_one_and_the_full_one_without_jitter(
            first in 0_u32..10_000, longest in 10_000_u32..1_000_000, attempt in 1_u32..100,
            part in 0.0..=1.0_f64, random: u32,
        ) {
            let retry = Retry::exponential(first * MS, longest * MS).unwrap().unlimited();
            let full = retry.jitter(0.0).unwrap().pause(attempt, random).unwrap();
            let pause = retry.jitter(part).unwrap().pause(attempt, random).unwrap();
            prop_assert!(pause <= full);
            prop_assert!(pause + MS >= full.mul_f64((1.0 - part - 0.001).max(0.0)));
        }
    }

    #[test]
    fn an_outage_ends_a_wait_after_the_attempts_of_the_policy() {
        let mut schedule = AttemptSchedule::new(Retry::fixed(MS * 10).attempts(3).unwrap());
        assert!(schedule.unanswered(at(0)));
        assert!(schedule.unanswered(at(0)));
        assert!(!schedule.was_answered);
        schedule.answered();
        assert!(schedule.was_answered);
        assert!(
            schedule.unanswered(at(0)),
            "the answer made all attempts available again"
        );
        assert!(schedule.unanswered(at(0)));
        assert!(!schedule.unanswered(at(0)));
    }

    #[test]
    fn an_outage_begins_with_the_shortest_pause() {
        let retry = Retry::exponential(MS * 10, MS * 500)
            .unwrap()
            .jitter(0.0)
            .unwrap();
        let mut schedule = AttemptSchedule::new(retry);
        assert_eq!(
            [(); 4].map(|()| schedule.next(at(0), 0)),
            [at(10), at(20), at(40), at(80)]
        );
        assert!(schedule.unanswered(at(0)));
        assert_eq!(schedule.next(at(0), 0), at(10));
        assert!(schedule.unanswered(at(0)));
        assert_eq!(schedule.next(at(0), 0), at(20));
    }

    #[test]
    fn a_waiter_always_pauses_for_at_least_a_millisecond() {
        let mut schedule = AttemptSchedule::new(Retry::fixed(Duration::ZERO));
        assert_eq!(schedule.next(at(10), u32::MAX), at(11));
    }

    #[test]
    fn a_wait_with_a_deadline_has_a_last_attempt_before_it() {
        let retry = Retry::fixed(MS * 40).jitter(0.0).unwrap();
        let mut schedule = AttemptSchedule::new(retry).with_attempt_at(at(70));
        assert_eq!(schedule.next(at(0), 0), at(40));
        assert_eq!(
            schedule.next(at(40), 0),
            at(70),
            "the pause ends early for the last attempt"
        );
        assert_eq!(schedule.next(at(70), 0), at(110));
    }
}
