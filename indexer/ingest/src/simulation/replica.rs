//! What a reader knows from the state's deltas.

use std::collections::{BTreeMap, BTreeSet};

use indexer_state::State;
use proto_model::{
    BlockKey, CacheGroup, Cursor, Delta, EngineHash, Holder, Learning, LearningPhase, Medium,
    Publisher, Question, Trust,
};

use super::request::Request;

/// The blocks on one medium.
pub(super) type Content = BTreeSet<BlockKey>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Replica {
    pub(super) holders: BTreeMap<Holder, Publisher>,
    pub(super) publishers: BTreeMap<Publisher, ReplicatedPublisher>,
}

/// What the store says of a publisher.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ReplicatedPublisher {
    pub(super) cursor: Option<Cursor>,
    listed: [Content; Medium::ALL.len()],
    pub(super) questions: BTreeMap<EngineHash, Question>,
    pub(super) learning: Option<Learning>,
    group: Option<CacheGroup>,
}

impl Replica {
    pub(super) fn from_snapshot(state: &State) -> Self {
        let mut replica = Self::default();
        for delta in state.view() {
            replica.apply(&delta);
        }
        replica
    }

    pub(super) fn apply(&mut self, delta: &Delta) {
        match delta {
            Delta::HolderBegan {
                holder, publisher, ..
            } => {
                self.holders.insert(*holder, publisher.clone());
                self.publishers.entry(publisher.clone()).or_default();
            }
            Delta::HolderEnded { holder } => {
                let known = self.known_by(*holder);
                known.listed = Default::default();
                known.group = None;
                self.holders.remove(holder);
            }
            Delta::Stored {
                holder,
                medium,
                keys,
            } => {
                let listed = &mut self.known_by(*holder).listed[*medium as usize];
                for key in keys {
                    assert!(listed.insert(*key), "{key:?} is listed already");
                }
            }
            Delta::Removed {
                holder,
                medium,
                keys,
            } => {
                let listed = &mut self.known_by(*holder).listed[*medium as usize];
                for key in keys {
                    assert!(listed.remove(key), "{key:?} is not listed");
                }
            }
            Delta::Space(announced) => {
                if let Some(group) = announced.space.group() {
                    self.known(&announced.publisher).group = Some(group);
                }
            }
            Delta::Status(status) => self.known(&status.publisher).cursor = Some(status.cursor),
            Delta::QuestionAsked(question) => {
                let questions = &mut self.known(&question.publisher).questions;
                questions.insert(question.parent, Question::clone(question));
            }
            Delta::QuestionClosed { publisher, parent } => {
                self.known(publisher).questions.remove(parent);
            }
            Delta::Learning {
                publisher,
                learning,
            } => self.known(publisher).learning = *learning,
            Delta::PublisherRemoved { publisher } => drop(self.publishers.remove(publisher)),
            _ => {}
        }
    }

    fn known(&mut self, publisher: &Publisher) -> &mut ReplicatedPublisher {
        self.publishers
            .get_mut(publisher)
            .expect("its holder has begun")
    }

    fn known_by(&mut self, holder: Holder) -> &mut ReplicatedPublisher {
        self.publishers
            .get_mut(&self.holders[&holder])
            .expect("its holder has begun")
    }
}

impl ReplicatedPublisher {
    pub(super) fn predict(&self, request: &Request) -> usize {
        request.hit(self.group, |medium, key| self.listed(medium).contains(&key))
    }

    pub(super) fn listed(&self, medium: Medium) -> &Content {
        &self.listed[medium as usize]
    }

    pub(super) fn trust(&self) -> Option<Trust> {
        self.cursor.map(|cursor| cursor.trust)
    }

    pub(super) fn is_exact(&self) -> bool {
        self.trust() == Some(Trust::Exact)
    }

    pub(super) fn next_sequence(&self) -> usize {
        self.cursor.map_or(0, |cursor| cursor.next as usize)
    }

    /// Whether the index claims that nearly all listed blocks exist.
    pub(super) fn is_trusted(&self) -> bool {
        self.trust() >= Some(Trust::Partial)
    }

    /// Whether pickers route by the index alone.
    pub(super) fn is_complete(&self) -> bool {
        let phase = self.learning.map(|learning| learning.phase);
        matches!(
            (self.trust(), phase),
            (Some(Trust::Exact), None) | (Some(Trust::Partial), Some(LearningPhase::Done))
        )
    }
}
