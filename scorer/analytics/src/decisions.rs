//! The decisions that pickers have reported, kept to explain where requests went.
//!
//! A picker reports a decision when it is made, and again with its result when the request has ended.

mod filter;
mod ring;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use proto_api::DecisionCounter;
use proto_api::v1::Decision;

use crate::counters::{EngineCounterIncrease, EnginesWithHitCounters};
use crate::savings::{RoutedRequestTallyView, SavingsTally, SentPrefixHistory};
use ring::DecisionRing;

pub use filter::DecisionFilter;

/// The most decisions that are kept whole.
const CAPACITY: usize = 8192;

/// The window for requests per second. It is shorter if the whole decisions cover less time.
const RATE_WINDOW_MS: u64 = 10_000;

/// The decisions of all pickers, and the causes of the tokens that their requests computed.
#[derive(Debug)]
pub struct Decisions {
    state: Mutex<DecisionsState>,
    pub(crate) tally: Arc<SavingsTally>,
}

#[derive(Debug)]
struct DecisionsState {
    ring: DecisionRing,
    prompts: SentPrefixHistory,
    counted_engines: EnginesWithHitCounters,
}

impl Default for Decisions {
    fn default() -> Self {
        Self::new(Arc::default())
    }
}

impl Decisions {
    /// The causes of requests that have ended are added to `tally`.
    pub fn new(tally: Arc<SavingsTally>) -> Self {
        let state = DecisionsState {
            ring: DecisionRing::new(CAPACITY),
            prompts: SentPrefixHistory::default(),
            counted_engines: EnginesWithHitCounters::default(),
        };
        Self {
            state: Mutex::new(state),
            tally,
        }
    }

    /// Stores reported decisions, with the tokens and causes of those that have ended. A known
    /// number replaces the earlier report. Causes are summed by the base models that `bases` gives.
    /// `counter` sees each request's beginning and end once.
    pub fn keep(
        &self,
        reported: Vec<Decision>,
        bases: &BTreeMap<String, String>,
        counter: Option<&dyn DecisionCounter>,
    ) {
        let DecisionsState {
            ring,
            prompts,
            counted_engines,
        } = &mut *self.state.lock();
        let now = Instant::now();

        for mut decision in reported {
            // Another scheduler's two reports may pass different scorers, and so change their order.
            // It may also report a failed attempt, and then the success of its retry.
            let succeeds = ring::has_succeeded(&decision);
            let earlier = ring
                .summary(decision.number)
                .filter(|earlier| earlier.has_succeeded || !succeeds);
            let has_ended = earlier.is_some_and(|earlier| earlier.has_ended);
            if has_ended && decision.result.is_none() {
                continue;
            }
            if !has_ended && let Some(counter) = counter {
                counter.count(
                    &decision,
                    !decision.reported_before && !ring.has(decision.number),
                );
            }

            let checkpoints = std::mem::take(&mut decision.marks);
            let model = bases.get(&decision.model).unwrap_or(&decision.model);

            decision.exact = decision.is_predicted_exactly();
            decision.tokens = decision.count_tokens();

            // An end that is reported twice must be counted once.
            decision.causes = match earlier {
                Some(earlier) if earlier.has_ended => earlier.causes.clone(),
                _ => {
                    let is_counted = counted_engines.have_computed(&decision);
                    prompts.explain(&decision, &checkpoints, model, is_counted, &self.tally, now)
                }
            };

            decision.trace.clear();
            ring.insert(decision, now);
        }
    }

    /// Adds what the engines' counters have gained. `gains` also has the engines that were idle.
    pub fn add_gains(&self, gains: &[EngineCounterIncrease]) {
        self.state.lock().counted_engines = EnginesWithHitCounters::of(gains);
        self.tally.add_gains(gains, Instant::now());
    }

