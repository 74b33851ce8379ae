//! The finding about `Score` calls that keep failing, for any reason but overload.
//!
//! A scheduler that gets no answer routes by load, so nobody else may notice. A caller with the wrong
//! certificate authority gets no further than the TLS handshake, so that counts as a failed call too.

use std::collections::VecDeque;

use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use common_server::tls::RejectedHandshakes;
use scorer_analytics::history::SAMPLE_S;
use scorer_server::{QueryTotals, TypicalFailure};

/// The chart's alerts have the same threshold.
const FAILING_SHARE_MAX: f64 = 0.05;

/// Samples without calls are not kept, so that a caller with little traffic is noticed too.
const SAMPLES: usize = 6;

/// Failures in fewer samples are a mistyped command, or a scorer's start.
const FAILING_SAMPLES_MIN: usize = 4;

/// The finding ends when nobody has called for this long.
const IDLE_S_MAX: u64 = 60;

/// Failures that are further apart do not add up.
const PAUSE_S_MAX: u64 = 3600;

/// The status that NGINX logs for a rejected TLS handshake.
const REJECTED_HANDSHAKE: u16 = 495;

/// Keeps this scorer's finding current.
#[derive(Default)]
pub(crate) struct FailingCallsCheck {
    previous: QueryTotals,
    /// What the totals have gained in each sample, oldest first.
    samples: VecDeque<QueryTotals>,
    idle_s: u64,
    previous_handshakes: u64,
    /// Whether rejected handshakes were most of the faults in the last sample that had any.
    is_about_handshakes: bool,
    found: FindingReporter,
}

impl FailingCallsCheck {
    /// Is called every [`SAMPLE_S`] seconds.
    pub(crate) fn note(
        &mut self,
        mut totals: QueryTotals,
        of_calls: Option<TypicalFailure>,
        handshakes: RejectedHandshakes,
    ) {
        totals.calls += handshakes.count;
        totals.rejected_unexpectedly += handshakes.count;

        let new_faults = totals.since(&self.previous).faults();
        if new_faults > 0 {
            let new_handshakes = handshakes.count - self.previous_handshakes;
            self.is_about_handshakes = 2 * new_handshakes > new_faults;
        }
        self.previous_handshakes = handshakes.count;
        self.add_sample(totals);

        let typical = if self.is_about_handshakes {
            Some(as_failure(handshakes))
        } else {
            of_calls
        };
        let finding = typical.and_then(|failure| self.diagnose(&failure));
        self.found.set(Vec::from_iter(finding));
    }

    fn add_sample(&mut self, totals: QueryTotals) {
        let gained = totals.since(&self.previous);
        self.previous = totals;

        if gained.calls == 0 {
            self.idle_s += SAMPLE_S;
            return;
        }

        // A job that calls in bursts adds up its samples, unless it has been mended in between.
        let is_mended = self.idle_s > IDLE_S_MAX && gained.faults() == 0;
        if is_mended || self.idle_s > PAUSE_S_MAX {
            self.samples.clear();
        }
        self.idle_s = 0;
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(gained);
    }

    fn diagnose(&self, typical: &TypicalFailure) -> Option<Finding> {
        let failing_samples = self.samples.iter().filter(|sample| sample.faults() > 0);
        let calls: u64 = self.samples.iter().map(|sample| sample.calls).sum();
        let faults: u64 = self.samples.iter().map(QueryTotals::faults).sum();

        let share = faults as f64 / calls.max(1) as f64;
        let is_lasting =
            failing_samples.count() >= FAILING_SAMPLES_MIN && self.idle_s <= IDLE_S_MAX;
        if !is_lasting || share <= FAILING_SHARE_MAX {
            return None;
        }

        let caller = match typical.caller {
            Some(address) => address.to_string(),
            None => "this process's picker".to_owned(),
        };
        Some(Finding {
            level: if faults == calls {
                Level::Error
            } else {
                Level::Warning
            },
            kind: FindingKind::ScoreFailing,
            subject: "Score calls".to_owned(),
            seen: format!(
                "{:.0} % of the calls fail. A recent one came from {caller}, and ended with {}",
                100.0 * share,
                typical.reason
            ),
            expected: "an answer to every call".to_owned(),
            fix: fix_for(typical.status).to_owned(),
        })
    }
}

fn as_failure(handshakes: RejectedHandshakes) -> TypicalFailure {
    TypicalFailure {
        status: REJECTED_HANDSHAKE,
        reason: format!("a rejected TLS handshake: {}", handshakes.last_error),
        caller: handshakes.last_client,
    }
}

