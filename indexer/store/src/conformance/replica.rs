//! A reader's replica, which also checks the guarantees of deltas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use indexer_state::State;
use proto_model::{
    BlockKey, Cursor, Delta, DrainId, DrainRecord, EngineHash, Holder, IngestorId, KeySpace,
    Learning, Lease, Medium, Publisher, PublisherStatus, Question, Source,
};

/// What a publisher holds.
pub(super) type Held = BTreeSet<(Medium, BlockKey)>;

/// The simplest possible replica. Two replicas are equal if a request would get the same answer
/// from both. Holder numbers are not compared, because a store may assign them freely.
#[derive(Debug, Clone, Default)]
pub struct Replica {
    holders: BTreeMap<Holder, (Publisher, Source)>,
    ended: BTreeSet<Holder>,
    /// Shared with clones until it changes: a replica is cheap to keep.
    held: BTreeMap<(Publisher, Source), Arc<Held>>,
    status: BTreeMap<Publisher, PublisherStatus>,
    spaces: BTreeMap<Publisher, BTreeSet<KeySpace>>,
    drains: BTreeMap<DrainId, DrainRecord>,
    leases: BTreeMap<IngestorId, Lease>,
    questions: BTreeMap<(Publisher, EngineHash), Question>,
    learning: BTreeMap<Publisher, Learning>,
}

impl PartialEq for Replica {
    fn eq(&self, other: &Self) -> bool {
        self.held == other.held
            && self.status == other.status
            && self.spaces == other.spaces
            && self.drains == other.drains
            && self.leases == other.leases
            && self.questions == other.questions
            && self.learning == other.learning
    }
}

impl Replica {
    /// The replica of a reader that has just read a snapshot of `state`.
    pub(super) fn of(state: &State) -> Self {
        let mut replica = Self::default();
        state.view().for_each(|delta| replica.apply(&delta));
        replica
    }

    /// The number of blocks confirmed by events.
    pub(super) fn held(&self, publisher: &Publisher) -> usize {
        self.held_from(publisher, Source::Confirmed).len()
    }

    /// The blocks confirmed by events.
    pub fn blocks(&self, publisher: &Publisher) -> Arc<Held> {
        self.held_from(publisher, Source::Confirmed)
    }

    pub(super) fn held_from(&self, publisher: &Publisher, source: Source) -> Arc<Held> {
        let held = self.held.get(&(publisher.clone(), source));
        held.map(Arc::clone).unwrap_or_default()
    }

    /// The number of keys from events and from routes.
    pub fn key_count(&self) -> usize {
        self.held.values().map(|held| held.len()).sum()
    }

    /// The number of the publisher's keys from events and from routes.
    pub fn key_count_of(&self, publisher: &Publisher) -> usize {
        let own = self.held.iter().filter(|((of, _), _)| of == publisher);
        own.map(|(_, held)| held.len()).sum()
    }

    /// The holder numbers, which `==` leaves out.
    pub fn holders(&self) -> &BTreeMap<Holder, (Publisher, Source)> {
        &self.holders
    }

    pub fn spaces(&self, publisher: &Publisher) -> Option<&BTreeSet<KeySpace>> {
        self.spaces.get(publisher)
    }

    pub fn cursor(&self, publisher: &Publisher) -> Option<Cursor> {
        self.status(publisher).map(|status| status.cursor)
    }

    pub(super) fn status(&self, publisher: &Publisher) -> Option<&PublisherStatus> {
        self.status.get(publisher)
    }

    pub(super) fn publishers(&self) -> impl Iterator<Item = &PublisherStatus> {
        self.status.values()
    }

    pub fn drains(&self) -> impl Iterator<Item = &DrainRecord> {
        self.drains.values()
    }

    pub fn leases(&self) -> impl Iterator<Item = &Lease> {
        self.leases.values()
    }

    /// The parents that the open questions name.
    pub fn asked(&self) -> Vec<u64> {
        self.questions.keys().map(|(_, parent)| parent.0).collect()
    }

    pub(super) fn learning(&self, publisher: &Publisher) -> Option<Learning> {
        self.learning.get(publisher).copied()
    }

