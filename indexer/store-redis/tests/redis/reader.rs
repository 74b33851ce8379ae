//! A reader that keeps a replica, and checks that its revision never goes back.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use indexer_store::{IndexWatch, WatchError, WatchItem, WatchStream};
use indexer_store_redis::{RedisSettings, RedisStore};
use proto_model::{BlockKey, Cursor, Delta, Holder, Publisher, Revision};

use crate::make::{append, one, publisher};
use crate::support::{PATIENCE, Server, connect};

pub(crate) struct Reader {
    stream: WatchStream,
    pub(crate) at: Option<Revision>,
    within_snapshot: bool,
    pub(crate) snapshots: usize,
    pub(crate) index: Index,
}

/// What a reader knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Index {
    holders: BTreeMap<Holder, (Publisher, BTreeSet<(u8, BlockKey)>)>,
    cursors: BTreeMap<Publisher, Cursor>,
    /// The ingestors that have a lease.
    pub(crate) leases: BTreeSet<u64>,
    /// The ids of the drains in force.
    pub(crate) drains: Vec<u64>,
    /// The parents that the open questions name.
    pub(crate) asked: BTreeSet<u64>,
}

impl Index {
    pub(crate) fn held(&self, publisher: &Publisher) -> usize {
        let theirs = self.holders.values().filter(|(of, _)| of == publisher);
        theirs.map(|(_, keys)| keys.len()).sum()
    }

    pub(crate) fn cursor(&self, publisher: &Publisher) -> Option<Cursor> {
        self.cursors.get(publisher).copied()
    }

    fn apply(&mut self, delta: &Delta) {
        match delta {
            Delta::HolderBegan {
                holder, publisher, ..
            } => {
                let held = (publisher.clone(), BTreeSet::new());
                self.holders.insert(*holder, held);
            }
            Delta::HolderEnded { holder } => drop(self.holders.remove(holder)),
            Delta::Stored {
                holder,
                medium,
                keys,
            } => {
                let (_, held) = self.holders.get_mut(holder).expect("it began");
                held.extend(keys.iter().map(|key| (*medium as u8, *key)));
            }
            Delta::Removed {
                holder,
                medium,
                keys,
            } => {
                let (_, held) = self.holders.get_mut(holder).expect("it began");
                for key in keys {
                    assert!(held.remove(&(*medium as u8, *key)), "it was held");
                }
            }
            Delta::Status(status) => {
                let publisher = status.publisher.clone();
                self.cursors.insert(publisher, status.cursor);
            }
            Delta::PublisherRemoved { publisher } => drop(self.cursors.remove(publisher)),
            Delta::LeaseRenewed { term, .. } => drop(self.leases.insert(term.ingestor.0)),
            Delta::LeaseEnded { ingestor } => drop(self.leases.remove(&ingestor.0)),
            Delta::DrainBegan(record) => self.drains.push(record.id.0),
            Delta::DrainEnded { id } => self.drains.retain(|drain| *drain != id.0),
            Delta::QuestionAsked(question) => drop(self.asked.insert(question.parent.0)),
            Delta::QuestionClosed { parent, .. } => drop(self.asked.remove(&parent.0)),
            Delta::Space(_) | Delta::SpaceEnded(_) | Delta::Learning { .. } => {}
        }
    }
}

impl Reader {
    pub(crate) fn new(store: &RedisStore) -> Self {
        Self {
            stream: store.watch(None),
            at: None,
            within_snapshot: false,
            snapshots: 0,
            index: Index::default(),
        }
    }

    /// Reads until `revision` is reached, watching again where a watch ends.
    pub(crate) async fn follow(&mut self, store: &RedisStore, revision: Revision) {
        let reached = async {
            while self.within_snapshot || self.at.is_none_or(|at| at < revision) {
                if let Err(error) = self.step().await {
                    assert!(error.retryable(), "a watch ended for good: {error}");
                    tokio::task::yield_now().await;
                    self.resume(store);
                }
            }
        };
        let reached = tokio::time::timeout(PATIENCE, reached).await;
        reached.unwrap_or_else(|_| panic!("{revision:?} is not reached"));
    }

    /// Reads until the publisher has this many blocks, watching again where a watch ends.
    pub(crate) async fn until_held(
        &mut self,
        store: &RedisStore,
        publisher: &Publisher,
        blocks: usize,
    ) {
        let begun = tokio::time::Instant::now();
        while self.within_snapshot || self.index.held(publisher) != blocks {
            assert!(begun.elapsed() < PATIENCE, "{:?}", self.index);
            if self.step().await.is_err() {
                self.resume(store);
            }
        }
    }

    /// Reads until the watch ends, and returns why.
    pub(crate) async fn until_ended(&mut self) -> String {
        let begun = tokio::time::Instant::now();
        loop {
            assert!(begun.elapsed() < PATIENCE, "the watch goes on");
            if let Err(error) = self.step().await {
                return error.to_string();
            }
        }
    }

    /// Watches again from where it stands.
    pub(crate) fn resume(&mut self, store: &RedisStore) {
        self.stream = store.watch(self.at);
        self.within_snapshot = false;
    }

    /// Takes the next item.
    pub(crate) async fn step(&mut self) -> Result<WatchItem, WatchError> {
        let item = tokio::time::timeout(PATIENCE, self.stream.next()).await;
        let item = item
            .expect("a watch is not silent")
            .expect("nor at its end")?;
        match &item {
            WatchItem::SnapshotBegin => {
                self.index = Index::default();
                self.within_snapshot = true;
            }
            WatchItem::Snapshot(deltas) => deltas.iter().for_each(|delta| self.index.apply(delta)),
            WatchItem::SnapshotEnd { revision, .. } => {
                self.within_snapshot = false;
                self.snapshots += 1;
                self.advance(*revision);
            }
            WatchItem::Deltas {
                revision, deltas, ..
            } => {
                deltas.iter().for_each(|delta| self.index.apply(delta));
                self.advance(*revision);
            }
            WatchItem::Heartbeat { revision, .. } => self.advance(*revision),
        }
        Ok(item)
    }

    fn advance(&mut self, revision: Revision) {
        assert!(self.at.is_none_or(|at| at <= revision), "it was taken back");
        self.at = Some(revision);
    }
}

/// A writer and a reader go on at the replica after `fail_over` has made it the master.
pub(crate) async fn expect_failover(
    mut options: RedisSettings,
    replica: &Server,
    fail_over: impl AsyncFnOnce(),
) {
    options.append_timeout = RedisSettings::default().append_timeout;
    let (store, engine) = (connect(options).await, publisher(1, 0));
    let mut reader = Reader::new(&store);
    append(&store, &one(&engine, 0)).await;
    replica.until(&["INFO"], "keys=4").await;
    reader.until_held(&store, &engine, 1).await;
    fail_over().await;
    let next = append(&store, &one(&engine, 1)).await;
    assert_eq!(next.outcomes[0].gap, None);
    reader.until_held(&store, &engine, 2).await;
    let revision: u64 = replica.ask(&["HGET", "{test}:meta", "revision"]).await;
    assert_eq!(revision, next.revision.0);
}
