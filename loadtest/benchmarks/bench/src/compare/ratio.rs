//! The ratio of paired measurements, its confidence interval, and the verdict on it.

use std::fmt;

/// Student's t for a two-sided interval of 99%, by degrees of freedom from 1. More degrees use the
/// last value, which widens an interval by less than a fourteenth.
const STUDENT_T: [f64; 30] = [
    63.657, 9.925, 5.841, 4.604, 4.032, 3.707, 3.499, 3.355, 3.250, 3.169, 3.106, 3.055, 3.012,
    2.977, 2.947, 2.921, 2.898, 2.878, 2.861, 2.845, 2.831, 2.819, 2.807, 2.797, 2.787, 2.779,
    2.771, 2.763, 2.756, 2.750,
];

/// The verdict "same" rules out a difference of this share, or of the threshold if that is larger.
const SAME_WITHIN: f64 = 0.1;

/// NEW divided by OLD, with the bounds of its 99% confidence interval.
#[derive(Debug, Clone, Copy)]
pub(super) struct RatioWithInterval {
    pub(super) mean: f64,
    pub(super) low: f64,
    pub(super) high: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RatioVerdict {
    Better,
    Worse,
    Same,
    /// The interval neither shows a difference nor rules out a large one.
    Unclear,
}

impl RatioWithInterval {
    /// Takes the ratios of independent rounds. The interval of a single round is unbounded.
    pub(super) fn of(rounds: &[f64]) -> Self {
        let mean = geometric_mean(rounds);
        let margin = log_margin(rounds, mean).exp();
        Self {
            mean,
            low: mean / margin,
            high: mean * margin,
        }
    }

    /// Takes the figures of two subjects in the same rounds.
    pub(super) fn between(dividends: &[f64], divisors: &[f64]) -> Self {
        let rounds = dividends.iter().zip(divisors);
        Self::of(&Vec::from_iter(
            rounds.map(|(dividend, divisor)| dividend / divisor),
        ))
    }

    /// `threshold` is a share. Requiring the whole interval to be beyond it keeps false alarms rare
    /// in a report with many rows.
    pub(super) fn verdict(self, threshold: f64) -> RatioVerdict {
        let different_from = 1.0 + threshold;
        let same_up_to = 1.0 + SAME_WITHIN.max(threshold);

        if self.low > different_from {
            RatioVerdict::Worse
        } else if self.high < 1.0 / different_from {
            RatioVerdict::Better
        } else if self.low >= 1.0 / same_up_to && self.high <= same_up_to {
            RatioVerdict::Same
        } else {
            RatioVerdict::Unclear
        }
    }
}

impl fmt::Display for RatioWithInterval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2} ({:.2} to {:.2})", self.mean, self.low, self.high)
    }
}

pub(super) fn geometric_mean(values: &[f64]) -> f64 {
    let log_sum: f64 = values.iter().map(|value| value.ln()).sum();
    (log_sum / values.len() as f64).exp()
}

/// Half the width of the interval of the ratios' mean logarithm.
fn log_margin(ratios: &[f64], mean: f64) -> f64 {
    if ratios.len() < 2 {
        return f64::INFINITY;
    }

    let degrees = ratios.len() - 1;
    let squares = ratios.iter().map(|ratio| (ratio / mean).ln().powi(2));
    let variance = squares.sum::<f64>() / degrees as f64;

    let student_t = STUDENT_T[degrees.min(STUDENT_T.len()) - 1];
    student_t * (variance / ratios.len() as f64).sqrt()
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::RatioVerdict::{Better, Same, Unclear, Worse};
    use super::*;

    /// 2,000 comparisons whose rounds have a standard deviation of 3%.
    fn simulate(truth: f64, rounds: usize) -> Vec<RatioWithInterval> {
        let mut random = SmallRng::seed_from_u64(1);
        let mut round = || {
            let normal: f64 = (0..12).map(|_| random.random_range(-0.5..0.5_f64)).sum();
            truth * (0.03 * normal).exp()
        };

        let comparison = |_| RatioWithInterval::of(&Vec::from_iter((0..rounds).map(|_| round())));
        (0..2_000).map(comparison).collect()
    }

    #[test]
    fn confidence_interval_is_students_t_on_logarithms() {
        let ratio = RatioWithInterval::of(&[0.09, 0.1, 0.11].map(f64::exp));

        let logarithms = [ratio.low, ratio.mean, ratio.high].map(f64::ln);
        assert_eq!(format!("{logarithms:.4?}"), "[0.0427, 0.1000, 0.1573]");
    }

    #[test]
    fn confidence_interval_misses_the_true_ratio_once_in_a_hundred() {
        for rounds in [2, 5, 12, 40] {
            let mut missed = simulate(1.1, rounds);
            missed.retain(|ratio| !(ratio.low..ratio.high).contains(&1.1));
            assert!((5..40).contains(&missed.len()), "{rounds}: {missed:?}");
        }
    }

    #[test]
    fn verdict_ignores_noise_and_detects_fifteen_percent() {
        for (truth, expected) in [(1.0, Same), (1.15, Worse), (0.85, Better)] {
            let mut wrong = simulate(truth, 12);
            wrong.retain(|ratio| ratio.verdict(0.02) != expected);
            assert!(wrong.len() <= 1, "{truth}: {wrong:?}");
        }
    }

    #[test]
    fn verdict_counts_a_difference_only_beyond_the_threshold() {
        let ratio = RatioWithInterval::of(&[1.15; 4]);
        assert_eq!(ratio.verdict(0.1), Worse);
        assert_eq!(ratio.verdict(0.2), Same);
    }

    #[test]
    fn verdict_is_unclear_with_too_few_or_scattered_rounds() {
        assert_eq!(RatioWithInterval::of(&[2.0]).verdict(0.02), Unclear);
        assert_eq!(
            RatioWithInterval::of(&[0.8, 1.0, 1.25]).verdict(0.02),
            Unclear
        );
    }
}
