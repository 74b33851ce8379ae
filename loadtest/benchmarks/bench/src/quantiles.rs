//! Nearest-rank quantiles.

/// Sorted samples.
#[derive(Default)]
pub(crate) struct Quantiles(Vec<f64>);

impl Quantiles {
    pub(crate) fn of(mut times: Vec<f64>) -> Self {
        times.sort_unstable_by(f64::total_cmp);
        Self(times)
    }

    /// The smallest sample that this share of all samples does not exceed. 0 without samples.
    pub(crate) fn at(&self, share: f64) -> f64 {
        let rank = (share * self.0.len() as f64).ceil() as usize;
        let time = self.0.get(rank.saturating_sub(1)).or_else(|| self.0.last());
        time.copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_values_that_occurred() {
        let times = Quantiles::of((1..=1_000).rev().map(f64::from).collect());
        let found = [0.0, 0.5, 0.99, 1.0].map(|share| times.at(share));
        assert_eq!(found, [1.0, 500.0, 990.0, 1_000.0]);
        assert_eq!(Quantiles::of(Vec::new()).at(0.5), 0.0);
    }
}
