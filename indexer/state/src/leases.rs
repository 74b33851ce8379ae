//! The ingestors' leases.
//!
//! The state has no clock, so no lease lapses here. Readers judge that by their own clocks, and a
//! living ingestor ends a lapsed lease once it has taken over its publishers. Leases only name
//! publishers: no other command reads or changes them.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto_model::{Delta, IngestorId, Lease, LeaseRenewal, LeaseTerm, Timestamp};

/// How far an ingestor's reckoning of the store's clock may be ahead, in microseconds. The clocks of
/// two leaders differ a little.
const CLOCK_AHEAD_MAX: u64 = 200_000;

#[derive(Debug, Clone, Default)]
pub struct StoredLeases {
    by_ingestor: BTreeMap<IngestorId, Lease>,
}

impl StoredLeases {
    /// Applies a renewal that has the store's time. Its own delta comes first, so that readers
    /// always know a lease for the publishers that it takes over.
    pub fn apply(&mut self, renewal: &LeaseRenewal, deltas: &mut Vec<Delta>) {
        let term = LeaseTerm {
            heard_at: credible_heard_at(&renewal.term),
            ..renewal.term
        };

        let before = self.by_ingestor.get(&term.ingestor);
        if before.is_some_and(|before| before.term.number >= term.number) {
            return;
        }

        let unchanged = before
            .filter(|before| before.term.version == term.version)
            .map(|before| &before.publishers);
        let Some(publishers) = unchanged.or(renewal.publishers.as_ref()).cloned() else {
            return;
        };

        deltas.push(Delta::LeaseRenewed {
            term,
            publishers: unchanged.is_none().then(|| Arc::clone(&publishers)),
        });
        self.insert(Lease { term, publishers });

        for &(ingestor, number) in &renewal.ended {
            let lease = self.by_ingestor.get(&ingestor);
            if lease.is_some_and(|lease| lease.term.number == number) {
                self.end(ingestor, deltas);
            }
        }

        if self.by_ingestor.len() > Lease::PER_STORE_MAX
            && let Some(oldest) = self.iter().min_by_key(|lease| lease.term.renewed_at)
        {
            self.end(oldest.term.ingestor, deltas);
        }
    }

    /// Ascending by ingestor.
    pub fn iter(&self) -> impl Iterator<Item = &Lease> {
        self.by_ingestor.values()
    }

    /// Adds a lease as it was stored.
    pub fn insert(&mut self, lease: Lease) {
        self.by_ingestor.insert(lease.term.ingestor, lease);
    }

    fn end(&mut self, ingestor: IngestorId, deltas: &mut Vec<Delta>) {
        self.by_ingestor.remove(&ingestor);
        deltas.push(Delta::LeaseEnded { ingestor });
    }
}

/// A time in the future was reckoned by a clock that the store no longer has, so it may be of any
/// age. The lease then counts as lapsed until its next renewal.
fn credible_heard_at(term: &LeaseTerm) -> Timestamp {
    let now = term.renewed_at;
    if term.heard_at.0 <= now.0.saturating_add(CLOCK_AHEAD_MAX) {
        return term.heard_at.min(now);
    }

    let lapsed = Lease::DURATION.as_micros() as u64 + 1;
    Timestamp(now.0.saturating_sub(lapsed))
}
