//! A ring buffer of the index's recent changes, from which watchers catch up without a snapshot.
//!
//! The ring always keeps `ring_bytes`. Beyond that it keeps the deltas that an open watch has yet to
//! read, and those of the last `ring_time` for readers that come back. It does so only while they
//! cost a reader less than a snapshot, which also bounds what a reader that hangs can cost.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use indexer_state::State;
use proto_model::{Delta, Fingerprint, Revision};
use tokio::time::Instant;

use crate::batch::delta_weight;
use crate::seam::Position;
use crate::settings::StateSettings;

/// A snapshot has 8 bytes a key. Deltas may have twice that, because small ones take more memory
/// than bytes on the wire.
const EXTRA_BYTES_PER_KEY: u64 = 16;

/// The same for each publisher's names, spaces and status.
const EXTRA_BYTES_PER_PUBLISHER: u64 = 1024;

/// Measuring the state visits every publisher. So it is repeated only when the new deltas amount to
/// one part in this many of the last result.
const MEASURE_DIVISOR: usize = 32;

/// What one batch changed.
#[derive(Debug, Clone)]
pub(crate) struct RevisionDeltas {
    pub(crate) revision: Revision,
    pub(crate) applied_at_ms: u64,
    pub(crate) deltas: Arc<[Delta]>,
    pub(crate) fingerprint: Option<Fingerprint>,
    bytes: usize,
    kept_until: Instant,
}

/// Items with consecutive revisions: `floor + 1 ..= head`.
#[derive(Debug)]
pub(crate) struct DeltaRing {
    items: VecDeque<RevisionDeltas>,
    floor: Revision,
    floor_fingerprint: Option<Fingerprint>,
    bytes: usize,
    bytes_min: usize,
    bytes_max: usize,
    time: Duration,
    /// How many open watches hold the deltas after each revision.
    holds: BTreeMap<Revision, usize>,
    /// How far held and young deltas may exceed `bytes_min`.
    extra_bytes_max: usize,
    /// Bytes to push until `extra_bytes_max` is measured again.
    bytes_until_measure: usize,
}

/// What comes after a position in the ring.
#[derive(Debug)]
pub(crate) enum RingLookup {
    Next(RevisionDeltas),
    /// Nothing follows yet.
    AtHead,
    /// The position is older than the ring, or ahead of it.
    Unknown,
    /// The ring has another fingerprint at that revision.
    Diverged,
}

impl DeltaRing {
    pub(crate) fn new(
        at: Revision,
        fingerprint: Option<Fingerprint>,
        settings: &StateSettings,
    ) -> Self {
        Self {
            items: VecDeque::new(),
            floor: at,
            floor_fingerprint: fingerprint,
            bytes: 0,
            bytes_min: settings.ring_bytes,
            bytes_max: settings.ring_bytes_max,
            time: settings.ring_time,
            holds: BTreeMap::new(),
            extra_bytes_max: 0,
            bytes_until_measure: 0,
        }
    }

    pub(crate) fn head(&self) -> Revision {
        Revision(self.floor.0 + self.items.len() as u64)
    }

    pub(crate) fn position(&self) -> Position {
        Position {
            revision: self.head(),
            fingerprint: self.fingerprint_after(self.items.len()),
        }
    }

    fn fingerprint_after(&self, items: usize) -> Option<Fingerprint> {
        let last = items.checked_sub(1).and_then(|last| self.items.get(last));
        last.map_or(self.floor_fingerprint, |item| item.fingerprint)
    }

