//! Helpers for drawing seeded random values.

use std::time::Duration;

use redlock_testkit::SimRandom;

/// Returns a random count in `1..=max`.
pub(crate) fn up_to(random: &SimRandom, max: u64) -> u32 {
    u32::try_from(1 + random.below(max)).unwrap_or(1)
}

/// Returns a random index in `0..bound`.
pub(crate) fn index(random: &SimRandom, bound: usize) -> usize {
    let index = random.below(u64::try_from(bound).unwrap_or(u64::MAX));
    usize::try_from(index).unwrap_or(0)
}

/// Returns a random clock rate within `error` of 1.
pub(crate) fn clock_rate(random: &SimRandom, error: f64) -> f64 {
    let fraction = random
        .between(Duration::ZERO, Duration::from_secs(2))
        .as_secs_f64()
        - 1.0;
    1.0 + error * fraction
}
