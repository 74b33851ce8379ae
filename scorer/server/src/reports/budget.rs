//! Limits how much work one caller's reports may cause.

use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use tokio::time::Instant;

/// Each of these uses up a caller's budget.
pub(super) const REPORTS_PER_SECOND: u64 = 10_000;
pub(super) const BYTES_PER_SECOND: u64 = 25_000_000;
pub(super) const KEYS_PER_SECOND: u64 = 250_000;

const REPORT_COST: Duration = Duration::from_nanos(1_000_000_000 / REPORTS_PER_SECOND);
const BYTE_COST: Duration = Duration::from_nanos(1_000_000_000 / BYTES_PER_SECOND);
const KEY_COST: Duration = Duration::from_nanos(1_000_000_000 / KEYS_PER_SECOND);

/// The cost that may be spent at once after a quiet time.
const BURST: Duration = Duration::from_millis(500);

const CALLERS_MAX: usize = 4096;

/// For each caller's address, the time at which its token bucket is full again.
#[derive(Debug)]
pub(super) struct CallerBudgets(Mutex<Cache<Option<IpAddr>, Instant>>);

impl Default for CallerBudgets {
    fn default() -> Self {
        Self(Mutex::new(Cache::new(CALLERS_MAX)))
    }
}

impl CallerBudgets {
    /// Pays for a call's reports. The error is the time until the caller may send again.
    pub(super) fn admit(
        &self,
        caller: Option<IpAddr>,
        reports: usize,
        bytes: usize,
    ) -> Result<(), Duration> {
        let full_at = self.0.lock().get(&caller).copied();
        let pause = full_at.map_or(Duration::ZERO, |full_at| {
            full_at.saturating_duration_since(Instant::now() + BURST)
        });
        if !pause.is_zero() {
            return Err(pause);
        }

        let by_count = REPORT_COST * reports.max(1) as u32;
        self.spend(caller, by_count.max(BYTE_COST * bytes as u32));
        Ok(())
    }

    /// Pays for the routes of an admitted call.
    pub(super) fn spend_on_keys(&self, caller: Option<IpAddr>, keys: usize) {
        self.spend(caller, KEY_COST * keys as u32);
    }

    fn spend(&self, caller: Option<IpAddr>, cost: Duration) {
        let mut callers = self.0.lock();
        let now = Instant::now();
        let full_at = callers
            .get(&caller)
            .map_or(now, |full_at| now.max(*full_at));
        callers.insert(caller, full_at + cost);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn report_budget_limits_a_flooding_caller_and_no_other() {
        let budgets = CallerBudgets::default();
        let [flooding, other] = [1, 2].map(|host| Some(IpAddr::from([10, 0, 0, host])));

        let mut admitted_keys = 0;
        for _ in 0..10_000 {
            if budgets.admit(flooding, 10, 0).is_ok() {
                budgets.spend_on_keys(flooding, 12_250);
                admitted_keys += 12_250;
            }
            assert_eq!(budgets.admit(other, 5, 0), Ok(()));
            tokio::time::advance(Duration::from_millis(1)).await;
        }

        assert!(
            (2_500_000..2_600_000).contains(&admitted_keys),
            "{admitted_keys}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn report_budget_admits_few_large_calls_of_one_caller_at_once() {
        let budgets = CallerBudgets::default();

        let admitted = (0..100).filter(|_| budgets.admit(None, 1, 1_000_000).is_ok());

        assert_eq!(admitted.count(), 13);
    }
}
