//! A scorer's copy of the index.

use std::collections::BTreeMap;

use futures::StreamExt;
use indexer_store::{IndexWatch, WatchItem, WatchStream};
use proto_model::{Delta, Holder, Publisher, Revision, Trust};
use scorer_index::{IndexLimits, PrefixIndex, Scratch};

use super::engine::keys;
use super::store::Store;

pub(super) struct Scorer {
    watch: WatchStream,
    revision: Option<Revision>,
    replica: Replica,
    /// A snapshot that is not complete.
    next: Option<Replica>,
    /// The newest incarnation of each engine that was in an answer.
    pub(super) incarnations: BTreeMap<usize, u64>,
}

struct Replica {
    index: PrefixIndex,
    holders: BTreeMap<Holder, Publisher>,
    trust: BTreeMap<Publisher, Trust>,
}

impl Replica {
    fn new() -> Self {
        Self {
            index: PrefixIndex::new(IndexLimits::default()),
            holders: BTreeMap::new(),
            trust: BTreeMap::new(),
        }
    }

    fn apply(&mut self, deltas: &[Delta]) {
        self.index.apply_all(deltas);
        for delta in deltas {
            match delta {
                Delta::HolderBegan {
                    holder, publisher, ..
                } => drop(self.holders.insert(*holder, publisher.clone())),
                Delta::HolderEnded { holder } => drop(self.holders.remove(holder)),
                Delta::Status(status) => {
                    let publisher = status.publisher.clone();
                    self.trust.insert(publisher, status.cursor.trust);
                }
                _ => {}
            }
        }
    }
}

impl Scorer {
    pub(super) fn new(store: &Store) -> Self {
        Self {
            watch: store.history.watch(None),
            revision: None,
            replica: Replica::new(),
            next: None,
            incarnations: BTreeMap::new(),
        }
    }

    /// The watch ends, and is made again from where the scorer stands.
    pub(super) fn disconnect(&mut self) {
        self.watch = futures::stream::empty().boxed();
    }

    /// Reads at most so many items, and none when it has everything.
    pub(super) async fn read(&mut self, store: &Store, items: usize) {
        for _ in 0..items {
            if self.next.is_none() && self.revision == Some(store.history.revision()) {
                return;
            }
            match self.watch.next().await {
                Some(Ok(item)) => self.take(item),
                None | Some(Err(_)) => {
                    self.next = None;
                    self.watch = store.history.watch(self.revision);
                }
            }
        }
    }

    fn take(&mut self, item: WatchItem) {
        match item {
            WatchItem::SnapshotBegin => self.next = Some(Replica::new()),
            WatchItem::Snapshot(deltas) => {
                let next = self.next.as_mut();
                next.expect("a snapshot has begun").apply(&deltas);
            }
            WatchItem::SnapshotEnd(revision, _) => {
                self.replica = self.next.take().expect("a snapshot has begun");
                self.advance(revision);
            }
            WatchItem::Deltas {
                revision, deltas, ..
            } => {
                self.replica.apply(&deltas);
                self.advance(revision);
            }
            WatchItem::Heartbeat { revision, .. } => self.advance(revision),
        }
    }

    fn advance(&mut self, revision: Revision) {
        assert!(self.revision <= Some(revision), "the revision goes back");
        self.revision = Some(revision);
    }

    /// How many blocks of the prompt each publisher has.
    pub(super) fn score(&self, prompt: u64) -> BTreeMap<Publisher, usize> {
        let mut scratch = Scratch::new();
        let matches = self.replica.index.lookup(&keys(prompt), &mut scratch, None);
        let scored = matches.iter().map(|found| {
            let publisher = self.replica.holders[&found.holder].clone();
            (publisher, found.blocks as usize)
        });
        scored.collect()
    }

    pub(super) fn trust(&self, publisher: &Publisher) -> Option<Trust> {
        self.replica.trust.get(publisher).copied()
    }
}
