//! The findings about overloaded scorers.
//!
//! A refused picker holds back most of its excess queries, and no scorer sees those. So a scorer reports
//! what it refuses, and a picker reports the requests that it has routed without an answer.

use std::collections::VecDeque;

use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use proto_api::FallbackReason;
use router_decision::DecisionStats;
use scorer_analytics::history::SAMPLE_S;
use scorer_server::QueryTotals;

const WINDOW_S: u64 = 30;

/// The chart's alerts have the same threshold.
const REFUSED_SHARE_MAX: f64 = 0.01;

/// Fewer refusals are no overload, however few queries there are.
const REFUSALS_MIN: u64 = 10;

const FIX: &str = "add scorers (in the chart: scorer.replicas, or the autoscaler's \
                      maxReplicas), or give the scorers' processes more CPU";

/// Keeps this process's findings about overload current.
#[derive(Default)]
pub(crate) struct OverloadCheck {
    queries: RefusalWindow,
    decisions: RefusalWindow,
    found: FindingReporter,
}

impl OverloadCheck {
    /// Is called every [`SAMPLE_S`] seconds, with the counters of the roles that the process has.
    pub(crate) fn note(&mut self, scorer: Option<&QueryTotals>, picker: Option<&DecisionStats>) {
        let mut found = Vec::new();
        found.extend(scorer.and_then(|totals| self.examine_scorer(totals)));
        found.extend(picker.and_then(|stats| self.examine_picker(stats)));
        self.found.set(found);
    }

    fn examine_scorer(&mut self, totals: &QueryTotals) -> Option<Finding> {
        let percent = self.queries.excessive_percent(RefusalCounts {
            all: totals.calls,
            refused: totals.refused,
        })?;

        Some(Finding {
            level: Level::Warning,
            kind: FindingKind::ScorerOverload,
            subject: "scorer overload".to_owned(),
            seen: format!(
                "the scorer is overloaded, and has refused {percent:.0} % of its queries in the \
                 last {WINDOW_S} s"
            ),
            expected: "an answer to every query".to_owned(),
            fix: FIX.to_owned(),
        })
    }

    fn examine_picker(&mut self, stats: &DecisionStats) -> Option<Finding> {
        let percent = self.decisions.excessive_percent(RefusalCounts {
            all: stats.modes.iter().map(|mode| mode.get()).sum(),
            refused: stats.fallbacks[FallbackReason::ScorerBusy as usize].get(),
        })?;

        Some(Finding {
            level: Level::Warning,
            kind: FindingKind::ScoreThrottling,
            subject: "Score throttling".to_owned(),
            seen: format!(
                "{percent:.0} % of the requests in the last {WINDOW_S} s were routed without the \
                 index, because the scorers are overloaded"
            ),
            expected: "an answer to every query".to_owned(),
            fix: FIX.to_owned(),
        })
    }
}

/// Since the start of the process.
#[derive(Clone, Copy, Default)]
struct RefusalCounts {
    all: u64,
    refused: u64,
}

/// The samples of the last [`WINDOW_S`] seconds, oldest first.
#[derive(Default)]
struct RefusalWindow(VecDeque<RefusalCounts>);

impl RefusalWindow {
    /// Adds a sample, and returns the window's percentage of refusals if that is worth a finding.
    fn excessive_percent(&mut self, latest: RefusalCounts) -> Option<f64> {
        self.0.push_back(latest);
        let before = if self.0.len() as u64 > WINDOW_S / SAMPLE_S {
            self.0.pop_front()?
        } else {
            RefusalCounts::default()
        };

        let refused = latest.refused - before.refused;
        let share = refused as f64 / (latest.all - before.all).max(1) as f64;
        (refused >= REFUSALS_MIN && share > REFUSED_SHARE_MAX).then_some(100.0 * share)
    }
}

#[cfg(test)]
mod tests {
    use common_server::failed_calls::CallOrigin;
    use proto_api::FailureKind;
    use router_decision::DecisionMode;

    use super::*;

    fn totals(calls: u64, failures: u64, kind: FailureKind) -> QueryTotals {
        let mut totals = QueryTotals::default();
        for _ in 0..failures {
            totals.count_failure(kind.http_status(), CallOrigin::OWN_PICKER);
        }
        totals.calls = calls;
        totals
    }

    #[test]
    fn scorer_overload_is_a_finding_until_its_refusals_leave_the_window() {
        let mut check = OverloadCheck::default();
        let totals = totals(1_000, 20, FailureKind::Busy);

        for _ in 0..WINDOW_S / SAMPLE_S {
            let finding = check.examine_scorer(&totals).unwrap();
            assert!(finding.seen.contains("refused 2 %"), "{}", finding.seen);
            assert!(finding.fix.starts_with("add scorers"));
        }
        assert_eq!(check.examine_scorer(&totals), None);
    }

    #[test]
    fn rare_refusals_and_other_failures_are_no_overload() {
        for totals in [
            totals(10_000, 20, FailureKind::Busy),
            totals(5, 5, FailureKind::Busy),
            totals(100, 100, FailureKind::Unavailable),
        ] {
            assert_eq!(OverloadCheck::default().examine_scorer(&totals), None);
        }
    }

    #[test]
    fn picker_reports_the_overload_that_its_throttling_hides_from_scorers() {
        let stats = DecisionStats::default();
        stats.modes[DecisionMode::Tracking as usize].inc_by(100);
        stats.modes[DecisionMode::Fallback as usize].inc_by(900);
        stats.fallbacks[FallbackReason::ScorerBusy as usize].inc_by(900);

        let finding = OverloadCheck::default().examine_picker(&stats).unwrap();

        assert!(finding.seen.starts_with("90 %"), "{}", finding.seen);
    }
}
