use std::time::Duration;

/// A timestamp from a record store's clock, in microseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoreTime(i64);

impl StoreTime {
    /// The maximum timestamp. This is the start of the year 9999, which fits in database date
    /// types.
    pub const MAX: Self = Self(253_370_764_800_000_000);

    /// Creates a timestamp from microseconds since the Unix epoch, clamped between zero and
    /// [`MAX`](Self::MAX).
    #[must_use]
    pub fn from_micros(micros: i64) -> Self {
        Self(micros.clamp(0, Self::MAX.0))
    }

    /// Returns the number of microseconds since the Unix epoch, which is never negative.
    #[must_use]
    pub const fn as_micros(self) -> i64 {
        self.0
    }

    pub(crate) fn saturating_add(self, duration: Duration) -> Self {
        let micros = duration.as_micros().try_into().unwrap_or(i64::MAX);
        Self::from_micros(self.0.saturating_add(micros))
    }

    /// Returns the time elapsed since `earlier`, saturating at zero.
    pub(crate) fn duration_since(self, earlier: Self) -> Duration {
        Duration::from_micros((self.0 - earlier.0).try_into().unwrap_or(0))
    }
}
