//! A token bucket of CPU time.

use std::time::Duration;

use tokio::time::Instant;

/// The work that may be done at once after a quiet time.
const BURST: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct CpuBudget {
    /// Work may take one second in this many.
    one_in: u32,
    /// When the bucket is full again.
    full_at: Instant,
}

impl CpuBudget {
    pub(super) fn percent_of_a_core(percent: u32) -> Self {
        Self {
            one_in: 100 / percent,
            full_at: Instant::now(),
        }
    }

    /// How long until work may go on.
    pub(super) fn pause(&self) -> Duration {
        self.full_at
            .saturating_duration_since(Instant::now() + BURST * self.one_in)
    }

    /// A process that was frozen has not worked meanwhile, so one piece of work costs at most a burst.
    pub(super) fn spend(&mut self, time: Duration) {
        self.full_at = self.full_at.max(Instant::now()) + time.min(BURST) * self.one_in;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cpu_budget_allows_a_burst_and_then_its_share() {
        let step = Duration::from_millis(100);
        let mut budget = CpuBudget::percent_of_a_core(2);
        let mut worked = Duration::ZERO;

        for _ in 0..1000 {
            if budget.pause().is_zero() {
                budget.spend(step);
                worked += step;
            }
            tokio::time::advance(step).await;
        }

        assert_eq!(worked, BURST + step * 1000 / 50);
    }
}
