//! `ShareReadings`, for pickers of 0.1.0 (Raft 4). It passes the engines' metrics samples from one
//! picker on to the others of its group, without decoding them.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proto_api::v1::{ShareReadingsRequest, ShareReadingsResponse, SharedReadings};

/// Longer than the interval between the calls of a picker that is alone in its group.
const KEPT_FOR: Duration = Duration::from_secs(2);

const KEPT_BYTES_MAX: usize = 32 << 20;
const ANSWER_BYTES_MAX: usize = 4 << 20;

/// The bytes that are counted for a batch beside its samples.
const BATCH_BYTES: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct ReadingRelay(Mutex<RelayedBatches>);

#[derive(Debug, Default)]
struct RelayedBatches {
    /// Oldest first.
    kept: VecDeque<MetricsSampleBatch>,
    bytes: usize,
    last_number: u64,
}

#[derive(Debug)]
struct MetricsSampleBatch {
    number: u64,
    group: u64,
    arrived: Instant,
    shared: SharedReadings,
}

impl MetricsSampleBatch {
    fn bytes(&self) -> usize {
        BATCH_BYTES + self.shared.readings.len()
    }
}

impl ReadingRelay {
    /// Keeps the caller's samples, and answers with those that others have sent since its last call.
    pub(crate) fn exchange(
        &self,
        request: ShareReadingsRequest,
        now: Instant,
    ) -> ShareReadingsResponse {
        let shared = SharedReadings {
            picker: request.picker,
            age_us: 0,
            readings: request.readings.into_boxed_slice().into(),
        };

        let mut batches = self.0.lock();
        batches.push(request.group, shared, now);
        batches.drop_oldest(now);
        ShareReadingsResponse {
            cursor: batches.last_number,
            others: batches.of_others(request.group, request.picker, request.cursor, now),
        }
    }
}

impl RelayedBatches {
    fn push(&mut self, group: u64, shared: SharedReadings, now: Instant) {
        self.last_number += 1;
        let batch = MetricsSampleBatch {
            number: self.last_number,
            group,
            arrived: now,
            shared,
        };
        self.bytes += batch.bytes();
        self.kept.push_back(batch);
    }

    fn drop_oldest(&mut self, now: Instant) {
        while let Some(oldest) = self.kept.front()
            && (self.bytes > KEPT_BYTES_MAX || now.duration_since(oldest.arrived) > KEPT_FOR)
        {
            self.bytes -= oldest.bytes();
            self.kept.pop_front();
        }
    }

    /// The batches of the group's other pickers after `cursor`, oldest first. If they do not fit into
    /// one answer, the oldest are left out.
    fn of_others(&self, group: u64, picker: u64, cursor: u64, now: Instant) -> Vec<SharedReadings> {
        let mut others = Vec::new();
        let mut bytes = 0;
        for batch in self
            .kept
            .iter()
            .rev()
            .take_while(|batch| batch.number > cursor)
        {
            if batch.group != group || batch.shared.picker == picker {
                continue;
            }
            bytes += batch.bytes();
            if bytes > ANSWER_BYTES_MAX {
                break;
            }
            others.push(SharedReadings {
                age_us: now.duration_since(batch.arrived).as_micros() as u64,
                ..batch.shared.clone()
            });
        }

        others.reverse();
        others
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(group: u64, picker: u64, cursor: u64, bytes: usize) -> ShareReadingsRequest {
        ShareReadingsRequest {
            group,
            picker,
            cursor,
            readings: vec![0; bytes],
        }
    }

    #[test]
    fn reading_relay_delivers_other_pickers_batches_once_per_group() {
        let (relay, now) = (ReadingRelay::default(), Instant::now());
        for (group, picker) in [(1, 1), (1, 2), (2, 3), (1, 4)] {
            relay.exchange(request(group, picker, 0, 8), now);
        }

        let later = now + Duration::from_millis(30);
        let first = relay.exchange(request(1, 1, 0, 8), later);
        let seen = first.others.iter().map(|it| (it.picker, it.age_us));
        assert_eq!(seen.collect::<Vec<_>>(), [(2, 30_000), (4, 30_000)]);

        let second = relay.exchange(request(1, 1, first.cursor, 8), later);
        assert_eq!(second.others, []);

        let late = relay.exchange(request(1, 5, 0, 8), later + 2 * KEPT_FOR);
        assert_eq!(late.others, []);
    }

    #[test]
    fn reading_relay_bounds_its_memory_and_responses() {
        let (relay, now) = (ReadingRelay::default(), Instant::now());
        for picker in 0..40 {
            relay.exchange(request(1, picker, 0, 1 << 20), now);
        }
        assert_eq!(relay.0.lock().kept.len(), 31);
        let answer = relay.exchange(request(1, 99, 0, 0), now);
        let pickers: Vec<_> = answer.others.iter().map(|it| it.picker).collect();
        assert_eq!(pickers, [37, 38, 39]);
    }
}
