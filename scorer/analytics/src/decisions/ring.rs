//! One ring of encoded decisions, in the order of their arrival.
//!
//! ```text
//!  dropped ◀── │ shortened: found only by a filter │ whole: also listed │ ◀── reports
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use proto_api::v1::{Causes, Decision};

use super::filter::{DecisionFilter, DecisionSearchKeys};

/// How long a decision is kept after it was shortened.
const TTL: Duration = Duration::from_secs(10 * 60);

/// The limits on shortened decisions: ten minutes at 500 requests a second. The bytes suffice unless
/// names are very long.
const ENTRIES_MAX: usize = 300_000;
const BYTES_MAX: usize = 128 << 20;

/// Counts entries from the first one ever.
type Position = u64;

/// The hashes of a decision's [`DecisionSearchKeys`], so that a search decodes only the likely entries.
type NameHashes = DecisionSearchKeys<NonZeroU32>;

#[derive(Debug)]
pub(super) struct DecisionRing {
    /// A map and no queue, because the end of a long request removes an entry from the middle.
    entries: BTreeMap<Position, EncodedDecision>,
    /// The entries from here on are whole, and their positions have no gaps.
    first_whole: Position,
    whole_max: usize,
    /// One for each whole entry, by its decision's number.
    summaries: HashMap<u64, DecisionSummary>,
    /// The shortened entries without a result, by their decisions' numbers.
    running: HashMap<u64, Position>,
    shortened_bytes: usize,
    /// Has random keys, because clients choose the names.
    hasher: RandomState,
}

#[derive(Debug)]
struct EncodedDecision {
    names: NameHashes,
    number: u64,
    /// `None` while the entry is whole.
    shortened_at: Option<Instant>,
    encoded: Box<[u8]>,
}

/// The fields of a whole decision that are needed without decoding it.
#[derive(Debug)]
pub(super) struct DecisionSummary {
    position: Position,
    names: NameHashes,
    pub(super) decided_at_ms: u64,
    pub(super) has_ended: bool,
    pub(super) has_succeeded: bool,
    /// The address of the chosen endpoint.
    pub(super) chosen: Option<String>,
    pub(super) causes: Option<Causes>,
}

/// Copies of the entries that a search has found.
pub(super) struct FoundDecisions<'a> {
    wanted: DecisionSearchKeys<&'a str>,
    /// Of two entries with one number, the later report comes first.
    encoded: Vec<Box<[u8]>>,
    limit: usize,
}

impl DecisionRing {
    /// The latest `whole_max` decisions stay whole.
    pub(super) fn new(whole_max: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            first_whole: 0,
            whole_max,
            summaries: HashMap::new(),
            running: HashMap::new(),
            shortened_bytes: 0,
            hasher: RandomState::new(),
        }
    }

    /// `None` unless the decision is whole.
    pub(super) fn summary(&self, number: u64) -> Option<&DecisionSummary> {
        self.summaries.get(&number)
    }

    /// Whether the decision is whole, or waits for its result.
    pub(super) fn has(&self, number: u64) -> bool {
        self.summaries.contains_key(&number) || self.running.contains_key(&number)
    }

    /// The summaries of all whole decisions, in no particular order.
    pub(super) fn summaries(&self) -> impl ExactSizeIterator<Item = &DecisionSummary> {
        self.summaries.values()
    }

    /// Adds a report, or replaces the earlier report of the same decision.
    pub(super) fn insert(&mut self, decision: Decision, now: Instant) {
        let number = decision.number;
        // The end of a long request replaces its shortened entry, or the request would take two.
        if let Some(position) = self.running.remove(&number) {
            self.remove_shortened(position);
        }

        let position = match self.summary(number) {
            Some(earlier) => earlier.position,
            None => self.first_whole + self.summaries.len() as Position,
        };
        let names = self.hashes(DecisionSearchKeys::of(&decision));
        let entry = EncodedDecision {
            names,
            number,
            shortened_at: None,
            encoded: encode(&decision),
        };
        let has_succeeded = has_succeeded(&decision);
        let chosen = decision.endpoints.into_iter().next();
        let summary = DecisionSummary {
            position,
            names,
            decided_at_ms: decision.decided_at_ms,
            has_ended: decision.result.is_some(),
            has_succeeded,
            chosen: chosen.map(|endpoint| endpoint.address),
            causes: decision.causes,
        };
        self.entries.insert(position, entry);
        self.summaries.insert(number, summary);

        if self.summaries.len() > self.whole_max {
            self.shorten_oldest_whole(now);
            self.drop_oldest_shortened(now);
        }
    }

    /// The newest `limit` decisions that match. Only a filter that names something also finds
    /// shortened ones.
    pub(super) fn find<'a>(&self, filter: &DecisionFilter<'a>, limit: usize) -> FoundDecisions<'a> {
        let wanted = filter.names();
        let hashes = self.hashes(wanted);

        let mut whole: Vec<_> = self
            .summaries()
            .filter(|summary| summary.names.include(&hashes))
            .collect();
        whole.sort_unstable_by_key(|summary| Reverse(summary.decided_at_ms));
        whole.truncate(limit);
        let mut encoded: Vec<_> = whole
            .iter()
            .map(|summary| self.entries[&summary.position].encoded.clone())
            .collect();

        if !wanted.is_empty() && encoded.len() < limit {
            let shortened = self.entries.range(..self.first_whole).rev();
            let matching = shortened
                .filter(|(_, entry)| entry.names.include(&hashes))
                // An end that was reported twice, far apart, has two entries.
                .take(limit.saturating_mul(2));
            encoded.extend(matching.map(|(_, entry)| entry.encoded.clone()));
        }
        FoundDecisions {
            wanted,
            encoded,
            limit,
        }
    }

    fn hashes(&self, names: DecisionSearchKeys<&str>) -> NameHashes {
        names.map(|name| NonZeroU32::MIN | self.hasher.hash_one(name) as u32)
    }

    fn shorten_oldest_whole(&mut self, now: Instant) {
        let position = self.first_whole;
        let Some(entry) = self.entries.get_mut(&position) else {
            return;
        };
        self.first_whole += 1;
        self.summaries.remove(&entry.number);

        if let Some(mut decision) = Decision::decoded(&entry.encoded) {
            shorten(&mut decision);
            entry.encoded = encode(&decision);
            if decision.result.is_none() {
                self.running.insert(entry.number, position);
            }
        }
        entry.shortened_at = Some(now);
        self.shortened_bytes += entry.bytes();
    }

    /// Drops the shortened entries that have expired or exceed a limit.
    fn drop_oldest_shortened(&mut self, now: Instant) {
        while let Some((&position, oldest)) = self.entries.first_key_value()
            && let Some(shortened_at) = oldest.shortened_at
        {
            let is_full = self.entries.len() - self.summaries.len() > ENTRIES_MAX
                || self.shortened_bytes > BYTES_MAX;
            if !is_full && now.duration_since(shortened_at) <= TTL {
                return;
            }

            self.running.remove(&oldest.number);
            self.remove_shortened(position);
        }
    }

    fn remove_shortened(&mut self, position: Position) {
        if let Some(entry) = self.entries.remove(&position) {
            self.shortened_bytes -= entry.bytes();
        }
    }
}

