//! The finding about prompts that KV events cannot follow to their end.
//!
//! Such calls succeed, and every engine stays `exact`. A scheduler without estimates routes them by load.

use std::collections::VecDeque;

use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use scorer_analytics::history::SAMPLE_S;
use scorer_server::QueryTotals;

const WINDOW_MINUTES: u64 = 5;

const SHARE_MAX: f64 = 0.25;

/// Fewer prompts say nothing about the traffic.
const PROMPTS_MIN: u64 = 20;

/// Keeps this scorer's finding current.
#[derive(Default)]
pub(crate) struct PartialPromptsCheck {
    /// The totals of the window's samples, oldest first.
    samples: VecDeque<QueryTotals>,
    found: FindingReporter,
}

impl PartialPromptsCheck {
    /// Is called every [`SAMPLE_S`] seconds. Without any engine's events, tokens would gain nothing.
    pub(crate) fn note(&mut self, totals: &QueryTotals, has_events: bool) {
        let finding = self.examine(totals).filter(|_| has_events);
        self.found.set(Vec::from_iter(finding));
    }

    fn examine(&mut self, totals: &QueryTotals) -> Option<Finding> {
        self.samples.push_back(totals.clone());
        let before = if self.samples.len() as u64 > WINDOW_MINUTES * 60 / SAMPLE_S {
            self.samples.pop_front()?
        } else {
            QueryTotals::default()
        };

        let recent = totals.since(&before);
        let partial = recent.until_media + recent.without_tokens;
        let share = partial as f64 / recent.calls.max(1) as f64;
        if partial < PROMPTS_MIN || share <= SHARE_MAX {
            return None;
        }

        let (cause, fix) = if recent.until_media > recent.without_tokens {
            (
                "most have an image, audio or video",
                "for exact matches, set scorer.engines.media. KVAtlas's router and its plugin for llm-d route these \
                 prompts by estimates. So does any other scheduler that asks Score for estimates, and whose choices \
                 `kvatlas why` lists",
            )
        } else {
            (
                "most could not be tokenized, or not in time",
                "`kvatlas why REQUEST` names the cause, and so does no_tokens in Score's response. Give the \
                 scorers the model's tokenizer, or the calls a longer timeout",
            )
        };
        Some(Finding {
            level: Level::Warning,
            kind: FindingKind::PartialPrompts,
            subject: "prompts".to_owned(),
            seen: format!(
                "KV events could not follow {:.0} % of the prompts in the last {WINDOW_MINUTES} minutes; {cause}",
                100.0 * share
            ),
            expected: "matches by the tokens of whole prompts".to_owned(),
            fix: fix.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn totals(calls: u64, until_media: u64, without_tokens: u64) -> QueryTotals {
        let mut totals = QueryTotals::default();
        totals.calls = calls;
        totals.until_media = until_media;
        totals.without_tokens = without_tokens;
        totals
    }

    #[test]
    fn partial_prompts_are_a_finding_with_their_main_cause_until_they_leave_the_window() {
        for (totals, fix) in [
            (totals(100, 30, 10), "scorer.engines.media"),
            (totals(100, 10, 30), "tokenizer"),
        ] {
            let mut check = PartialPromptsCheck::default();

            for _ in 0..WINDOW_MINUTES * 60 / SAMPLE_S {
                let finding = check.examine(&totals).unwrap();
                assert!(finding.seen.contains("40 %"), "{}", finding.seen);
                assert!(finding.fix.contains(fix), "{}", finding.fix);
            }
            assert_eq!(check.examine(&totals), None);
        }
    }

    #[test]
    fn few_partial_prompts_are_no_finding() {
        for totals in [totals(1_000, 150, 100), totals(19, 19, 0)] {
            assert_eq!(PartialPromptsCheck::default().examine(&totals), None);
        }
    }
}
