//! Decisions beyond the latest ones: shortened and encoded, and found only by a request's id.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use proto_api::v1::Decision;

const KEPT_FOR: Duration = Duration::from_secs(10 * 60);

/// Ten minutes at 500 requests a second. The bytes suffice unless names are very long.
const ENTRIES_MAX: usize = 300_000;
const BYTES_MAX: usize = 107 << 20;

#[derive(Debug, Default)]
pub(crate) struct OlderDecisions {
    /// Oldest first.
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Entries that have left.
    dropped: usize,
    /// The positions of entries without a result, by number. They count from the first entry ever.
    running: HashMap<u64, usize>,
}

#[derive(Debug)]
struct Entry {
    number: u64,
    request: u64,
    since: Instant,
    encoded: Box<[u8]>,
}

impl Entry {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.encoded.len()
    }
}

impl OlderDecisions {
    /// Keeps the choice and one rival: the holder that it was preferred to, or the next best. The
    /// end of a long request replaces its decision, or it would take the room of two.
    pub(crate) fn keep(&mut self, mut decision: Decision, now: Instant) {
        let endpoints = &mut decision.endpoints;
        let holds = |at: &usize| (endpoints[*at].cached_tokens, Reverse(*at));
        let holder = (1..endpoints.len()).max_by_key(holds);
        if let Some(holder) = holder.filter(|_| decision.reason == "spill") {
            endpoints.swap(1, holder);
        }
        endpoints.truncate(2);
        decision.prediction = None;
        let entry = Entry {
            number: decision.number,
            request: hash(&decision.request_id),
            since: now,
            encoded: Vec::from(decision.encoded()).into(),
        };
        self.bytes += entry.bytes();
        if let Some(at) = self.running.remove(&entry.number) {
            let earlier = &mut self.entries[at - self.dropped];
            self.bytes -= earlier.bytes();
            earlier.encoded = entry.encoded;
        } else {
            if decision.result.is_none() {
                self.running
                    .insert(entry.number, self.dropped + self.entries.len());
            }
            self.entries.push_back(entry);
        }
        while let Some(oldest) = self.entries.front()
            && (self.entries.len() > ENTRIES_MAX
                || self.bytes > BYTES_MAX
                || now.duration_since(oldest.since) > KEPT_FOR)
        {
            self.bytes -= oldest.bytes();
            self.running.remove(&oldest.number);
            self.dropped += 1;
            self.entries.pop_front();
        }
    }

    /// The last report first.
    pub(crate) fn of(&self, request_id: &str) -> impl Iterator<Item = Decision> + use<'_> {
        let request = hash(request_id);
        let entries = self.entries.iter().rev();
        let entries = entries.filter(move |entry| entry.request == request);
        entries.filter_map(|entry| Decision::decoded(&entry.encoded))
    }
}

fn hash(request_id: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    request_id.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use proto_api::v1::{Causes, ConsideredEndpoint, DecisionResult};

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

    #[test]
    fn a_long_request_takes_one_entry() {
        let (mut older, began) = (OlderDecisions::default(), Instant::now());
        let running = |number| Decision {
            result: None,
            ..decision(number)
        };
        older.keep(running(0), began);
        let later = began + 2 * KEPT_FOR;
        for report in [
            running(1),
            running(2),
            decision(2),
            decision(1),
            decision(0),
        ] {
            older.keep(report, later);
        }
        assert_eq!((older.entries.len(), older.running.len()), (3, 0));
        assert_eq!(
            older.bytes,
            older.entries.iter().map(Entry::bytes).sum::<usize>()
        );
        for number in 0..3_u64 {
            let found = older.of(&format!("{number:036}")).next().unwrap();
            assert_eq!(
                (found.number, found.result),
                (!number, decision(number).result)
            );
        }
    }

    #[test]
    fn ten_minutes_at_500_requests_a_second_are_kept() {
        let (mut older, began) = (OlderDecisions::default(), Instant::now());
        let mut keep = |number| {
            older.keep(decision(number), began + Duration::from_millis(2 * number));
            older.bytes
        };
        let each = (0..100).map(&mut keep).max().unwrap() / 100;
        assert!(each * ENTRIES_MAX <= BYTES_MAX, "{each}");
        keep(500 * 600 + 7);
        let found = |number: u64| older.of(&format!("{number:036}")).next();
        assert_eq!(found(6), None);
        let mut whole = decision(7);
        whole.endpoints.drain(1..7);
        assert_eq!(found(7), Some(whole));
    }
}