impl EncodedDecision {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.encoded.len()
    }
}

impl FoundDecisions<'_> {
    /// Each decision as it was last reported, newest first.
    pub(super) fn decode(self) -> Vec<Decision> {
        let mut numbers = HashSet::new();
        let mut decisions: Vec<_> = self
            .encoded
            .iter()
            .filter_map(|encoded| Decision::decoded(encoded))
            .filter(|decision| DecisionSearchKeys::of(decision).include(&self.wanted))
            .filter(|decision| numbers.insert(decision.number))
            .collect();

        decisions.sort_by_key(|decision| Reverse(decision.decided_at_ms));
        decisions.truncate(self.limit);
        decisions
    }
}

pub(super) fn has_succeeded(decision: &Decision) -> bool {
    let status = decision.result.as_ref().and_then(|result| result.status);
    status.is_some_and(|status| status < 400)
}

/// Keeps the chosen endpoint and one rival. After a spill the rival is the endpoint with the longest
/// prefix, and otherwise the next best.
fn shorten(decision: &mut Decision) {
    let endpoints = &mut decision.endpoints;
    if decision.reason == "spill" {
        let rivals = 1..endpoints.len();
        let longest = rivals.min_by_key(|index| Reverse(endpoints[*index].cached_tokens));
        if let Some(index) = longest {
            endpoints.swap(1, index);
        }
    }

    endpoints.truncate(2);
    decision.prediction = None;
}

fn encode(decision: &Decision) -> Box<[u8]> {
    Vec::from(decision.encoded()).into()
}

#[cfg(test)]
mod tests {
    use proto_api::v1::{ConsideredEndpoint, DecisionResult, RequestTokens};

    use super::*;

