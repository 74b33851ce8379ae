//! Plain counters for all streams of a server.

use std::sync::atomic::{AtomicU64, Ordering};

use router_decision::{Count, RefusedKind};

/// A number that grows and shrinks.
#[derive(Debug, Default)]
pub struct Gauge(AtomicU64);

impl Gauge {
    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(super) fn sub(&self, less: u64) {
        self.0.fetch_sub(less, Ordering::Relaxed);
    }

    /// Adds `more` unless the sum would exceed `limit`.
    pub(super) fn add_within(&self, more: u64, limit: u64) -> bool {
        let grown = |now: u64| now.checked_add(more).filter(|grown| *grown <= limit);
        let update = self
            .0
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, grown);
        update.is_ok()
    }
}

/// Counts of one server.
#[derive(Debug, Default)]
pub struct StreamStats {
    pub streams_open: Gauge,
    /// Bytes of requests that wait for their decision, of messages that are not whole
    /// yet, and of response bodies that the gateway has not taken back.
    pub bytes_buffered: Gauge,
    /// Accepted streams.
    pub streams: Count,
    /// Streams over the limit, answered with 503 at once; not among the refused.
    pub streams_over_limit: Count,
    /// Requests that got an endpoint.
    pub routed: Count,
    refused: [Count; RefusedKind::ALL.len()],
    /// Decisions that did not come in time; also among the refused.
    pub decisions_late: Count,
    /// Decisions that panicked; also among the refused.
    pub panics: Count,
    /// Responses that passed to their last byte.
    pub completed: Count,
    /// Routed requests whose client, engine or gateway left before the end.
    pub cancelled: Count,
    /// Routed requests whose response the gateway did not show.
    pub unseen: Count,
    /// Decisions dropped before they came: the client left, the gateway answered
    /// itself, or they were late.
    pub abandoned: Count,
    /// Responses with `usage`.
    pub usages: Count,
    /// Entries of subset hints that could not be read.
    pub subset_entries_ignored: Count,
    /// Streams ended with a gRPC error because the gateway is misconfigured.
    pub violations: Count,
}

impl StreamStats {
    /// Requests refused for this reason.
    #[must_use]
    pub fn refused(&self, kind: RefusedKind) -> &Count {
        &self.refused[kind as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_counted_apart() {
        let stats = StreamStats::default();
        for (position, kind) in RefusedKind::ALL.into_iter().enumerate() {
            stats.refused(kind).add(position as u64 + 1);
        }
        let counts = RefusedKind::ALL.map(|kind| stats.refused(kind).get());
        assert!(counts.into_iter().eq(1..=counts.len() as u64));
    }

    #[test]
    fn a_gauge_keeps_its_limit() {
        let gauge = Gauge::default();
        assert!(gauge.add_within(6, 10));
        assert!(!gauge.add_within(5, 10));
        assert!(!gauge.add_within(u64::MAX, 10));
        assert!(gauge.add_within(4, 10));
        gauge.sub(10);
        assert_eq!(gauge.get(), 0);
    }
}
