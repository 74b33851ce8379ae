//! A scorer: its watch of the store, its copy of the index, and the leases as it judges them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use indexer_store::{IndexWatch, WatchItem, WatchStream};
use proto_model::{
    Delta, IngestorId, Lease, LeaseRenewal, Medium, Publisher, PublisherLeaseStatus, Revision,
    Trust,
};
use scorer_index::{IndexLimits, PrefixIndex, Scratch};
use tokio::time::Instant;

use super::replica::{Content, Replica, ReplicatedPublisher};
use super::request::Request;
use super::store::Store;

/// The default of `scorer.stale_after`.
const STALE_AFTER: Duration = Duration::from_secs(5);

pub(super) struct Scorer {
    watch: WatchStream,
    pub(super) ended_watches: usize,
    revision: Option<Revision>,
    /// When it last had everything.
    read_at: Instant,
    /// A snapshot that is not complete.
    snapshot: Option<Vec<Arc<[Delta]>>>,
    /// `None` until a watch has brought a snapshot, because even an empty one is costly.
    index: Option<Box<PrefixIndex>>,
    scratch: RefCell<Scratch>,
    pub(super) replica: Replica,
    /// What each publisher had on its GPU when a delta last said that it was `suspect`.
    listed_at_loss: BTreeMap<Publisher, Content>,
    /// Each with the time of its renewal. Snapshots add none.
    leases: BTreeMap<IngestorId, (Lease, Instant)>,
    /// The publishers that lack a required lease, as of [`Self::note_unleased`].
    pub(super) unleased_since: BTreeMap<Publisher, Instant>,
    /// Those that leases listed only as unheard then. They stay unheard without a lease.
    listed_as_unheard: BTreeSet<Publisher>,
}

impl Scorer {
    /// Its first items will be a snapshot.
    pub(super) fn new(store: &Store) -> Self {
        Self {
            watch: store.watched.watch(None),
            ended_watches: 0,
            revision: None,
            read_at: Instant::now(),
            snapshot: None,
            index: None,
            scratch: RefCell::new(Scratch::new()),
            replica: Replica::default(),
            listed_at_loss: BTreeMap::new(),
            leases: BTreeMap::new(),
            unleased_since: BTreeMap::new(),
            listed_as_unheard: BTreeSet::new(),
        }
    }

    /// It has its replica already, and no index for [`Self::score`].
    pub(super) fn caught_up(store: &Store) -> Self {
        let mut scorer = Self::new(store);
        scorer.replica = Replica::from_snapshot(&store.state());
        scorer.advance(store.watched.revision());
        scorer.watch = store.watched.watch(scorer.revision);
        scorer
    }

    /// The watch ends, and is made again from where the scorer stands.
    pub(super) fn disconnect(&mut self) {
        self.watch = futures::stream::empty().boxed();
    }

    /// Reads at most so many items, and none when it has everything. Returns the deltas of the last
    /// revision among them.
    pub(super) async fn read(&mut self, store: &Store, items: usize) -> Arc<[Delta]> {
        let mut latest = Arc::default();
        for _ in 0..items {
            if self.snapshot.is_none() && self.revision == Some(store.watched.revision()) {
                self.read_at = Instant::now();
                break;
            }

            if let Some(Ok(item)) = self.watch.next().await {
                latest = self.take(item, store).unwrap_or(latest);
            } else {
                self.ended_watches += 1;
                self.snapshot = None;
                self.watch = store.watched.watch(self.revision);
            }
        }
        latest
    }

    /// Reads everything, without a runtime.
    pub(super) fn read_now(&mut self, store: &Store) -> Arc<[Delta]> {
        let read = self.read(store, usize::MAX).now_or_never();
        read.expect("the ring has every change")
    }

    /// How many blocks of the request each publisher has, by the real index.
    pub(super) fn score(&self, request: &Request) -> BTreeMap<&Publisher, usize> {
        let Some(index) = &self.index else {
            return BTreeMap::new();
        };

        let mut scratch = self.scratch.borrow_mut();
        let mut scores = BTreeMap::new();
        for found in index.lookup(&request.keys, &mut scratch, None).iter() {
            scores.insert(&self.replica.holders[&found.holder], found.blocks as usize);
        }
        scores
    }

    pub(super) fn known(&self, publisher: &Publisher) -> &ReplicatedPublisher {
        static NOTHING: LazyLock<ReplicatedPublisher> = LazyLock::new(ReplicatedPublisher::default);
        self.replica.publishers.get(publisher).unwrap_or(&NOTHING)
    }

    /// The blocks on the GPU, but for those from before a loss that was noticed.
    pub(super) fn listed_since_loss(&self, publisher: &Publisher) -> Content {
        let listed = self.known(publisher).listed(Medium::Gpu);
        match self.listed_at_loss.get(publisher) {
            Some(listed_at_loss) => listed - listed_at_loss,
            None => listed.clone(),
        }
    }

    pub(super) fn is_live_and_exact(&self, publisher: &Publisher) -> bool {
        self.live_trust(publisher) == Some(Trust::Exact)
    }

