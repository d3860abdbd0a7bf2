use derive_more::{Display, Into};

/// A fencing token: a number that is larger than the number of every earlier holder of the
/// resource.
///
/// Send it with each write, and let the storage reject a smaller number than the largest it has
/// seen. This stops the writes of a holder that was paused for longer than its lease. The number
/// fits into a signed 64-bit column, and a double represents it exactly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Display, Into)]
pub struct Fence(u64);

impl Fence {
    /// The largest fencing token, 2⁵³ − 1. Some nodes count in doubles, which are exact up to here.
    pub const MAX: Self = Self((1 << 53) - 1);

    /// The fencing token with this number, or [`MAX`](Self::MAX) for a larger number.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        if number > Self::MAX.0 {
            Self::MAX
        } else {
            Self(number)
        }
    }

    /// The fencing token as an integer.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// The fencing token that is smaller by one. Zero stays zero.
    #[must_use]
    pub const fn before(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

/// For signed database columns.
impl From<Fence> for i64 {
    fn from(fence: Fence) -> Self {
        // The cast is lossless: the value is at most 2⁵³ − 1.
        fence.0 as Self
    }
}

/// A value in memory that only the newest lock holder can change.
///
/// Changing the value requires a fencing token. If a larger token was used before, access is
/// refused, because the caller has lost the lock to another holder. Put the value into a mutex to
/// share it between threads.
///
/// ```
/// # mod redlocks { pub use redlock_core::{self as fencing, *}; }
/// use redlocks::{Fence, fencing::FencedValue};
///
/// let mut stock = FencedValue::new(10);
/// *stock.admit(Fence::new(33))? -= 1; // the first holder, which is then paused for too long
/// *stock.admit(Fence::new(34))? -= 1; // the next holder
/// *stock.admit(Fence::new(34))? -= 1; // the same holder again
///
/// let error = stock.admit(Fence::new(33)).unwrap_err(); // the first holder resumes
/// assert_eq!(error.to_string(), "the fencing token 33 is stale, 34 was seen before");
/// assert_eq!(*stock.get(), 7);
/// # Ok::<(), redlock_core::StaleFence>(())
/// ```
///
/// **Call [`admit`](Self::admit) before you read the data that a change depends on.** If you read
/// first, an earlier holder can still change the data before your write, and your write would undo
/// that change.
///
/// To store the value, store [`seen`](Self::seen) with it in one step, and restore both with
/// [`since`](Self::since). Otherwise, earlier holders can change the restored value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct FencedValue<T> {
    seen: Fence,
    value: T,
}

impl<T> FencedValue<T> {
    /// A new value, which any holder can change.
    #[must_use]
    pub const fn new(value: T) -> Self {
        Self::since(Fence::new(0), value)
    }

    /// Restores a saved value, along with the largest fencing token that it had [seen](Self::seen).
    #[must_use]
    pub const fn since(seen: Fence, value: T) -> Self {
        Self { seen, value }
    }

    /// Gives the holder with this fencing token access to the value. Smaller tokens are refused
    /// from now on.
    ///
    /// # Errors
    ///
    /// [`StaleFence`] if a larger fencing token was used before.
    pub fn admit(&mut self, fence: Fence) -> Result<&mut T, StaleFence> {
        if fence < self.seen {
            return Err(StaleFence::new(fence, self.seen));
        }
        self.seen = fence;
        Ok(&mut self.value)
    }

    /// The value, for reading only.
    pub const fn get(&self) -> &T {
        &self.value
    }

    /// The largest fencing token that was admitted.
    pub const fn seen(&self) -> Fence {
        self.seen
    }
}

/// The error for a fencing token that is smaller than one that the resource has seen: its holder
/// has lost the lock.
///
/// [`FencedValue`] returns it. You can also return it from your own check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error("the fencing token {fence} is stale, {seen} was seen before")]
#[non_exhaustive]
pub struct StaleFence {
    /// The fencing token that was refused.
    pub fence: Fence,
    /// The larger fencing token that the resource has seen.
    pub seen: Fence,
}

impl StaleFence {
    /// Creates the error for a token `fence` that is smaller than `seen`.
    #[must_use]
    pub const fn new(fence: Fence, seen: Fence) -> Self {
        Self { fence, seen }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_fence_fits_into_a_double_and_a_signed_column() {
        assert_eq!(Fence::new(u64::MAX), Fence::MAX);
        assert_eq!(Fence::MAX.get() as f64 as u64, Fence::MAX.get());
        assert_eq!(i64::from(Fence::MAX), 9_007_199_254_740_991);
        assert_eq!(u64::from(Fence::new(7)), 7);
        assert_eq!(Fence::default().before(), Fence::default());
        assert_eq!(Fence::new(7).before(), Fence::new(6));
        assert_eq!(Fence::new(7).to_string(), "7");
    }

    #[test]
    fn the_newest_holder_can_change_the_value_repeatedly() {
        let mut fenced = FencedValue::new(0);
        for _ in 0..3 {
            *fenced.admit(Fence::new(7)).unwrap() += 1;
        }
        assert_eq!((*fenced.get(), fenced.seen()), (3, Fence::new(7)));
    }

    #[test]
    fn an_earlier_holder_is_refused_and_changes_nothing() {
        let mut fenced = FencedValue::since(Fence::new(8), "value");
        let error = fenced.admit(Fence::new(7)).unwrap_err();
        assert_eq!((error.fence, error.seen), (Fence::new(7), Fence::new(8)));
        assert_eq!(fenced, FencedValue::since(Fence::new(8), "value"));
    }

    proptest! {
        #[test]
        fn admitted_fences_never_decrease(fences in prop::collection::vec(0_u64..9, 0..30)) {
            let mut fenced = FencedValue::new(Vec::new());
            for fence in fences.iter().copied().map(Fence::new) {
                let largest = fenced.seen();
                match fenced.admit(fence) {
                    Ok(admitted) => admitted.push(fence),
                    Err(error) => prop_assert_eq!(error, StaleFence::new(fence, largest)),
                }
                prop_assert_eq!(fenced.seen(), largest.max(fence));
            }
            prop_assert!(fenced.get().is_sorted());
            prop_assert_eq!(fenced.get().last().copied().unwrap_or_default(), fenced.seen());
        }
    }
}
