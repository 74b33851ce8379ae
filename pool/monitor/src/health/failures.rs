//! Whether failed requests are the engine's fault.
//!
//! A bad request fails at every engine. So an engine's failures are compared with the successes of the others.
//!
//! Callers decide which [`Outcome`] a response has:
//!
//! - Status 5xx is a failure.
//! - Status 401 is a failure if the key is the gateway's.
//! - An adapter's failure counts only if another engine serves the request.
//! - Status 429 means busy, which is no failure. So does 503 from an engine that shows work.

use std::time::Duration;

use tokio::time::Instant;

use super::{Outcome, PoolHealthBaseline};

#[derive(Debug, Default)]
pub(crate) struct RequestFailureTracker {
    streak: FailureStreak,
    /// Answers in a row that the engine began and did not finish.
    broken_off: u32,
    /// When a request last failed or was refused as too much.
    refused_at: Option<Instant>,
}

/// The failures since the last success.
#[derive(Debug, Default)]
struct FailureStreak {
    count: u32,
    /// Failures of requests that another engine then served.
    proven: u32,
    /// Failures with a success at another engine between them and the failure before.
    outliers: u32,
    last_at: Option<Instant>,
    /// [`PoolHealthBaseline::served`] at the last failure.
    served: u64,
    is_engines_fault: bool,
}

/// Observations.
impl RequestFailureTracker {
    pub(crate) fn failed(&mut self, outcome: Outcome, pool: &PoolHealthBaseline, now: Instant) {
        let streak = &mut self.streak;
        let others_served_meanwhile = streak.count > 0 && streak.served != pool.served;
        if outcome == Outcome::FailedAlone {
            streak.proven = streak.proven.saturating_add(1);
        }
        if outcome != Outcome::FailedEverywhere && others_served_meanwhile {
            streak.outliers = streak.outliers.saturating_add(1);
        }

        streak.count = streak.count.saturating_add(1);
        streak.last_at = Some(now);
        streak.served = pool.served;
        self.refused(now);
    }

    /// The engine has not served a request, for whatever cause.
    pub(crate) fn refused(&mut self, now: Instant) {
        self.refused_at = Some(now);
    }

    /// The engine has ended an answer that it had begun.
    pub(crate) fn answer_ended(&mut self, is_whole: bool) {
        self.broken_off = if is_whole {
            0
        } else {
            self.broken_off.saturating_add(1)
        };
    }

    /// The evidence of its paths has shown that the engine is failing.
    pub(crate) fn blamed(&mut self) {
        self.streak.is_engines_fault = true;
    }

    /// Ends the streak. Returns whether it had failures that were not the engine's fault.
    pub(super) fn served(&mut self) -> bool {
        let streak = std::mem::take(&mut self.streak);
        streak.count > 0 && !streak.is_engines_fault
    }

    pub(super) fn restarted(&mut self) {
        self.streak = FailureStreak::default();
        self.broken_off = 0;
    }
}

/// So many failures in a row count as several.
const SEVERAL: u32 = 3;

/// A failure is recent for this long. The requests that caused an older one may have ended.
const RECENT_FOR: Duration = Duration::from_secs(10);

/// Rules.
impl RequestFailureTracker {
    /// Each of three rules can show that the streak is the engine's fault.
    pub(super) fn judge(&mut self, pool: &PoolHealthBaseline, now: Instant) {
        let streak = &mut self.streak;
        streak.is_engines_fault |=
            streak.fails_alone(pool, now) || streak.is_proven() || streak.is_outlier();
    }

    /// An engine is also failing while several answers in a row have broken off.
    pub(super) fn is_failing(&self) -> bool {
        self.streak.is_engines_fault || self.broken_off >= SEVERAL
    }

    /// After several failures, other engines are preferred for a moment. Their outcomes show who is at fault.
    pub(super) fn are_suspicious(&self, now: Instant) -> bool {
        const DEGRADED_FOR: Duration = Duration::from_secs(2);

        self.streak.count >= SEVERAL && self.streak.last_is_within(DEGRADED_FOR, now)
    }

    pub(super) fn has_last_request_failed(&self) -> bool {
        self.streak.count > 0
    }

    pub(crate) fn has_refused_lately(&self, now: Instant) -> bool {
        self.refused_at
            .is_some_and(|refused_at| now.duration_since(refused_at) < RECENT_FOR)
    }
}

impl FailureStreak {
    /// Several requests have failed here, and another engine has served one since. This shows nothing while bad
    /// requests are about.
    fn fails_alone(&self, pool: &PoolHealthBaseline, now: Instant) -> bool {
        let has_failed_lately = self.count >= SEVERAL && self.last_is_within(RECENT_FOR, now);
        let others_served_since = self.served != pool.served;

        has_failed_lately && others_served_since && !pool.has_bad_requests
    }

    /// Other engines have served the very requests that failed here.
    fn is_proven(&self) -> bool {
        const PROVEN_FAILURES: u32 = 2;

        self.proven >= PROVEN_FAILURES
    }

    /// Failures here and successes elsewhere have alternated more often than bad requests explain.
    fn is_outlier(&self) -> bool {
        const OUTLIER_FAILURES: u32 = 8;

        self.outliers >= OUTLIER_FAILURES
    }

    fn last_is_within(&self, time: Duration, now: Instant) -> bool {
        self.last_at
            .is_some_and(|failed_at| now.duration_since(failed_at) < time)
    }
}