    /// Panics if the delta breaks a guarantee.
    pub(super) fn apply(&mut self, delta: &Delta) {
        match delta {
            Delta::HolderBegan {
                holder,
                publisher,
                source,
            } => {
                assert!(
                    !self.ended.contains(holder),
                    "{holder:?} began after it had ended"
                );
                let name = (publisher.clone(), *source);
                let taken = self.held.insert(name.clone(), Arc::default()).is_some();
                assert!(!taken, "{publisher} has two {source:?} holders at a time");
                let before = self.holders.insert(*holder, name);
                assert_eq!(before, None, "{holder:?} began twice");
            }
            Delta::HolderEnded { holder } => {
                let publisher = self.holders.remove(holder);
                let publisher = publisher.unwrap_or_else(|| panic!("{holder:?} ended unknown"));
                self.held.remove(&publisher);
                self.ended.insert(*holder);
            }
            Delta::Stored {
                holder,
                medium,
                keys,
            } => {
                let held = self.held_by(*holder);
                keys.iter()
                    .for_each(|key| assert!(held.insert((*medium, *key)), "{key:?} is not new"));
            }
            Delta::Removed {
                holder,
                medium,
                keys,
            } => {
                let held = self.held_by(*holder);
                keys.iter()
                    .for_each(|key| assert!(held.remove(&(*medium, *key)), "{key:?} is unknown"));
            }
            Delta::Status(status) => {
                self.status.insert(status.publisher.clone(), status.clone());
            }
            Delta::Space(announced) => {
                let spaces = self.spaces.entry(announced.publisher.clone()).or_default();
                assert!(
                    spaces.insert(announced.space.clone()),
                    "a space was announced twice"
                );
            }
            Delta::PublisherRemoved { publisher } => {
                assert!(
                    !self.held.keys().any(|(of, _)| of == publisher),
                    "{publisher} still has a holder"
                );
                self.status.remove(publisher);
                self.spaces.remove(publisher);
                self.learning.remove(publisher);
                self.questions.retain(|(of, _), _| of != publisher);
            }
            Delta::LeaseRenewed { term, publishers } => {
                let before = self.leases.remove(&term.ingestor);
                let before = before.map(|lease| lease.publishers);
                let lease = Lease {
                    term: *term,
                    publishers: publishers.clone().or(before).expect("a lease has a list"),
                };
                self.leases.insert(term.ingestor, lease);
            }
            Delta::LeaseEnded { ingestor } => {
                let before = self.leases.remove(ingestor);
                assert!(before.is_some(), "{ingestor} ended unknown");
            }
            Delta::DrainBegan(record) => {
                let before = self.drains.insert(record.id, DrainRecord::clone(record));
                assert_eq!(before, None, "a drain began twice");
            }
            Delta::DrainEnded { id } => {
                assert!(self.drains.remove(id).is_some(), "{id:?} ended unknown");
            }
            Delta::QuestionAsked(question) => self.ask(question),
            Delta::QuestionClosed { publisher, parent } => self.close(publisher, *parent),
            Delta::Learning {
                publisher,
                learning,
            } => self.set_learning(publisher, *learning),
            Delta::SpaceEnded(ended) => self.end_space(&ended.publisher, &ended.space),
        }
    }

    fn ask(&mut self, question: &Question) {
        let name = (question.publisher.clone(), question.parent);
        let before = self.questions.insert(name, question.clone());
        assert_eq!(before, None, "an open question was asked again");
    }

    fn close(&mut self, publisher: &Publisher, parent: EngineHash) {
        let before = self.questions.remove(&(publisher.clone(), parent));
        assert!(before.is_some(), "{parent:?} was closed unasked");
    }

    fn set_learning(&mut self, publisher: &Publisher, learning: Option<Learning>) {
        match learning {
            Some(learning) => self.learning.insert(publisher.clone(), learning),
            None => self.learning.remove(publisher),
        };
    }

    fn end_space(&mut self, publisher: &Publisher, space: &KeySpace) {
        let spaces = self.spaces.entry(publisher.clone()).or_default();
        assert!(spaces.remove(space), "{space:?} ended unknown");
        if spaces.is_empty() {
            self.spaces.remove(publisher);
        }
    }

    fn held_by(&mut self, holder: Holder) -> &mut Held {
        let publisher = self.holders.get(&holder);
        let publisher = publisher.unwrap_or_else(|| panic!("{holder:?} is unknown"));
        Arc::make_mut(self.held.get_mut(publisher).expect("a holder has a set"))
    }
}
