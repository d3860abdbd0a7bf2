//! Quantiles and ratios over repeated measurements.

/// A sequence of measurements, such as each round's median latency. Missing values are NaN.
///
/// Series are compared round by round, because background noise affects both values in a round but
/// barely changes their ratio.
#[derive(Clone, Debug)]
pub(crate) struct Series(Vec<f64>);

impl Series {
    pub(crate) fn median(&self) -> f64 {
        self.quantile(0.5)
    }

    /// Returns the first and third quartiles.
    pub(crate) fn quartiles(&self) -> (f64, f64) {
        (self.quantile(0.25), self.quantile(0.75))
    }

    /// Returns the element-wise ratio of `self` to `other`.
    pub(crate) fn relative_to(&self, other: &Self) -> Self {
        self.0
            .iter()
            .zip(&other.0)
            .map(|(value, other)| value / other)
            .collect()
    }

    /// Returns the nearest-rank quantile for `fraction`, or NaN if the series is empty.
    pub(crate) fn quantile(&self, fraction: f64) -> f64 {
        let mut values = self.0.clone();
        values.sort_unstable_by(f64::total_cmp);
        let rank = (fraction * values.len() as f64).ceil() as usize;
        values
            .get(rank.saturating_sub(1))
            .copied()
            .unwrap_or(f64::NAN)
    }
}

impl FromIterator<f64> for Series {
    fn from_iter<I: IntoIterator<Item = f64>>(values: I) -> Self {
        Self(values.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_handle_unsorted_and_empty_series() {
        let values = Series(vec![5.0, 1.0, 4.0, 2.0, 3.0]);
        assert_eq!(values.median(), 3.0);
        assert_eq!(values.quartiles(), (2.0, 4.0));
        assert_eq!((values.quantile(0.99), values.quantile(1.0)), (5.0, 5.0));
        assert!(Series(vec![]).median().is_nan());
    }

    #[test]
    fn noisy_round_does_not_skew_ratio() {
        let ours = Series(vec![2.0, 20.0, 2.2]);
        let raw = Series(vec![1.0, 10.0, 1.0]);
        assert_eq!(ours.relative_to(&raw).median(), 2.0);
        assert_eq!(ours.relative_to(&raw).quantile(1.0), 2.2);
    }
}