    pub fn routed_requests(&self) -> RoutedRequestTallyView<'_> {
        RoutedRequestTallyView {
            tally: &self.tally,
            remembered: self.state.lock().prompts.remembered(Instant::now()),
        }
    }

    /// At most `limit` of the decisions that match `filter`, newest first.
    pub fn latest(&self, filter: &DecisionFilter<'_>, limit: usize) -> Vec<Decision> {
        // Reports do not wait for the decoding.
        let found = self.state.lock().ring.find(filter, limit);
        found.decode()
    }

    /// The request rate of each endpoint that received requests within the window.
    pub fn requests_per_second(&self, now_ms: u64) -> BTreeMap<String, f64> {
        let ring = &self.state.lock().ring;

        let mut since_ms = now_ms.saturating_sub(RATE_WINDOW_MS);
        if ring.summaries().len() == CAPACITY {
            let times = ring.summaries().map(|summary| summary.decided_at_ms);
            since_ms = since_ms.max(times.min().unwrap_or(0));
        }
        let rate_of_one = 1000.0 / now_ms.saturating_sub(since_ms).max(1) as f64;

        let mut rates = BTreeMap::<&str, f64>::new();
        for summary in ring.summaries() {
            if summary.decided_at_ms >= since_ms
                && let Some(address) = &summary.chosen
            {
                *rates.entry(address).or_default() += rate_of_one;
            }
        }
        rates
            .into_iter()
            .map(|(address, rate)| (address.to_owned(), rate))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proto_api::v1::{ConsideredEndpoint, DecisionResult};

    use super::*;

    fn decision(number: u64) -> Decision {
        Decision {
            number,
            request_id: format!("r{}", number % 2),
            decided_at_ms: number,
            endpoints: vec![ConsideredEndpoint {
                address: "10.0.0.1:8000".to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    #[test]
    fn latest_decisions_are_kept_as_last_reported() {
        let decisions = Decisions::default();
        decisions.keep(
            (0..CAPACITY as u64 + 2).map(decision).collect(),
            &BTreeMap::new(),
            None,
        );

        let ended = Decision {
            result: Some(DecisionResult::default()),
            ..decision(3)
        };
        decisions.keep(vec![ended.clone()], &BTreeMap::new(), None);

        let all = decisions.latest(&DecisionFilter::default(), usize::MAX);
        assert_eq!(all.len(), CAPACITY);
        assert_eq!(all[0].number, CAPACITY as u64 + 1);
        assert_eq!(all[CAPACITY - 2], ended);

        let of_one = decisions.latest(&DecisionFilter::of_request("r1"), 2);
        assert!(of_one.len() == 2 && of_one.iter().all(|found| found.request_id == "r1"));
    }

    #[test]
    fn older_decision_is_found_by_request_id_as_last_reported() {
        let decisions = Decisions::default();
        let long = |result| Decision {
            request_id: "long".to_owned(),
            result,
            ..decision(0)
        };
        let many = CAPACITY as u64;

        for (round, result) in [(1, None), (2, Some(DecisionResult::default()))] {
            let reported = long(result);
            decisions.keep(vec![reported.clone()], &BTreeMap::new(), None);
            assert_eq!(
                decisions.latest(&DecisionFilter::of_request("long"), 9),
                std::slice::from_ref(&reported)
            );

            decisions.keep(
                (round * many..(round + 1) * many).map(decision).collect(),
                &BTreeMap::new(),
                None,
            );
            assert_eq!(
                decisions.latest(&DecisionFilter::of_request("long"), 9),
                [reported]
            );
        }
    }

    #[test]
    fn request_rate_covers_only_the_time_of_kept_decisions() {
        let decisions = Decisions::default();
        let rate = |now| decisions.requests_per_second(now).into_values().next();
        assert_eq!(rate(0), None);

        decisions.keep((0..100).map(decision).collect(), &BTreeMap::new(), None);
        let few = rate(RATE_WINDOW_MS).unwrap();
        assert!((few - 10.0).abs() < 0.001, "{few}");
        assert_eq!(rate(RATE_WINDOW_MS + 100), None);

        // One in each millisecond.
        decisions.keep(
            (0..CAPACITY as u64).map(decision).collect(),
            &BTreeMap::new(),
            None,
        );
        let busy = rate(CAPACITY as u64).unwrap();
        assert!((busy - 1000.0).abs() < 1.0, "{busy}");
    }
}
