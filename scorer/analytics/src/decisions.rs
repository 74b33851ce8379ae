//! The latest decisions that pickers have reported, kept to explain where requests went.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proto_api::DecisionCounter;
use proto_api::v1::Decision;

use crate::older_decisions::OlderDecisions;
use crate::savings::{PromptHistory, Tally};

/// The most decisions that are kept whole: about 10 MB, or 50 MB if all have the maximum size.
const CAPACITY: usize = 8192;

/// The window for requests per second. It is shorter if older decisions were evicted.
const RATE_WINDOW_MS: u64 = 10_000;

#[derive(Debug, Default)]
pub struct Decisions(Mutex<History>);

#[derive(Debug, Default)]
struct History {
    by_number: HashMap<u64, Arc<Decision>>,
    /// Decision numbers, in order of arrival.
    order: VecDeque<u64>,
    older: OlderDecisions,
    prompts: PromptHistory,
    causes: Arc<Tally>,
}

impl Decisions {
    pub fn new(causes: Arc<Tally>) -> Self {
        Self(Mutex::new(History {
            causes,
            ..History::default()
        }))
    }

    /// Shows `counter` the reports that are about to be kept. An end may be reported twice, and
    /// older pickers do not set `reported_before`.
    pub fn count(&self, reported: &[Decision], counter: &dyn DecisionCounter) {
        let kept = self.0.lock();
        for decision in reported {
            let earlier = kept.by_number.get(&decision.number);
            if earlier.is_none_or(|earlier| earlier.result.is_none()) {
                counter.count(decision, earlier.is_none() && !decision.reported_before);
            }
        }
    }

    /// Stores reported decisions, with the causes of those that have ended. A decision with a known
    /// number replaces the earlier report. Causes are summed by the models that `bases` gives.
    pub fn keep(&self, reported: Vec<Decision>, bases: &BTreeMap<String, String>) {
        let (kept, now) = (&mut *self.0.lock(), Instant::now());
        for mut decision in reported {
            let (number, marks) = (decision.number, std::mem::take(&mut decision.marks));
            // An end may be reported twice.
            let causes = kept.by_number.get(&number).and_then(|it| it.causes.clone());
            let model = bases.get(&decision.model).unwrap_or(&decision.model);
            let explain = || {
                kept.prompts
                    .explain(&decision, &marks, model, &kept.causes, now)
            };
            decision.causes = causes.or_else(explain);
            if kept.by_number.insert(number, Arc::new(decision)).is_none() {
                kept.order.push_back(number);
            }
            if kept.order.len() > CAPACITY
                && let Some(oldest) = kept.order.pop_front()
                && let Some(oldest) = kept.by_number.remove(&oldest)
            {
                kept.older.keep(Arc::unwrap_or_clone(oldest), now);
            }
        }
    }

    /// The sums of the requests that have ended.
    pub(crate) fn tally(&self) -> Arc<Tally> {
        Arc::clone(&self.0.lock().causes)
    }

    /// How far back prompts are known.
    pub(crate) fn remembered(&self, now: Instant) -> Duration {
        self.0.lock().prompts.remembered(now)
    }

    /// At most `limit` decisions, newest first; only those of `request_id` if that is given.
    pub fn latest(&self, request_id: Option<&str>, limit: usize) -> Vec<Arc<Decision>> {
        let is_wanted = |decision: &&Arc<Decision>| {
            request_id.is_none_or(|wanted| decision.request_id == wanted)
        };
        let kept = self.0.lock();
        let mut latest: Vec<_> = kept.by_number.values().filter(is_wanted).cloned().collect();
        let older = request_id.into_iter().flat_map(|id| kept.older.of(id));
        for older in older.take(limit.saturating_mul(2)) {
            // The end of a long request is reported after its decision has left the latest ones.
            if latest.iter().all(|known| known.number != older.number) {
                latest.push(Arc::new(older));
            }
        }
        drop(kept);
        latest.sort_unstable_by_key(|decision| Reverse(decision.decided_at_ms));
        latest.truncate(limit);
        latest
    }

    /// The request rate of each endpoint that received requests within the window.
    pub fn requests_per_second(&self, now_ms: u64) -> BTreeMap<String, f64> {
        let latest = self.latest(None, CAPACITY);
        let window_start = now_ms.saturating_sub(RATE_WINDOW_MS);
        let since = match latest.get(CAPACITY - 1) {
            Some(oldest) => oldest.decided_at_ms.max(window_start),
            None => window_start,
        };
        let each = 1000.0 / now_ms.saturating_sub(since).max(1) as f64;
        let mut rates = BTreeMap::new();
        let counted = latest
            .iter()
            .take_while(|decision| decision.decided_at_ms >= since);
        for endpoint in counted.filter_map(|decision| decision.endpoints.first()) {
            *rates.entry(endpoint.address.clone()).or_default() += each;
        }
        rates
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
    fn the_latest_are_kept_as_last_reported() {
        let decisions = Decisions::default();
        decisions.keep(
            (0..CAPACITY as u64 + 2).map(decision).collect(),
            &BTreeMap::new(),
        );
        let ended = Decision {
            result: Some(DecisionResult::default()),
            ..decision(3)
        };
        decisions.keep(vec![ended.clone()], &BTreeMap::new());
        let all = decisions.latest(None, usize::MAX);
        assert_eq!(all.len(), CAPACITY);
        assert_eq!(all[0].number, CAPACITY as u64 + 1);
        assert_eq!(*all[CAPACITY - 2], ended);
        let of_one = decisions.latest(Some("r1"), 2);
        assert!(of_one.len() == 2 && of_one.iter().all(|found| found.request_id == "r1"));
    }

    #[test]
    fn an_older_decision_is_found_by_its_request_as_last_reported() {
        let decisions = Decisions::default();
        let long = |result| Decision {
            request_id: "long".to_owned(),
            result,
            ..decision(0)
        };
        let many = CAPACITY as u64;
        for (round, result) in [(1, None), (2, Some(DecisionResult::default()))] {
            let reported = long(result);
            decisions.keep(vec![reported.clone()], &BTreeMap::new());
            assert_eq!(decisions.latest(Some("long"), 9), [reported.clone().into()]);
            decisions.keep(
                (round * many..(round + 1) * many).map(decision).collect(),
                &BTreeMap::new(),
            );
            assert_eq!(decisions.latest(Some("long"), 9), [reported.into()]);
        }
    }

    #[test]
    fn requests_are_counted_over_the_time_that_is_known() {
        let decisions = Decisions::default();
        let rate = |now| decisions.requests_per_second(now).into_values().next();
        assert_eq!(rate(0), None);
        decisions.keep((0..100).map(decision).collect(), &BTreeMap::new());
        let few = rate(RATE_WINDOW_MS).unwrap();
        assert!((few - 10.0).abs() < 0.001, "{few}");
        assert_eq!(rate(RATE_WINDOW_MS + 100), None);
        // One in each millisecond.
        decisions.keep(
            (0..CAPACITY as u64).map(decision).collect(),
            &BTreeMap::new(),
        );
        let busy = rate(CAPACITY as u64).unwrap();
        assert!((busy - 1000.0).abs() < 1.0, "{busy}");
    }
}
