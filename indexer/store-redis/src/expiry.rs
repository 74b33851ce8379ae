//! Expires speculative routes on time after Redis's clock was set back. Such a route is a
//! short-lived index entry for a prompt that was just sent to an engine.
//!
//! All writers must use one clock, so they follow a step of the server's at once. Routes from before
//! the step would then last longer by its size.

use std::sync::atomic::{AtomicU64, Ordering};

use proto_model::Timestamp;

/// A smaller step back is within the error of reading the server's clock.
const STEP_MIN_US: u64 = 2_000_000;

/// The longest lifetime of a speculative route.
const LIFETIME_MAX_US: u64 = 60_000_000;

#[derive(Debug, Default)]
pub(crate) struct ExpiryClock {
    /// The server's time at the last expiry.
    last_us: AtomicU64,
}

impl ExpiryClock {
    /// The time for an `Expire` command. The first one after a step back ends all speculative routes.
    pub(crate) fn until(&self, now: Timestamp) -> Timestamp {
        let last_us = self.last_us.swap(now.0, Ordering::Relaxed);
        if last_us.saturating_sub(now.0) < STEP_MIN_US {
            return now;
        }
        Timestamp(last_us.saturating_add(LIFETIME_MAX_US))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_expiry_after_clock_step_back_covers_old_clock_once() {
        let clock = ExpiryClock::default();
        let until = |second: u64| clock.until(Timestamp(second * 1_000_000)).0 / 1_000_000;
        assert_eq!(
            [900, 899, 901, 300, 301].map(until),
            [900, 899, 901, 961, 301]
        );
    }
}
