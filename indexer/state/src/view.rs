//! The deltas that build a reader's replica from nothing.
//!
//! Keys come in chain order as far as the table knows it, because a scorer's index is fast only
//! where the blocks of a chain lie side by side. That order depends on the table's past, so two
//! equal states can list their keys differently.

use std::sync::Arc;

use proto_model::{Delta, Medium, Publisher, Source, SpaceAnnounced};

use crate::deltas::KEYS_PER_DELTA;
use crate::limits::StateLimits;
use crate::publisher::PublisherState;
use crate::state::State;

impl State {
    /// The deltas that build a reader's replica of this state from nothing, each of at most
    /// [`KEYS_PER_DELTA`] keys. They are made publisher by publisher.
    pub fn view(&self) -> impl Iterator<Item = Delta> {
        let first = self.next_publisher(None);
        let publishers = std::iter::successors(first, move |last| self.next_publisher(Some(*last)));
        self.view_of_drains_and_leases()
            .chain(publishers.flat_map(move |publisher| self.view_of(publisher)))
    }

    /// The part of [`State::view`] that comes before all publishers.
    pub fn view_of_drains_and_leases(&self) -> impl Iterator<Item = Delta> {
        let records = self.drains.in_force.values();
        let drains = records.map(|record| Delta::DrainBegan(Box::new(record.clone())));
        let leases = self.leases().map(|lease| Delta::LeaseRenewed {
            term: lease.term,
            publishers: Some(Arc::clone(&lease.publishers)),
        });
        drains.chain(leases)
    }

    /// The part of [`State::view`] about one publisher; empty if it is not known.
    #[must_use]
    pub fn view_of(&self, publisher: &Publisher) -> Vec<Delta> {
        let state = self.publishers.get(publisher);
        let mut deltas =
            state.map_or_else(Vec::new, |state| by_events(state, publisher, &self.limits));
        self.routes.view_of(publisher, &mut deltas);
        deltas
    }
}

fn by_events(state: &PublisherState, publisher: &Publisher, limits: &StateLimits) -> Vec<Delta> {
    let holder = state.holder;
    let mut deltas = vec![Delta::HolderBegan {
        holder,
        publisher: publisher.clone(),
        source: Source::Confirmed,
    }];
    for known in &state.spaces {
        deltas.push(Delta::Space(SpaceAnnounced {
            publisher: publisher.clone(),
            space: known.space.clone(),
        }));
    }

    for medium in Medium::ALL {
        let keys = state.table.member_keys(medium);
        deltas.extend(keys.chunks(KEYS_PER_DELTA).map(|keys| Delta::Stored {
            holder,
            medium,
            keys: keys.to_vec(),
        }));
    }

    deltas.extend(state.open_questions(publisher));
    if let learning @ Some(_) = state.learning_progress(limits) {
        let publisher = publisher.clone();
        deltas.push(Delta::Learning {
            publisher,
            learning,
        });
    }

    deltas.push(Delta::Status(state.status(publisher)));
    deltas
}
