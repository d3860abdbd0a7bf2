//! Reproducible random numbers: [`SimRandom`].

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use rand::{Rng, RngExt, SeedableRng, rngs::Xoshiro256PlusPlus};
use redlock_core::{Random, RandomError};

/// A seeded random number generator that produces the same sequence on every machine.
///
/// Use it only in tests, because anyone who knows the seed can predict the lock tokens.
///
/// ```
/// use redlocks::runtime::Random;
/// use redlocks::testkit::SimRandom;
///
/// let mut a = [0; 20];
/// let mut b = [0; 20];
/// SimRandom::new(7).fill(&mut a)?;
/// SimRandom::new(7).fill(&mut b)?;
/// assert_eq!(a, b);
/// # Ok::<(), redlock_core::RandomError>(())
/// ```
#[derive(Debug)]
pub struct SimRandom(Mutex<Xoshiro256PlusPlus>);

impl SimRandom {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Mutex::new(Xoshiro256PlusPlus::seed_from_u64(seed)))
    }

    /// Returns a random `u64`.
    #[must_use]
    pub fn next_u64(&self) -> u64 {
        self.lock().next_u64()
    }

    /// Returns a random number in `0..bound`, or 0 if `bound` is 0.
    #[must_use]
    pub fn below(&self, bound: u64) -> u64 {
        if bound == 0 {
            0
        } else {
            self.lock().random_range(0..bound)
        }
    }

    /// Returns `true` with the given probability, between 0 and 1. A probability of 0 doesn't
    /// advance the generator.
    #[must_use]
    pub fn chance(&self, probability: f64) -> bool {
        probability > 0.0 && self.lock().random::<f64>() < probability
    }

    /// Returns a random duration in `min..=max`.
    #[must_use]
    pub fn between(&self, min: Duration, max: Duration) -> Duration {
        let spread = max.saturating_sub(min).as_nanos();
        let spread = u64::try_from(spread).unwrap_or(u64::MAX);
        min + Duration::from_nanos(self.below(spread.saturating_add(1)))
    }

    fn lock(&self) -> MutexGuard<'_, Xoshiro256PlusPlus> {
        // A panic cannot leave the generator in an invalid state.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Random for SimRandom {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), RandomError> {
        self.lock().fill_bytes(bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_produces_stable_sequence() {
        let random = SimRandom::new(1);
        let numbers: Vec<u64> = (0..3).map(|_| random.next_u64()).collect();
        assert_eq!(numbers, EXPECTED);
        assert_ne!(SimRandom::new(2).next_u64(), EXPECTED[0]);
    }

    /// If these change, recorded seeds no longer reproduce their runs.
    const EXPECTED: [u64; 3] = [
        14_971_601_782_005_023_387,
        13_781_649_495_232_077_965,
        1_847_458_086_238_483_744,
    ];

    #[test]
    fn random_values_respect_range_bounds() {
        let random = SimRandom::new(3);
        let ns = Duration::from_nanos;
        let mut seen = [0; 3];
        for _ in 0..200 {
            seen[random.between(ns(1), ns(3)).as_nanos() as usize - 1] += 1;
            assert!(random.below(3) < 3);
        }
        assert!(seen.iter().all(|&count| count > 30), "{seen:?}");
        assert_eq!(random.below(0), 0);
        assert_eq!(random.between(ns(5), ns(5)), ns(5));
        assert!(random.chance(1.0) && !random.chance(0.0));
    }
}
