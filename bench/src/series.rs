/// One figure of each round, for example the median latency, in the order of the rounds.
///
/// The ratio of two series is calculated round by round. A disturbance changes both figures of a
/// round, but hardly their ratio. A figure that was not measured is NaN.
#[derive(Clone, Debug)]
pub(crate) struct Series(Vec<f64>);

impl Series {
    pub(crate) fn median(&self) -> f64 {
        self.quantile(0.5)
    }

    /// The first and the third quartile.
    pub(crate) fn quartiles(&self) -> (f64, f64) {
        (self.quantile(0.25), self.quantile(0.75))
    }

    /// The ratio to another series, for each round.
    pub(crate) fn over(&self, other: &Self) -> Self {
        self.0
            .iter()
            .zip(&other.0)
            .map(|(figure, other)| figure / other)
            .collect()
    }

    /// The quantile for `part`, which is one of the figures.
    pub(crate) fn quantile(&self, part: f64) -> f64 {
        let mut figures = self.0.clone();
        figures.sort_unstable_by(f64::total_cmp);
        let rank = (part * figures.len() as f64).ceil() as usize;
        figures
            .get(rank.saturating_sub(1))
            .copied()
            .unwrap_or(f64::NAN)
    }
}

impl FromIterator<f64> for Series {
    fn from_iter<I: IntoIterator<Item = f64>>(figures: I) -> Self {
        Self(figures.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_do_not_depend_on_the_order_of_rounds() {
        let figures = Series(vec![5.0, 1.0, 4.0, 2.0, 3.0]);
        assert_eq!(figures.median(), 3.0);
        assert_eq!(figures.quartiles(), (2.0, 4.0));
        assert_eq!((figures.quantile(0.99), figures.quantile(1.0)), (5.0, 5.0));
        assert!(Series(vec![]).median().is_nan());
    }

    #[test]
    fn a_disturbed_round_does_not_change_the_ratio() {
        let ours = Series(vec![2.0, 20.0, 2.2]);
        let raw = Series(vec![1.0, 10.0, 1.0]);
        assert_eq!(ours.over(&raw).median(), 2.0);
        assert_eq!(ours.over(&raw).quantile(1.0), 2.2);
    }
}
