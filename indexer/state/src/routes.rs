//! Cache contents inferred from routing decisions.
//!
//! Routes are kept apart from events: one table per publisher and kind, each with a holder of
//! its own.
//!
//! ```text
//!  publisher ─┬─▶ speculative ──▶ holder | keys by use, keys by expiry
//!             └─▶ estimated   ──▶ holder | keys by use, keys by expiry
//! ```
//!
//! A route first drops the table's keys that have expired at its time. Its own keys become the most
//! recently used, the first block most of all, and keep the later of two expiries. Beyond the
//! capacity the least recently used keys go, so a prompt goes from its end.
//!
//! - A confirmed key stays in the speculative table until it expires, because lookups need a chain
//!   from the first block. Both tables end with the cache: at a restart, a reset, a removal, or a
//!   clear of the GPU.
//! - A route that is repeated after a restart claims blocks that the engine may lack. So speculative
//!   routes are short-lived, and events take precedence.
//! - Any client that records routes can invent publishers. Those never displace a publisher that is
//!   known by events, and have no cursor, status or trust. Names are compared literally.
//! - The store sets the times, because one fast clock among the recorders would expire the routes
//!   of all others. The clocks of Raft nodes should agree to a fraction of the routes' lifetimes.

mod keys;
mod table;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use proto_model::{
    BlockKey, Delta, Medium, Publisher, Refusal, RouteKind, RouteRecorded, Timestamp,
};

use crate::deltas::{DeltaWriter, HolderIdAllocator, KEYS_PER_DELTA};
use crate::limits::StateLimits;
pub(crate) use table::RouteTable;
use table::{RouteOnlyPublishers, RouteTables};

/// The medium of routed keys: engines compute into their GPU's cache.
pub(crate) const MEDIUM: Medium = Medium::Gpu;

/// All tables of all publishers that have any.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecordedRoutes {
    known: BTreeMap<Arc<Publisher>, Arc<RouteTables>>,
    routed_only: RouteOnlyPublishers,
    /// Keys of all tables.
    keys: usize,
}

impl RecordedRoutes {
    pub(crate) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    pub(crate) fn keys(&self) -> usize {
        self.keys
    }

    pub(crate) fn bytes(&self) -> usize {
        let tables = self.tables().map(|(.., table)| table.keys.bytes());
        tables.sum()
    }

    /// Every table, by publisher and kind.
    pub(crate) fn tables(&self) -> impl Iterator<Item = (&Publisher, RouteKind, &RouteTable)> {
        self.known.iter().flat_map(|(publisher, tables)| {
            let named = |(kind, table)| (publisher.as_ref(), kind, table);
            tables.list().map(named)
        })
    }