    /// The oldest position that a watcher can continue from.
    pub(crate) fn floor(&self) -> Revision {
        self.floor
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Keeps the ring's upper bound in step with the size of a snapshot of `state`.
    pub(crate) fn fit_to(&mut self, state: &State) {
        if self.bytes_until_measure > 0 {
            return;
        }

        let stats = state.stats();
        let bytes = (stats.memberships + stats.route_keys) * EXTRA_BYTES_PER_KEY
            + stats.publishers * EXTRA_BYTES_PER_PUBLISHER;
        self.extra_bytes_max = usize::try_from(bytes).unwrap_or(usize::MAX);
        self.bytes_until_measure = self.extra_bytes_max / MEASURE_DIVISOR;
    }

    /// Adds the next revision, and evicts the oldest ones to stay within the limits. A revision
    /// that alone exceeds them is evicted at once.
    pub(crate) fn push(
        &mut self,
        applied_at_ms: u64,
        deltas: Vec<Delta>,
        fingerprint: Option<Fingerprint>,
    ) -> Revision {
        let revision = Revision(self.head().0 + 1);
        let weigh = |delta| size_of::<Delta>() + delta_weight(delta);
        let bytes = size_of::<RevisionDeltas>() + deltas.iter().map(weigh).sum::<usize>();

        self.items.push_back(RevisionDeltas {
            revision,
            applied_at_ms,
            deltas: deltas.into(),
            fingerprint,
            bytes,
            kept_until: Instant::now() + self.time,
        });
        self.bytes += bytes;
        self.bytes_until_measure = self.bytes_until_measure.saturating_sub(bytes);
        self.evict();
        revision
    }

    /// Keeps the deltas after `revision` until [`Self::release`], as far as the bound allows.
    pub(crate) fn hold(&mut self, revision: Revision) {
        *self.holds.entry(revision).or_default() += 1;
    }

    pub(crate) fn release(&mut self, revision: Revision) {
        match self.holds.get_mut(&revision) {
            Some(readers) if *readers > 1 => *readers -= 1,
            _ => drop(self.holds.remove(&revision)),
        }
        self.evict();
    }

    /// A hold below the floor has lapsed: its reader has lagged.
    fn evict(&mut self) {
        while self.bytes > self.bytes_min {
            let has_room =
                self.bytes - self.bytes_min <= self.extra_bytes_max && self.bytes <= self.bytes_max;
            if has_room && self.is_oldest_wanted() {
                break;
            }
            self.drop_oldest();
        }
    }

    fn is_oldest_wanted(&self) -> bool {
        let is_young = |oldest: &RevisionDeltas| Instant::now() < oldest.kept_until;
        self.holds.contains_key(&self.floor) || self.items.front().is_some_and(is_young)
    }

    /// Drops the deltas up to and including `revision`.
    pub(crate) fn drop_through(&mut self, revision: Revision) {
        while self.floor < revision.min(self.head()) {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        if let Some(oldest) = self.items.pop_front() {
            self.bytes -= oldest.bytes;
            self.floor = oldest.revision;
            self.floor_fingerprint = oldest.fingerprint;
        }
    }

    /// Empties the ring and continues from `revision`.
    pub(crate) fn restart(&mut self, revision: Revision, fingerprint: Option<Fingerprint>) {
        self.items.clear();
        self.bytes = 0;
        self.bytes_until_measure = 0;
        self.floor = revision;
        self.floor_fingerprint = fingerprint;
    }

    pub(crate) fn after(&self, position: Position) -> RingLookup {
        if position.revision < self.floor || position.revision > self.head() {
            return RingLookup::Unknown;
        }

        let index = (position.revision.0 - self.floor.0) as usize;
        if position.fingerprint.is_some() && position.fingerprint != self.fingerprint_after(index) {
            return RingLookup::Diverged;
        }

        let next = self.items.get(index).cloned();
        next.map_or(RingLookup::AtHead, RingLookup::Next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_size(ring_bytes: usize) -> StateSettings {
        StateSettings {
            ring_bytes,
            ..StateSettings::default()
        }
    }

    #[test]
    fn ring_evicts_oldest_revision_and_raises_its_floor() {
        let item = size_of::<RevisionDeltas>();
        let mut ring = DeltaRing::new(Revision(10), None, &of_size(2 * item));
        assert!(matches!(
            ring.after(Revision(10).into()),
            RingLookup::AtHead
        ));

        for revision in 11..=13 {
            assert_eq!(ring.push(revision, Vec::new(), None), Revision(revision));
        }

        assert_eq!((ring.floor(), ring.head()), (Revision(11), Revision(13)));
        assert!(matches!(
            ring.after(Revision(10).into()),
            RingLookup::Unknown
        ));
        let RingLookup::Next(next) = ring.after(Revision(11).into()) else {
            panic!("12 is there")
        };
        assert_eq!(next.revision, Revision(12));
        assert!(matches!(
            ring.after(Revision(13).into()),
            RingLookup::AtHead
        ));
        assert!(matches!(
            ring.after(Revision(14).into()),
            RingLookup::Unknown
        ));
    }

    #[test]
    fn slow_reader_holds_no_more_deltas_than_the_memory_allows() {
        let item = size_of::<RevisionDeltas>();
        let settings = StateSettings {
            ring_bytes_max: 3 * item,
            ..of_size(item)
        };
        let mut ring = DeltaRing::new(Revision(0), None, &settings);
        ring.extra_bytes_max = 100 * item;
        ring.hold(Revision(0));

        let kept = [(); 4].map(|()| {
            ring.push(1, Vec::new(), None);
            ring.bytes() / item
        });

        assert_eq!(kept, [1, 2, 3, 1]);
    }

    #[test]
    fn oversized_item_empties_the_ring() {
        let mut ring = DeltaRing::new(Revision(0), None, &of_size(1));
        ring.push(1, Vec::new(), None);
        assert_eq!(
            (ring.floor(), ring.head(), ring.bytes()),
            (Revision(1), Revision(1), 0)
        );
    }
}
