//! What a scorer answers: its copy of the index, and the leases as it judges them.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use indexer_store::{IndexWatch, WatchItem, WatchStream};
use proto_model::{
    Cursor, Delta, Hearing, Holder, IngestorId, Lease, Publisher, Revision, Scope, Trust,
};
use tokio::time::Instant;

use super::engine::Content;
use super::store::Store;

/// The default of `scorer.stale_after`.
const STALE_AFTER: Duration = Duration::from_secs(5);

pub(super) struct Scorer {
    watch: WatchStream,
    revision: Option<Revision>,
    read_at: Instant,
    holders: BTreeMap<Holder, Publisher>,
    known: BTreeMap<Publisher, Known>,
    /// Each with the time of its renewal.
    leases: BTreeMap<IngestorId, (Lease, Instant)>,
    scope: Option<Scope>,
}

/// What the store says of a publisher.
#[derive(Debug, Clone, Default)]
pub(super) struct Known {
    pub(super) cursor: Option<Cursor>,
    pub(super) content: Content,
    /// The content when the publisher was last `suspect`.
    pub(super) doubted: Content,
}

impl Scorer {
    pub(super) fn new(store: &Store) -> Self {
        Self {
            watch: store.history.watch(None),
            revision: None,
            read_at: Instant::now(),
            holders: BTreeMap::new(),
            known: BTreeMap::new(),
            leases: BTreeMap::new(),
            scope: None,
        }
    }

    /// Reads everything that the store has.
    pub(super) async fn read(&mut self, store: &Store) {
        while self.revision != Some(store.history.revision()) {
            let item = self.watch.next().await.expect("a watch does not end");
            let item = item.expect("the ring has every change");
            if let WatchItem::Deltas {
                revision, deltas, ..
            } = &item
            {
                for delta in deltas.iter() {
                    self.apply(delta, store.applied_at(*revision));
                }
            }
            self.revision = item.position().map(|position| position.revision);
        }
        self.read_at = Instant::now();
    }

    pub(super) fn known(&self, publisher: &Publisher) -> Known {
        self.known.get(publisher).cloned().unwrap_or_default()
    }

    pub(super) fn is_live_and_exact(&self, publisher: &Publisher) -> bool {
        self.live_trust(publisher) == Some(Trust::Exact)
    }

    /// `None` unless the publisher is answered as `live`.
    pub(super) fn live_trust(&self, publisher: &Publisher) -> Option<Trust> {
        let mut hearing = Hearing::default();
        for (lease, renewed_at) in self.leases.values() {
            if let Some(entry) = lease.entry_of(publisher) {
                hearing.add(&lease.term, entry.unheard_since, renewed_at.elapsed());
            }
        }

        let cursor = self.known.get(publisher)?.cursor?;
        let is_live = self.read_at.elapsed() <= STALE_AFTER && hearing.unheard_for().is_none();
        is_live.then_some(cursor.trust)
    }

    /// The number of leases that list the publisher as heard.
    pub(super) fn hearing(&self, publisher: &Publisher) -> usize {
        let leases = self.leases.values();
        leases.filter(|(lease, _)| lease.hears(publisher)).count()
    }

    pub(super) fn leases(&self) -> usize {
        self.leases.len()
    }

    fn apply(&mut self, delta: &Delta, applied_at: Instant) {
        match delta {
            Delta::HolderBegan {
                holder, publisher, ..
            } => {
                self.holders.insert(*holder, publisher.clone());
                self.known_by(*holder).content.clear();
            }
            Delta::Space(announced) => self.scope = Some(announced.space.scope()),
            Delta::Stored { holder, keys, .. } | Delta::Removed { holder, keys, .. } => {
                let scope = self.scope.expect("a space comes before its blocks");
                let content = &mut self.known_by(*holder).content;
                for key in keys {
                    if matches!(delta, Delta::Stored { .. }) {
                        content.insert(scope.chain(*key));
                    } else {
                        content.remove(&scope.chain(*key));
                    }
                }
            }
            Delta::Status(status) => {
                let known = self.known.entry(status.publisher.clone()).or_default();
                known.cursor = Some(status.cursor);
                if status.cursor.trust == Trust::Suspect {
                    known.doubted.clone_from(&known.content);
                }
            }
            Delta::PublisherRemoved { publisher } => drop(self.known.remove(publisher)),
            Delta::LeaseRenewed { term, publishers } => {
                let before = self.leases.remove(&term.ingestor);
                let before = before.map(|(lease, _)| lease.publishers);
                let lease = Lease {
                    term: *term,
                    publishers: publishers.clone().or(before).expect("a lease has a list"),
                };
                self.leases.insert(term.ingestor, (lease, applied_at));
            }
            Delta::LeaseEnded { ingestor } => drop(self.leases.remove(ingestor)),
            Delta::HolderEnded { .. }
            | Delta::DrainBegan(_)
            | Delta::DrainEnded { .. }
            | Delta::QuestionAsked(_)
            | Delta::QuestionClosed { .. }
            | Delta::Learning { .. }
            | Delta::SpaceEnded(_) => {}
        }
    }

    fn known_by(&mut self, holder: Holder) -> &mut Known {
        self.known.entry(self.holders[&holder].clone()).or_default()
    }
}