fn fix_for(status: u16) -> &'static str {
    match status {
        REJECTED_HANDSHAKE => {
            "if that caller is yours, let it use TLS with the present certificate authority of this \
             process. A certificate of its own must be from that authority too"
        }
        401 | 403 => {
            "if that caller is yours, give it a valid token, or list it in access.clients with the \
             `ask` permission. The scorers' logs name each refused caller"
        }
        404 => {
            "correct the model's name in that caller. If the name is right, add it to the model's \
             aliases in models, or start an engine that serves it"
        }
        409 => "give the scorers what the reason names, or change that caller's request",
        504 => "give the scorers more CPU, add scorers, or raise that caller's deadline",
        500.. => "see the scorer's log",
        _ => "correct that caller's request; see docs/reference/api/score.md",
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use common_server::failed_calls::CallOrigin;

    use super::*;

    const SCHEDULER: CallOrigin = CallOrigin {
        address: None,
        is_picker: false,
    };

    /// Adds a sample with so many answers and failures, and returns the finding.
    fn sample(
        check: &mut FailingCallsCheck,
        answers: u32,
        failures: &[(u16, CallOrigin)],
    ) -> Option<Finding> {
        let mut totals = check.previous.clone();
        for _ in 0..answers {
            totals.count_answer(1, 0, Duration::ZERO);
        }
        for (status, origin) in failures {
            totals.count_failure(*status, *origin);
        }
        check.add_sample(totals);

        check.diagnose(&TypicalFailure {
            status: 404,
            reason: "not_found: no model org/other".to_owned(),
            caller: Some([10, 0, 0, 7].into()),
        })
    }

    fn level_after_a_minute(answers: u32, failure: (u16, CallOrigin)) -> Option<Level> {
        let mut check = FailingCallsCheck::default();
        let found = (0..60 / SAMPLE_S).map(|_| sample(&mut check, answers, &[failure; 10]));
        Some(Vec::from_iter(found).pop()??.level)
    }

    #[test]
    fn failing_calls_are_an_error_only_without_any_answer() {
        assert_eq!(
            level_after_a_minute(0, (404, SCHEDULER)),
            Some(Level::Error)
        );
        assert_eq!(
            level_after_a_minute(0, (503, SCHEDULER)),
            Some(Level::Error)
        );
        assert_eq!(
            level_after_a_minute(1, (401, SCHEDULER)),
            Some(Level::Warning)
        );
        assert_eq!(level_after_a_minute(1_000, (401, SCHEDULER)), None);
    }

    #[test]
    fn overload_and_unknown_models_of_pickers_are_no_failing_calls() {
        let picker = CallOrigin::OWN_PICKER;

        assert_eq!(level_after_a_minute(0, (429, SCHEDULER)), None);
        assert_eq!(level_after_a_minute(0, (404, picker)), None);
        assert_eq!(level_after_a_minute(0, (401, picker)), Some(Level::Error));
    }

    #[test]
    fn burst_of_failing_calls_is_no_finding() {
        let mut check = FailingCallsCheck::default();

        assert_eq!(sample(&mut check, 0, &[(400, SCHEDULER); 1_000]), None);
    }

    #[test]
    fn repeated_bursts_of_failing_calls_are_a_finding_until_one_succeeds() {
        let mut check = FailingCallsCheck::default();
        let mut burst = |answers, failures: &[_]| {
            for _ in 0..=IDLE_S_MAX / SAMPLE_S {
                sample(&mut check, 0, &[]);
            }
            sample(&mut check, answers, failures).is_some()
        };

        let found = [(); FAILING_SAMPLES_MIN].map(|()| burst(0, &[(404, SCHEDULER); 50]));

        assert_eq!(found, [false, false, false, true]);
        assert!(!burst(50, &[]));
    }

    #[test]
    fn failing_calls_hours_apart_are_no_finding() {
        let mut check = FailingCallsCheck::default();

        for _ in 0..SAMPLES {
            for _ in 0..=PAUSE_S_MAX / SAMPLE_S {
                sample(&mut check, 0, &[]);
            }
            assert_eq!(sample(&mut check, 0, &[(404, SCHEDULER)]), None);
        }
    }

    #[test]
    fn rare_failing_calls_are_a_finding_until_they_succeed_or_cease() {
        for (answers, samples_to_end) in [(1, 3), (0, IDLE_S_MAX / SAMPLE_S + 1)] {
            let mut check = FailingCallsCheck::default();
            let mut finding = None;
            for _ in 0..SAMPLES {
                sample(&mut check, 0, &[]);
                finding = sample(&mut check, 0, &[(404, SCHEDULER)]);
            }

            let seen = finding.unwrap().seen;
            assert!(
                seen.contains("from 10.0.0.7") && seen.ends_with("org/other"),
                "{seen}"
            );
            let ended_after = (1..100).find(|_| sample(&mut check, answers, &[]).is_none());
            assert_eq!(ended_after, Some(samples_to_end));
        }
    }
}
