//! Limits how much work one caller's reports may cause.

use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use tokio::time::Instant;

/// A caller may send 10,000 reports a second, or record 250,000 keys.
const REPORT_COST: Duration = Duration::from_micros(100);
const KEY_COST: Duration = Duration::from_micros(4);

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
    pub(super) fn admit(&self, caller: Option<IpAddr>, reports: usize) -> Result<(), Duration> {
        let full_at = self.0.lock().get(&caller).copied();
        let pause = full_at.map_or(Duration::ZERO, |full_at| {
            full_at.saturating_duration_since(Instant::now() + BURST)
        });
        if !pause.is_zero() {
            return Err(pause);
        }

        self.spend(caller, REPORT_COST * reports.max(1) as u32);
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
            if budgets.admit(flooding, 10).is_ok() {
                budgets.spend_on_keys(flooding, 12_250);
                admitted_keys += 12_250;
            }
            assert_eq!(budgets.admit(other, 5), Ok(()));
            tokio::time::advance(Duration::from_millis(1)).await;
        }

        assert!(
            (2_500_000..2_600_000).contains(&admitted_keys),
            "{admitted_keys}"
        );
    }
}
