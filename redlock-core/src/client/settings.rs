//! The constructors of settings that can fail. Like the builder, they return [`Error`], which the
//! rules cannot import.

use std::time::Duration;

use crate::{
    outcome::Error,
    rules::{Drift, Retry},
};

impl Retry {
    /// Ten attempts with pauses that double from `first` up to `longest`, and a jitter of 0.5.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if `first` is longer than `longest`.
    pub fn exponential(first: Duration, longest: Duration) -> Result<Self, Error> {
        Ok(Self::try_exponential(first, longest)?)
    }

    /// Sets the number of attempts, including the first one.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] for zero.
    pub fn attempts(self, attempts: u32) -> Result<Self, Error> {
        Ok(self.try_attempts(attempts)?)
    }

    /// Sets the random part of each pause: 0 for none of it, 1 for all of it.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] unless the part is between 0 and 1.
    pub fn jitter(self, part: f64) -> Result<Self, Error> {
        Ok(self.try_jitter(part)?)
    }
}

impl Drift {
    /// A margin of `factor` times the TTL plus `constant`. The factor is rounded up to parts per
    /// billion.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] unless the factor is at least 0 and below 1.
    pub fn new(factor: f64, constant: Duration) -> Result<Self, Error> {
        Ok(Self::try_new(factor, constant)?)
    }
}