    pub(crate) fn publishers_from<'a>(
        &'a self,
        from: Bound<&Publisher>,
    ) -> impl Iterator<Item = &'a Publisher> {
        let range = self.known.range::<Publisher, _>((from, Bound::Unbounded));
        range.map(|(publisher, _)| publisher.as_ref())
    }

    /// Records a route. A route without keys, or one that had already expired, has no effect.
    /// `by_events`: whether the publisher is also known by its events.
    ///
    /// # Errors
    /// If a limit leaves no capacity for it; then nothing changes.
    pub(crate) fn record(
        &mut self,
        route: &RouteRecorded,
        by_events: bool,
        limits: &StateLimits,
        holders: &mut HolderIdAllocator,
        deltas: &mut Vec<Delta>,
    ) -> Result<(), Refusal> {
        let has_expired = |expires_at| expires_at <= route.recorded_at;
        if route.keys.is_empty() || route.expires_at.is_some_and(has_expired) {
            return Ok(());
        }

        // Everything that can fail comes before the first change.
        let displaced = self.displaced(route, by_events, limits)?;
        let known = self.table(route).map(|table| table.holder);
        let holder = match known {
            Some(holder) => holder,
            None => holders.take().ok_or(Refusal::TooManyPublishers)?,
        };

        if let Some(publisher) = displaced {
            self.remove(&publisher, deltas);
            let publisher = Publisher::clone(&publisher);
            deltas.push(Delta::PublisherRemoved { publisher });
        }
        if known.is_none() {
            deltas.push(Delta::HolderBegan {
                holder,
                publisher: route.publisher.clone(),
                source: route.kind.source(),
            });
        }

        let elsewhere = self.keys_elsewhere(route);
        let name = match self.known.get_key_value(&route.publisher) {
            Some((name, _)) => Arc::clone(name),
            None => Arc::new(route.publisher.clone()),
        };
        let tables = Arc::make_mut(self.known.entry(Arc::clone(&name)).or_default());
        let before = tables.last_used();

        let table = tables
            .slot(route.kind)
            .get_or_insert_with(|| RouteTable::new(holder));
        table.last_used = table.last_used.max(route.recorded_at);
        table.drop_expired(route.recorded_at, deltas);
        let keys = route.keys.iter().map(|key| key.0);
        let capacity = capacity(route, limits, elsewhere);
        table.touch(keys, route.expires_at, capacity, deltas);

        self.keys = elsewhere + table.keys.len();
        if !by_events {
            self.routed_only.used(&name, before, tables.last_used());
        }
        Ok(())
    }

    /// The publisher to evict so that the route fits: the least recently used of those known by
    /// routes only.
    fn displaced(
        &self,
        route: &RouteRecorded,
        by_events: bool,
        limits: &StateLimits,
    ) -> Result<Option<Arc<Publisher>>, Refusal> {
        let mut others = self.routed_only.oldest_first();
        if capacity(route, limits, self.keys_elsewhere(route)) == 0 {
            let has_keys = |name: &&Arc<Publisher>| {
                let tables = self.known.get(name.as_ref());
                ***name != route.publisher && tables.is_some_and(|tables| tables.keys() > 0)
            };
            let found = others.find(has_keys).ok_or(Refusal::TooManyRoutes)?;
            return Ok(Some(Arc::clone(found)));
        }

        let is_new = !by_events && !self.known.contains_key(&route.publisher);
        if is_new && self.routed_only.len() >= limits.routed_publishers {
            let found = others.next().ok_or(Refusal::TooManyPublishers)?;
            return Ok(Some(Arc::clone(found)));
        }
        Ok(None)
    }

    fn table(&self, route: &RouteRecorded) -> Option<&RouteTable> {
        self.known.get(&route.publisher)?.get(route.kind)
    }

    /// Keys of all tables but the route's own.
    fn keys_elsewhere(&self, route: &RouteRecorded) -> usize {
        self.keys - self.table(route).map_or(0, |table| table.keys.len())
    }

    /// Adds a table of an image, whose publisher and kind come after all others.
    pub(crate) fn restore(
        &mut self,
        publisher: Publisher,
        by_events: bool,
        kind: RouteKind,
        table: RouteTable,
    ) {
        self.keys += table.keys.len();

        let name = Arc::new(publisher);
        let tables = Arc::make_mut(self.known.entry(Arc::clone(&name)).or_default());
        let before = tables.last_used();
        *tables.slot(kind) = Some(table);

        if !by_events {
            self.routed_only.used(&name, before, tables.last_used());
        }
    }

    /// Marks the publisher as known by its events too.
    pub(crate) fn known_by_events(&mut self, publisher: &Publisher) {
        if let Some((name, tables)) = self.known.get_key_value(publisher) {
            self.routed_only.remove(name, tables.last_used());
        }
    }

    /// Appends the deltas that build the publisher's tables, the latest prompt first.
    pub(crate) fn view_of(&self, publisher: &Publisher, deltas: &mut Vec<Delta>) {
        let Some(tables) = self.known.get(publisher) else {
            return;
        };
        for (kind, table) in tables.list() {
            let holder = table.holder;
            deltas.push(Delta::HolderBegan {
                holder,
                publisher: publisher.clone(),
                source: kind.source(),
            });

            let keys: Vec<BlockKey> = table.keys.newest_first().map(BlockKey).collect();
            deltas.extend(keys.chunks(KEYS_PER_DELTA).map(|keys| Delta::Stored {
                holder,
                medium: MEDIUM,
                keys: keys.to_vec(),
            }));
        }
    }

    /// Applies the effects of events to the publisher's routes. `deltas[from..]` are the events'
    /// deltas, and `cache_ended` says whether the whole cache was dropped.
    ///
    /// A key that the engine dropped is dropped from the speculative table. Estimates stay,
    /// because their engines announce no single blocks.
    pub(crate) fn follow(
        &mut self,
        publisher: &Publisher,
        cache_ended: bool,
        from: usize,
        deltas: &mut Vec<Delta>,
    ) {
        if cache_ended {
            self.remove(publisher, deltas);
            return;
        }

        let Some(tables) = self.known.get_mut(publisher) else {
            return;
        };
        let speculative = tables.get(RouteKind::Speculative);
        let Some(known) = speculative.filter(|table| table.keys.len() > 0) else {
            return;
        };

        // Looking first spares the copy of a table that a snapshot shares.
        let mut dropped = Vec::new();
        for delta in &deltas[from..] {
            known.keys.select_known(removed_keys(delta), &mut dropped);
        }
        if dropped.is_empty() {
            return;
        }

        let Some(table) = Arc::make_mut(tables).slot(RouteKind::Speculative) else {
            return;
        };
        let before = table.keys.len();
        let mut writer = DeltaWriter::new(deltas, table.holder);
        for key in dropped {
            // A key that appears twice is found only the first time.
            if table.keys.remove(key) {
                writer.removed(MEDIUM, key);
            }
        }
        writer.flush();
        self.keys -= before - table.keys.len();
    }

    /// Ends the publisher's tables.
    pub(crate) fn remove(&mut self, publisher: &Publisher, deltas: &mut Vec<Delta>) {
        let Some((name, tables)) = self.known.remove_entry(publisher) else {
            return;
        };
        self.routed_only.remove(&name, tables.last_used());
        self.keys -= tables.keys();
        deltas.extend(tables.list().map(|(_, table)| Delta::HolderEnded {
            holder: table.holder,
        }));
    }

    /// Drops the keys that expire at or before `until`, and tables that have long been empty.
    /// Returns the publishers that have no table left.
    pub(crate) fn expire(&mut self, until: Timestamp, deltas: &mut Vec<Delta>) -> Vec<Publisher> {
        let mut without_tables = Vec::new();
        self.known.retain(|publisher, tables| {
            if !tables.list().any(|(_, table)| table.is_due(until)) {
                return true;
            }

            let tables = Arc::make_mut(tables);
            let keys_before = tables.keys();
            let used_before = tables.last_used();
            tables.expire(until, deltas);
            self.keys -= keys_before - tables.keys();

            let has_tables = tables.list().next().is_some();
            let was_routed_only = self.routed_only.remove(publisher, used_before);
            if !has_tables {
                without_tables.push(Publisher::clone(publisher));
            } else if was_routed_only {
                self.routed_only
                    .used(publisher, used_before, tables.last_used());
            }
            has_tables
        });
        without_tables
    }
}

fn removed_keys(delta: &Delta) -> &[BlockKey] {
    match delta {
        Delta::Removed { medium, keys, .. } if *medium == MEDIUM => keys,
        _ => &[],
    }
}

/// Keys that the route's table may have.
fn capacity(route: &RouteRecorded, limits: &StateLimits, elsewhere: usize) -> usize {
    let wanted = usize::try_from(route.capacity.max(1)).unwrap_or(usize::MAX);
    wanted
        .min(limits.route_keys_per_publisher)
        .min(limits.route_keys.saturating_sub(elsewhere))
}
