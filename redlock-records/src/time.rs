use std::time::Duration;

/// A reading of a store's clock, in microseconds since 1970 (UTC).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoreTime(i64);

impl StoreTime {
    /// The latest time: the start of the year 9999, which the date types of databases can hold.
    pub const MAX: Self = Self(253_370_764_800_000_000);

    /// The time that is this many microseconds after 1970. It is limited to the range from zero to
    /// [`MAX`](Self::MAX).
    #[must_use]
    pub fn from_micros(micros: i64) -> Self {
        Self(micros.clamp(0, Self::MAX.0))
    }

    /// The microseconds since 1970. Never negative.
    #[must_use]
    pub const fn as_micros(self) -> i64 {
        self.0
    }

    pub(crate) fn after(self, time: Duration) -> Self {
        let micros = time.as_micros().try_into().unwrap_or(i64::MAX);
        Self::from_micros(self.0.saturating_add(micros))
    }

    /// The time from `earlier` to this one, or zero if `earlier` is the later one.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        Duration::from_micros((self.0 - earlier.0).try_into().unwrap_or(0))
    }
}