    /// `None` unless the publisher is answered as `live`.
    pub(super) fn live_trust(&self, publisher: &Publisher) -> Option<Trust> {
        let cursor = self.known(publisher).cursor?;
        let is_live = self.read_at.elapsed() <= STALE_AFTER && !self.is_unheard(publisher);
        is_live.then_some(cursor.trust)
    }

    pub(super) fn note_unleased(&mut self) {
        let before = std::mem::take(&mut self.unleased_since);
        let were_unheard = std::mem::take(&mut self.listed_as_unheard);
        let leases = self.leases.values().map(|(lease, _)| lease);

        for publisher in self.replica.publishers.keys() {
            let is_named = leases
                .clone()
                .any(|lease| lease.entry_of(publisher).is_some());
            if is_named && !leases.clone().any(|lease| lease.hears(publisher)) {
                self.listed_as_unheard.insert(publisher.clone());
            }

            if !is_named && Lease::are_required(leases.clone()) {
                let mut since = before.get(publisher).copied().unwrap_or_else(Instant::now);
                if were_unheard.contains(publisher) {
                    since -= Lease::DURATION;
                }
                self.unleased_since.insert(publisher.clone(), since);
            }
        }
    }

    pub(super) fn lease_for_adoption(&self) -> Option<LeaseRenewal> {
        let unleased = self.unleased_since.keys();
        let unheard: Vec<_> = unleased
            .filter(|publisher| self.is_unheard(publisher))
            .cloned()
            .collect();
        let (any_lease, _) = self.leases.values().next()?;
        (!unheard.is_empty()).then(|| LeaseRenewal::for_adoption(unheard, any_lease.term.heard_at))
    }

    /// Whether the publisher needs a lease, and none covers it.
    pub(super) fn is_unheard(&self, publisher: &Publisher) -> bool {
        if let Some(since) = self.unleased_since.get(publisher) {
            return since.elapsed() >= Lease::DURATION;
        }

        let mut hearing = PublisherLeaseStatus::default();
        for (lease, renewed_at) in self.leases.values() {
            if let Some(entry) = lease.entry_of(publisher) {
                hearing.add(&lease.term, entry.unheard_since, renewed_at.elapsed());
            }
        }
        hearing.unheard_for().is_some()
    }

    /// The number of leases that list the publisher as heard.
    pub(super) fn hearing(&self, publisher: &Publisher) -> usize {
        let leases = self.leases.values();
        leases.filter(|(lease, _)| lease.hears(publisher)).count()
    }

    pub(super) fn leases(&self) -> usize {
        self.leases.len()
    }

    /// Returns the deltas of a revision.
    fn take(&mut self, item: WatchItem, store: &Store) -> Option<Arc<[Delta]>> {
        match item {
            WatchItem::SnapshotBegin => self.snapshot = Some(Vec::new()),
            WatchItem::Snapshot(piece) => {
                let pieces = self.snapshot.as_mut().expect("a snapshot has begun");
                pieces.push(piece);
            }
            WatchItem::SnapshotEnd { revision, .. } => {
                let pieces = self.snapshot.take().expect("a snapshot has begun");
                self.load(&pieces);
                self.advance(revision);
            }
            WatchItem::Deltas {
                revision, deltas, ..
            } => {
                if let Some(index) = &self.index {
                    index.apply_all(&deltas);
                }
                for delta in deltas.iter() {
                    self.replica.apply(delta);
                    self.note_trust(delta, || store.renewed_at(revision));
                }
                self.advance(revision);
                return Some(deltas);
            }
            WatchItem::Heartbeat { revision, .. } => self.advance(revision),
        }
        None
    }

    fn load(&mut self, snapshot: &[Arc<[Delta]>]) {
        let index = PrefixIndex::new(IndexLimits::default());
        self.replica = Replica::default();

        for delta in snapshot.iter().flat_map(|piece| piece.iter()) {
            index.apply(delta);
            self.replica.apply(delta);
        }
        self.index = Some(Box::new(index));
    }

    fn advance(&mut self, revision: Revision) {
        assert!(self.revision <= Some(revision), "the revision goes back");
        self.revision = Some(revision);
    }

    fn note_trust(&mut self, delta: &Delta, renewed_at: impl FnOnce() -> Instant) {
        match delta {
            Delta::Status(status) if status.cursor.trust == Trust::Suspect => {
                let listed = self.known(&status.publisher).listed(Medium::Gpu).clone();
                self.listed_at_loss.insert(status.publisher.clone(), listed);
            }
            Delta::PublisherRemoved { publisher } => drop(self.listed_at_loss.remove(publisher)),
            Delta::LeaseRenewed { term, publishers } => {
                let before = self.leases.remove(&term.ingestor);
                let before = before.map(|(lease, _)| lease.publishers);
                let lease = Lease {
                    term: *term,
                    publishers: publishers.clone().or(before).expect("a lease has a list"),
                };
                self.leases.insert(term.ingestor, (lease, renewed_at()));
            }
            Delta::LeaseEnded { ingestor } => drop(self.leases.remove(ingestor)),
            _ => {}
        }
    }
}
