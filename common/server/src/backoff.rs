//! How long to wait before trying again.

use std::time::Duration;

/// Exponential backoff. Jitter shortens each delay by up to half, so that clients that lost the
/// same server do not all return at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The delay after the first failure.
    pub min: Duration,
    pub max: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self {
            min: Duration::from_millis(100),
            max: Duration::from_secs(5),
        }
    }
}

impl Backoff {
    /// The delay after `failures` consecutive failures, counted from 1.
    #[must_use]
    pub fn delay(&self, failures: u32) -> Duration {
        self.longest(failures)
            .mul_f64(rand::random_range(0.5..=1.0))
    }

    /// [`delay`](Self::delay) without jitter.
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
    fn backoff_doubles_up_to_its_maximum_with_jitter() {
        let (min, max) = (Duration::from_millis(20), Duration::from_millis(500));
        let backoff = Backoff { min, max };
        let growing = (1..).zip([20, 40, 80, 160, 320, 500, 500]);
        for (failures, most) in growing.chain([(0, 20), (u32::MAX, 500)]) {
            let (delay, most) = (backoff.delay(failures), Duration::from_millis(most));
            assert!(delay <= most && delay >= most / 2, "{delay:?} of {most:?}");
        }
    }
}
