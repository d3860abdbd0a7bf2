//! A simulated clock that can drift and jump.

use std::time::Duration;

use redlock_core::Moment;

/// A reading of a [`SteppableClock`], in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServerTime(u64);

impl ServerTime {
    pub(crate) const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    pub(crate) const fn from_millis(millis: u64) -> Self {
        Self(millis.saturating_mul(1_000_000))
    }

    /// Returns the system's wall-clock time.
    #[cfg(feature = "tokio")]
    pub(crate) fn wall_clock() -> Self {
        Self(nanos(std::time::UNIX_EPOCH.elapsed().unwrap_or_default()))
    }

    pub(crate) const fn nanos(self) -> u64 {
        self.0
    }

    /// Returns the reading in whole microseconds.
    pub(crate) const fn micros(self) -> u64 {
        self.0 / 1000
    }

    /// Returns the reading in whole milliseconds, which is the resolution of TTLs.
    pub(crate) const fn millis(self) -> u64 {
        self.0 / 1_000_000
    }
}

/// The rate of a clock, in nanoseconds per second of true time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockRate(u64);

impl ClockRate {
    /// Creates the rate for a clock that runs `rate` times as fast as true time.
    ///
    /// # Panics
    ///
    /// Panics if `rate` is negative, infinite or NaN.
    #[track_caller]
    pub(crate) fn new(rate: f64) -> Self {
        assert!(
            rate.is_finite() && rate >= 0.0,
            "{rate} is not a valid clock rate"
        );
        // The cast saturates.
        Self((rate * NANOS_PER_SEC as f64).round() as u64)
    }
}

/// A clock that runs at its own rate, and can jump.
///
/// It uses integer arithmetic so that its readings are identical on every machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SteppableClock {
    /// When the rate or the reading was last changed.
    changed_at: Moment,
    /// The reading at that moment.
    reading: ServerTime,
    rate: ClockRate,
}

impl SteppableClock {
    /// Creates a clock with no drift.
    pub(crate) const fn new(now: Moment) -> Self {
        Self::with_reading(now, START)
    }

    /// Creates a clock with no drift that shows `reading` at `now`.
    pub(crate) const fn with_reading(now: Moment, reading: ServerTime) -> Self {
        Self {
            changed_at: now,
            reading,
            rate: ClockRate(NANOS_PER_SEC),
        }
    }

    /// Returns the reading at `now`.
    pub(crate) fn read(&self, now: Moment) -> ServerTime {
        let elapsed = now.duration_since(self.changed_at).as_nanos() * u128::from(self.rate.0);
        let elapsed = u64::try_from(elapsed / u128::from(NANOS_PER_SEC)).unwrap_or(u64::MAX);
        ServerTime(self.reading.0.saturating_add(elapsed))
    }

    /// Returns the first moment since the last change at which the reading is at least `time`.
    ///
    /// A stopped clock may never reach `time`. In that case, the result is later than the end of
    /// any simulation.
    pub(crate) fn true_time(&self, time: ServerTime) -> Moment {
        let ahead = time.0.saturating_sub(self.reading.0);
        let ahead = match (ahead, self.rate.0) {
            (0, _) => 0,
            (_, 0) => u64::MAX,
            (ahead, rate) => {
                let nanos =
                    (u128::from(ahead) * u128::from(NANOS_PER_SEC)).div_ceil(u128::from(rate));
                u64::try_from(nanos).unwrap_or(u64::MAX)
            }
        };
        self.changed_at.saturating_add(Duration::from_nanos(ahead))
    }

    pub(crate) fn step_forward(&mut self, now: Moment, duration: Duration) {
        self.rebase(now);
        self.reading.0 = self.reading.0.saturating_add(nanos(duration));
    }

    pub(crate) fn step_back(&mut self, now: Moment, duration: Duration) {
        self.rebase(now);
        self.reading.0 = self.reading.0.saturating_sub(nanos(duration));
    }

    pub(crate) fn set_rate(&mut self, now: Moment, rate: ClockRate) {
        self.rebase(now);
        self.rate = rate;
    }

    fn rebase(&mut self, now: Moment) {
        self.reading = self.read(now);
        self.changed_at = now;
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

const NANOS_PER_SEC: u64 = 1_000_000_000;

/// The initial reading of a server's clock. About 56 years after the Unix epoch is realistic, and
/// leaves room for jumps in both directions.
const START: ServerTime = ServerTime(56 * 365 * 24 * 3600 * NANOS_PER_SEC);

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Moment {
        Moment::from_duration(Duration::from_millis(millis))
    }

    /// Returns how many milliseconds `clock` has counted by true time `millis`.
    fn elapsed_millis(clock: &SteppableClock, millis: u64) -> u64 {
        clock.read(at(millis)).millis() - START.millis()
    }

    #[test]
    fn jumps_and_rates_do_not_change_earlier_readings() {
        let mut clock = SteppableClock::new(at(0));
        assert_eq!(elapsed_millis(&clock, 100), 100);
        clock.set_rate(at(100), ClockRate::new(1.5));
        assert_eq!(elapsed_millis(&clock, 100), 100);
        assert_eq!(elapsed_millis(&clock, 200), 250);
        clock.step_forward(at(200), Duration::from_secs(1));
        assert_eq!(elapsed_millis(&clock, 300), 1400);
        clock.step_back(at(300), Duration::from_millis(400));
        assert_eq!(elapsed_millis(&clock, 300), 1000);
    }

    #[test]
    fn true_time_is_the_inverse_of_read() {
        for rate in [0.9, 0.995, 1.0, 1.005, 2.0] {
            let mut clock = SteppableClock::new(at(3));
            clock.set_rate(at(5), ClockRate::new(rate));
            for ahead in [0, 1, 999_999, 1_000_003, 77_777_777_777] {
                let time = ServerTime(clock.read(at(5)).0 + ahead);
                let true_time = clock.true_time(time);
                assert!(clock.read(true_time) >= time);
                assert!(
                    true_time == at(5)
                        || clock.read(true_time.saturating_sub(Duration::from_nanos(1))) < time
                );
            }
        }
    }

    #[test]
    fn stopped_clock_never_reaches_a_later_time() {
        let mut clock = SteppableClock::new(at(0));
        clock.set_rate(at(10), ClockRate::new(0.0));
        assert_eq!(elapsed_millis(&clock, 1000), 10);
        let time = clock.read(at(10));
        assert_eq!(clock.true_time(time), at(10));
        let century = Duration::from_secs(100 * 365 * 24 * 3600);
        assert!(clock.true_time(ServerTime(time.0 + 1)) > at(10).saturating_add(5 * century));
    }
}
