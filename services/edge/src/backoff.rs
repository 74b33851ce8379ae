//! How long to wait before trying again.

use std::time::Duration;

/// Waits that double with every failure, each cut by up to half at random, so that
/// clients that lost the same server do not come back at the same moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The wait after the first failure.
    pub min: Duration,
    /// The longest wait.
    pub max: Duration,
}

impl Default for Backoff {
    /// From 100 ms to 5 s.
    fn default() -> Self {
        Self {
            min: Duration::from_millis(100),
            max: Duration::from_secs(5),
        }
    }
}

impl Backoff {
    /// The wait after so many failures in a row, counted from 1.
    #[must_use]
    pub fn delay(&self, failures: u32) -> Duration {
        self.longest(failures)
            .mul_f64(rand::random_range(0.5..=1.0))
    }

    /// The same without jitter.
    #[must_use]
    pub fn longest(&self, failures: u32) -> Duration {
        let doublings = failures.saturating_sub(1).min(31);
        self.min.saturating_mul(1 << doublings).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grows_within_its_bounds() {
        let (min, max) = (Duration::from_millis(20), Duration::from_millis(500));
        let backoff = Backoff { min, max };
        let growing = (1..).zip([20, 40, 80, 160, 320, 500, 500]);
        for (failures, most) in growing.chain([(0, 20), (u32::MAX, 500)]) {
            let (delay, most) = (backoff.delay(failures), Duration::from_millis(most));
            assert!(delay <= most && delay >= most / 2, "{delay:?} of {most:?}");
        }
    }
}
