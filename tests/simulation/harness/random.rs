//! Random draws.

use std::time::Duration;

use redlock_testkit::SimRandom;

/// A random count from 1 to `largest`, both included.
pub(crate) fn up_to(random: &SimRandom, largest: u64) -> u32 {
    u32::try_from(1 + random.below(largest)).unwrap_or(1)
}

/// A random index from 0 to below `bound`.
pub(crate) fn index(random: &SimRandom, bound: usize) -> usize {
    let index = random.below(u64::try_from(bound).unwrap_or(u64::MAX));
    usize::try_from(index).unwrap_or(0)
}

/// A random clock rate that differs from 1 by at most `error`.
pub(crate) fn clock_rate(random: &SimRandom, error: f64) -> f64 {
    let part = random
        .between(Duration::ZERO, Duration::from_secs(2))
        .as_secs_f64()
        - 1.0;
    1.0 + error * part
}
