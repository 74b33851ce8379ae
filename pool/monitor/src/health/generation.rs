//! What an engine has answered when it was asked whether it can generate.

use std::time::Duration;

use tokio::time::Instant;

/// The least time between two checks that an engine passes, or does not know.
const INTERVAL: Duration = Duration::from_secs(30);
/// Longer than [`INTERVAL`], so that the next answer comes in time.
const PASS_COUNTS_FOR: Duration = INTERVAL.saturating_add(Duration::from_secs(10));
/// The check's own token shows in the metrics within this time.
const OWN_WORK_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TestGenerationStatus {
    Asked,
    Passed,
    Failed,
    /// The engine lacks the route.
    Unsupported,
}

#[derive(Debug, Default)]
pub(super) struct TestGenerationHistory {
    last: Option<(TestGenerationStatus, Instant)>,
    passed_at: Option<Instant>,
}

impl TestGenerationHistory {
    pub(super) fn note(&mut self, check: TestGenerationStatus, now: Instant) {
        self.last = Some((check, now));
        if check != TestGenerationStatus::Asked {
            self.passed_at = (check == TestGenerationStatus::Passed).then_some(now);
        }
    }

    pub(super) fn may_ask(&self, now: Instant) -> bool {
        self.last
            .is_none_or(|(_, noted_at)| now.duration_since(noted_at) >= INTERVAL)
    }

    /// Whether work in the metrics may be the check's, which says nothing about waiting requests.
    pub(super) fn may_cause_work(&self, now: Instant) -> bool {
        match self.last {
            Some((TestGenerationStatus::Asked | TestGenerationStatus::Passed, noted_at)) => {
                now.duration_since(noted_at) < OWN_WORK_WITHIN
            }
            _ => false,
        }
    }

    pub(super) fn has_passed_lately(&self, now: Instant) -> bool {
        self.passed_at
            .is_some_and(|passed_at| now.duration_since(passed_at) < PASS_COUNTS_FOR)
    }

    pub(super) fn has_failed(&self) -> bool {
        matches!(self.last, Some((TestGenerationStatus::Failed, _)))
    }
}