    /// As long as a real one.
    fn decision(number: u64) -> Decision {
        let endpoint = |at: u32| ConsideredEndpoint {
            address: format!("10.244.123.12{at}:8000"),
            cached_tokens: if at == 7 { 8_000 } else { 4_000 },
            wait: 0.1,
            compute: 0.2,
            decode: 0.3,
            displace: 0.4,
            requests: 5,
            waiting: Some(1),
            running: Some(30),
            ..Default::default()
        };
        Decision {
            number: !number,
            request_id: format!("{number:036}"),
            picker: "kvatlas-gateway-7d9c6b5f4d-x2x7k".to_owned(),
            decided_at_ms: 1_800_000_000_000,
            model: "deepseek-ai/DeepSeek-V3.1".to_owned(),
            key: Some(format!("reports-app-{}", number % 2)),
            tenant: Some("research".to_owned()),
            conversation: Some(format!("prompt-{:012x}", number % 3)),
            tokens: Some(RequestTokens {
                estimated: false,
                prompt: 8_600,
                cached: Some(4_000),
                completion: 500,
                reported: true,
            }),
            mode: "tracking".to_owned(),
            reason: "spill".to_owned(),
            prompt_tokens: 8_600,
            decision_us: 900,
            scoring_us: Some(700),
            eligible: 1_000,
            endpoints: (0..8).map(endpoint).collect(),
            token_seconds: 1e-4,
            causes: Some(Causes {
                new: 600,
                held_elsewhere: 4_000,
                ..Default::default()
            }),
            result: Some(DecisionResult {
                served_by: "10.244.123.120:8000".to_owned(),
                status: Some(200),
                complete: true,
                predicted_tokens: Some(4_000),
                cached_tokens: Some(4_000),
                prompt_tokens: Some(8_600),
                completion_tokens: Some(500),
                duration_us: Some(9_000_000),
                first_token_us: Some(300_000),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn of_request(ring: &DecisionRing, number: u64) -> Option<Decision> {
        let id = format!("{number:036}");
        ring.find(&DecisionFilter::of_request(&id), 1)
            .decode()
            .pop()
    }

    #[test]
    fn filter_finds_whole_and_shortened_decisions_matching_all_fields() {
        let mut ring = DecisionRing::new(4);
        for number in 0..12 {
            let report = Decision {
                decided_at_ms: number,
                ..decision(number)
            };
            ring.insert(report, Instant::now());
        }
        let found = |key, tenant, conversation, limit| -> Vec<u64> {
            let filter = DecisionFilter {
                key,
                tenant,
                conversation,
                ..DecisionFilter::default()
            };
            let decisions = ring.find(&filter, limit).decode();
            decisions.iter().map(|decision| !decision.number).collect()
        };

        let key = Some("reports-app-1");
        let conversation = Some("prompt-000000000000");
        assert_eq!(found(key, None, None, 9), [11, 9, 7, 5, 3, 1]);
        assert_eq!(found(key, None, None, 3), [11, 9, 7]);
        assert_eq!(found(key, Some("research"), conversation, 9), [9, 3]);
        assert!(found(None, key, None, 9).is_empty());
    }

    #[test]
    fn engine_filter_finds_only_requests_sent_to_that_engine() {
        let mut retried = decision(0);
        retried.endpoints[0].address = "first".to_owned();
        retried.endpoints[1].address = "rival".to_owned();
        retried.result.as_mut().unwrap().served_by = "second".to_owned();
        retried.prefill = Some("prefill".to_owned());

        let mut ring = DecisionRing::new(1);
        ring.insert(retried, Instant::now());
        ring.insert(decision(1), Instant::now());

        let found = ["first", "second", "prefill", "rival"].map(|engine| {
            let filter = DecisionFilter {
                engine: Some(engine),
                ..DecisionFilter::default()
            };
            ring.find(&filter, 9).decode().len()
        });
        assert_eq!(found, [1, 1, 1, 0]);
    }

    #[test]
    fn only_the_most_recently_reported_decisions_are_unshortened() {
        let mut ring = DecisionRing::new(2);
        let now = Instant::now();
        let running = Decision {
            result: None,
            ..decision(0)
        };
        for report in [running, decision(1), decision(2)] {
            ring.insert(report, now);
        }
        assert_eq!(of_request(&ring, 0).unwrap().endpoints.len(), 2);
        assert_eq!(of_request(&ring, 1), Some(decision(1)));
        assert_eq!(ring.find(&DecisionFilter::default(), 9).decode().len(), 2);

        ring.insert(decision(0), now);
        assert_eq!(of_request(&ring, 0), Some(decision(0)));
        assert_eq!(of_request(&ring, 1).unwrap().endpoints.len(), 2);
        assert_eq!(ring.entries.len(), 3);
    }

    #[test]
    fn request_outlasting_the_ttl_takes_one_ring_entry() {
        let (mut ring, began) = (DecisionRing::new(0), Instant::now());
        let running = |number| Decision {
            result: None,
            ..decision(number)
        };

        ring.insert(running(0), began);
        let later = began + 2 * TTL;
        for report in [
            running(1),
            running(2),
            decision(2),
            decision(1),
            decision(0),
        ] {
            ring.insert(report, later);
        }

        assert_eq!((ring.entries.len(), ring.running.len()), (3, 0));
        assert_eq!(
            ring.shortened_bytes,
            ring.entries
                .values()
                .map(EncodedDecision::bytes)
                .sum::<usize>()
        );
        for number in 0..3_u64 {
            let found = of_request(&ring, number).unwrap();
            assert_eq!(
                (found.number, found.result),
                (!number, decision(number).result)
            );
        }
    }

    #[test]
    fn ring_keeps_ten_minutes_at_500_requests_per_second() {
        let (mut ring, began) = (DecisionRing::new(0), Instant::now());
        let mut keep = |number| {
            ring.insert(decision(number), began + Duration::from_millis(2 * number));
            ring.shortened_bytes
        };

        let each = (0..100).map(&mut keep).max().unwrap() / 100;
        assert!(each * ENTRIES_MAX <= BYTES_MAX, "{each}");

        keep(500 * 600 + 7);
        let found = |number: u64| of_request(&ring, number);
        assert_eq!(found(6), None);
        let mut whole = decision(7);
        whole.endpoints.drain(1..7);
        assert_eq!(found(7), Some(whole));
    }
}
