//! The routes of one publisher, and the publishers known by routes only.

use std::collections::BTreeSet;
use std::sync::Arc;

use proto_model::{Delta, Holder, Publisher, RouteKind, Timestamp};

use super::MEDIUM;
use super::keys::RouteKeyLru;
use crate::deltas::DeltaWriter;

/// How long after its last route an empty table keeps its holder. Holder numbers are never reused,
/// so a rarely used endpoint must not consume one for each route.
const EMPTY_TABLE_TTL_MICROS: u64 = 600_000_000;

/// The kinds, in the order in which a publisher's tables are listed.
const KINDS: [RouteKind; 2] = [RouteKind::Speculative, RouteKind::Estimated];

/// A publisher's tables, of which at least one exists.
#[derive(Debug, Clone, Default)]
pub(crate) struct RouteTables {
    by_kind: [Option<RouteTable>; KINDS.len()],
}

impl RouteTables {
    pub(crate) fn get(&self, kind: RouteKind) -> Option<&RouteTable> {
        self.by_kind[index(kind)].as_ref()
    }

    pub(super) fn slot(&mut self, kind: RouteKind) -> &mut Option<RouteTable> {
        &mut self.by_kind[index(kind)]
    }

    /// Drops the keys that expire at or before `until`, and tables that have long been empty.
    pub(super) fn expire(&mut self, until: Timestamp, deltas: &mut Vec<Delta>) {
        for slot in &mut self.by_kind {
            let Some(table) = slot else { continue };
            table.drop_expired(until, deltas);
            if table.is_over(until) {
                deltas.push(Delta::HolderEnded {
                    holder: table.holder,
                });
                *slot = None;
            }
        }
    }

    pub(super) fn list(&self) -> impl Iterator<Item = (RouteKind, &RouteTable)> {
        let pairs = KINDS.iter().zip(&self.by_kind);
        pairs.filter_map(|(kind, table)| table.as_ref().map(|table| (*kind, table)))
    }

    /// When a route was last recorded for the publisher.
    pub(super) fn last_used(&self) -> Timestamp {
        let used = self.list().map(|(_, table)| table.last_used);
        used.max().unwrap_or_default()
    }

    pub(super) fn keys(&self) -> usize {
        self.list().map(|(_, table)| table.keys.len()).sum()
    }
}

fn index(kind: RouteKind) -> usize {
    match kind {
        RouteKind::Speculative => 0,
        RouteKind::Estimated => 1,
    }
}

/// One publisher's routes of one kind.
#[derive(Debug, Clone)]
pub(crate) struct RouteTable {
    pub(crate) holder: Holder,
    /// The newest time of a recorded route.
    pub(crate) last_used: Timestamp,
    pub(crate) keys: RouteKeyLru,
}

impl RouteTable {
    pub(crate) fn new(holder: Holder) -> Self {
        Self {
            holder,
            last_used: Timestamp(0),
            keys: RouteKeyLru::default(),
        }
    }

    /// Whether [`Self::drop_expired`] or [`Self::is_over`] would find something.
    pub(super) fn is_due(&self, until: Timestamp) -> bool {
        self.keys.is_due(until.0) || self.is_over(until)
    }

    /// Whether the table is empty and has been unused for long.
    pub(super) fn is_over(&self, until: Timestamp) -> bool {
        let over = self.last_used.0.saturating_add(EMPTY_TABLE_TTL_MICROS);
        self.keys.len() == 0 && over <= until.0
    }

    /// Drops the keys that expire at or before `until`.
    pub(super) fn drop_expired(&mut self, until: Timestamp, deltas: &mut Vec<Delta>) {
        let mut deltas = DeltaWriter::new(deltas, self.holder);
        for key in self.keys.expire(until.0) {
            deltas.removed(MEDIUM, key);
        }
        deltas.flush();
    }

    /// Makes the keys the most recently used, the first one most of all, and drops the least
    /// recently used beyond `capacity`.
    pub(super) fn touch(
        &mut self,
        keys: impl DoubleEndedIterator<Item = u64>,
        expires_at: Option<Timestamp>,
        capacity: usize,
        deltas: &mut Vec<Delta>,
    ) {
        let mut new = Vec::new();
        for key in keys.rev() {
            if self.keys.touch(key, expires_at.map(|time| time.0)) {
                new.push(key);
            }
        }

        let mut deltas = DeltaWriter::new(deltas, self.holder);
        for key in self.keys.evict(self.keys.len().saturating_sub(capacity)) {
            deltas.removed(MEDIUM, key);
        }
        for key in new.into_iter().rev() {
            // The end of a prompt longer than the table has been evicted already.
            if self.keys.announce(key) {
                deltas.stored(MEDIUM, key);
            }
        }
        deltas.flush();
    }
}

/// Publishers known by routes only, the least recently used first, ties ordered by name.
///
/// Any client that may record routes can invent publishers. So these publishers have a limit of
/// their own, with LRU eviction. An image carries the times, so that every copy of the state has
/// the same order.
#[derive(Debug, Clone, Default)]
pub(super) struct RouteOnlyPublishers(BTreeSet<(Timestamp, Arc<Publisher>)>);

impl RouteOnlyPublishers {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// A route was recorded at `now`, and the previous one at `before`.
    pub(super) fn used(&mut self, publisher: &Arc<Publisher>, before: Timestamp, now: Timestamp) {
        self.remove(publisher, before);
        self.0.insert((now, Arc::clone(publisher)));
    }

    /// Returns whether the publisher was present.
    pub(super) fn remove(&mut self, publisher: &Arc<Publisher>, used: Timestamp) -> bool {
        self.0.remove(&(used, Arc::clone(publisher)))
    }

    pub(super) fn oldest_first(&self) -> impl Iterator<Item = &Arc<Publisher>> {
        self.0.iter().map(|(_, publisher)| publisher)
    }
}
