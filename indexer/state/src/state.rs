//! The state of all publishers, and what each command does to it.

use std::collections::BTreeMap;
use std::ops::{Bound, Deref};
use std::sync::Arc;

use proto_model::{
    Command, Cursor, Delta, Endpoint, EventsCommand, Fingerprint, Incarnation, Lease, Medium,
    Outcome, Publisher, Rank, Refusal, RouteRecorded, Source, Timestamp, Trust,
};

use crate::changes::ChangeApplier;
use crate::deltas::{DeltaWriter, HolderIdAllocator};
use crate::drains::StoredDrains;
use crate::leases::StoredLeases;
use crate::limits::{BlockUsageBounds, Counters, StateLimits, StateStats};
use crate::messages::{apply_messages, outcome_if_unknown, spaces_fit};
use crate::publisher::{BorrowedIndexFields, PublisherState};
use crate::routes::RecordedRoutes;
use crate::shared_publisher::CopyOnWritePublisher;

/// Everything that the index knows of all publishers.
///
/// A clone is a snapshot, and costs one pointer per publisher. It shares the blocks and has no
/// index of them, so holding it costs what changes meanwhile. Commands can be applied to a clone
/// too, but each publisher's first one then builds that publisher's index.
#[derive(Debug, Clone)]
pub struct State {
    pub(crate) limits: StateLimits,
    pub(crate) publishers: BTreeMap<Arc<Publisher>, CopyOnWritePublisher>,
    pub(crate) holders: HolderIdAllocator,
    pub(crate) parked_total: usize,
    pub(crate) blocks_total: usize,
    pub(crate) weight_bounds: BlockUsageBounds,
    pub(crate) routes: RecordedRoutes,
    pub(crate) drains: Arc<StoredDrains>,
    pub(crate) leases: StoredLeases,
    pub(crate) fingerprint: Option<Fingerprint>,
    counters: Counters,
}

impl State {
    #[must_use]
    pub fn new(limits: StateLimits) -> Self {
        Self {
            limits,
            publishers: BTreeMap::new(),
            holders: HolderIdAllocator { next: 1 },
            parked_total: 0,
            blocks_total: 0,
            weight_bounds: BlockUsageBounds::default(),
            routes: RecordedRoutes::default(),
            drains: Arc::default(),
            leases: StoredLeases::default(),
            fingerprint: None,
            counters: Counters::default(),
        }
    }

    /// Applies one command and appends to `deltas` what changed for readers.
    pub fn apply(&mut self, command: &Command, deltas: &mut Vec<Delta>) -> Outcome {
        let from = deltas.len();
        let supported_learning = self.limits.supports_learning();
        let outcome = match command {
            Command::Events(events) => self.apply_events(events, deltas),
            Command::Gap {
                publisher,
                incarnation,
                next,
            } => self.apply_gap(publisher, *incarnation, *next, deltas),
            Command::Reset {
                publisher,
                incarnation,
            } => self.apply_reset(publisher, *incarnation, PublisherState::reset, deltas),
            Command::Restart {
                publisher,
                incarnation,
            } => self.apply_reset(publisher, *incarnation, PublisherState::end, deltas),
            Command::EndpointRemoved { endpoint, rank } => {
                self.remove_endpoint(endpoint, *rank, deltas);
                Outcome::default()
            }
            Command::RouteRecorded(route) => self.apply_route(route, deltas),
            Command::Expire { until } => {
                self.expire_routes(*until, deltas);
                Outcome::default()
            }
            Command::Configure {
                configuration,
                is_restored,
            } => {
                self.configure(*configuration, deltas);
                if *is_restored {
                    self.mark_all_suspect(deltas);
                }
                Outcome::default()
            }
            // Redis can lose a configuration, and get a later batch again from its writer.
            _ if self.limits.rules < command.rules_needed() => Outcome::default(),
            Command::ChangeDrains(change) => {
                Arc::make_mut(&mut self.drains).apply(change, deltas);
                Outcome::default()
            }
            Command::RenewLease(renewal) => {
                self.leases.apply(renewal, deltas);
                Outcome::default()
            }
            Command::Answer(ancestry) => {
                self.change(&ancestry.publisher, deltas, |state, context| {
                    ChangeApplier::new(state, context, &[]).answer(ancestry);
                    Outcome::default()
                });
                Outcome::default()
            }
            Command::Sweep(sweep) => {
                self.change(&sweep.publisher, deltas, |state, context| {
                    state.begin_sweep(sweep.medium, sweep.above, context);
                    Outcome::default()
                });
                Outcome::default()
            }
        };

        if let Some(fingerprint) = &mut self.fingerprint {
            for delta in &deltas[from..] {
                fingerprint.add(delta);
            }
        }
        // Outside the fingerprint, because stored fingerprints of these rules lack these deltas.
        if !supported_learning && self.limits.supports_learning() {
            let phases = self.phases_missing_from(&deltas[from..]);
            deltas.extend(phases);
        }
        if outcome.refused.is_some() {
            self.counters.refused += 1;
        }
        outcome
    }

    /// `None` if the publisher is not known by its events.
    #[must_use]
    pub fn cursor(&self, publisher: &Publisher) -> Option<Cursor> {
        self.publishers.get(publisher).map(|state| state.cursor())
    }

    /// Ascending by ingestor.
    pub fn leases(&self) -> impl Iterator<Item = &Lease> {
        self.leases.iter()
    }

    /// The publishers known by their events, in order.
    pub fn publishers(&self) -> impl Iterator<Item = &Publisher> {
        self.publishers.keys().map(AsRef::as_ref)
    }

    /// The first publisher after `after`, or of all, that is known by its events or by routes.
    #[must_use]
    pub fn next_publisher(&self, after: Option<&Publisher>) -> Option<&Publisher> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let by_events = self.publishers_from(from).next();
        let by_routes = self.routes.publishers_from(from).next();
        by_events.into_iter().chain(by_routes).min()
    }

    /// The publishers known by their events, from `from` on.
    pub(crate) fn publishers_from<'a>(
        &'a self,
        from: Bound<&Publisher>,
    ) -> impl Iterator<Item = &'a Publisher> {
        let range = self
            .publishers
            .range::<Publisher, _>((from, Bound::Unbounded));
        range.map(|(publisher, _)| publisher.as_ref())
    }

    /// The usage that counts against [`StateLimits::blocks`], and that limit.
    #[must_use]
    pub fn blocks_and_limit(&self) -> (usize, usize) {
        (self.blocks_total, self.limits.blocks)
    }

    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Linear in the number of publishers.
    #[must_use]
    pub fn stats(&self) -> StateStats {
        let mut stats = StateStats {
            publishers: self.publishers.len() as u64,
            parked: self.parked_total as u64,
            route_keys: self.routes.keys() as u64,
            counters: self.counters,
            ..StateStats::default()
        };

        for state in self.publishers.values() {
            stats.blocks += state.table.len() as u64;
            let members = Medium::ALL.map(|medium| state.table.members(medium));
            stats.memberships += members.iter().sum::<u64>();
        }
        stats
    }

    /// Bytes of the tables of blocks and routes, without parked copies and names. Linear in the
    /// number of runs.
    #[must_use]
    pub fn table_bytes(&self) -> usize {
        let tables = self
            .publishers
            .values()
            .map(CopyOnWritePublisher::table_bytes);
        tables.sum::<usize>() + self.routes.bytes()
    }

    fn apply_events(&mut self, command: &EventsCommand, deltas: &mut Vec<Delta>) -> Outcome {
        let state = self.publishers.get(&command.publisher).map(Deref::deref);
        if !spaces_fit(command, state, &self.limits) {
            return Outcome {
                refused: Some(Refusal::BadSpace),
                cursor: state.map(PublisherState::cursor),
                ..Outcome::default()
            };
        }

        if state.is_none() {
            if let Some(outcome) = outcome_if_unknown(command) {
                return outcome;
            }
            if !self.add_publisher(&command.publisher, deltas) {
                return refused(Refusal::TooManyPublishers);
            }
        }

        self.free_capacity_for(command, deltas);
        self.change(&command.publisher, deltas, |state, context| {
            let mut changes = ChangeApplier::new(state, context, &command.spaces);
            let outcome = apply_messages(&mut changes, command);
            if outcome.applied > 0 && state.model != command.model {
                state.model.clone_from(&command.model);
            }
            outcome
        })
    }

    fn apply_gap(
        &mut self,
        publisher: &Publisher,
        incarnation: Option<Incarnation>,
        next: u64,
        deltas: &mut Vec<Delta>,
    ) -> Outcome {
        let Some(state) = self.publishers.get(publisher) else {
            return self.join_at(publisher, incarnation, next, deltas);
        };

        // An empty gap means that the following messages may belong to another incarnation. Without
        // an incarnation, an empty gap is the duplicate of an earlier command.
        let has_effect = match incarnation {
            Some(incarnation) => incarnation == state.incarnation && next >= state.position.next,
            None => state.is_untouched() && next > state.position.next,
        };
        if !has_effect {
            return unchanged(state);
        }

        self.change(publisher, deltas, |state, context| {
            // Before the first message nothing is listed, so no removal can have been missed.
            let is_late_start = context.limits.supports_learning() && state.is_untouched();
            let trust = if is_late_start {
                Trust::Partial
            } else {
                Trust::Suspect
            };
            state.skip_to(next, trust);
            Outcome::default()
        })
    }

    /// Adds a publisher that is first seen in the middle of its stream.
    fn join_at(
        &mut self,
        publisher: &Publisher,
        incarnation: Option<Incarnation>,
        next: u64,
        deltas: &mut Vec<Delta>,
    ) -> Outcome {
        if incarnation.is_some() || next == 0 {
            return Outcome::default();
        }
        if !self.add_publisher(publisher, deltas) {
            return refused(Refusal::TooManyPublishers);
        }

        self.change(publisher, deltas, |state, _| {
            state.skip_to(next, Trust::Partial);
            Outcome::default()
        })
    }

    fn apply_reset(
        &mut self,
        publisher: &Publisher,
        incarnation: Incarnation,
        begin_next: fn(&mut PublisherState, &mut BorrowedIndexFields<'_>),
        deltas: &mut Vec<Delta>,
    ) -> Outcome {
        let Some(state) = self.publishers.get(publisher) else {
            return Outcome::default();
        };
        if state.incarnation != incarnation {
            return unchanged(state);
        }

        self.change(publisher, deltas, |state, context| {
            begin_next(state, context);
            Outcome {
                restarted: true,
                ..Outcome::default()
            }
        })
    }

    fn apply_route(&mut self, route: &RouteRecorded, deltas: &mut Vec<Delta>) -> Outcome {
        let by_events = self.publishers.contains_key(&route.publisher);
        let recorded =
            self.routes
                .record(route, by_events, &self.limits, &mut self.holders, deltas);
        if recorded.is_ok() {
            self.counters.routes_recorded += 1;
        }

        Outcome {
            refused: recorded.err(),
            ..Outcome::default()
        }
    }

    fn remove_endpoint(
        &mut self,
        endpoint: &Endpoint,
        rank: Option<Rank>,
        deltas: &mut Vec<Delta>,
    ) {
        for publisher in self.ranks_of(endpoint, rank) {
            if let Some(state) = self.publishers.remove(&publisher) {
                self.parked_total -= state.parked.len();
                self.blocks_total = self.blocks_total.saturating_sub(state.table.weight());
                deltas.push(Delta::HolderEnded {
                    holder: state.holder,
                });
            }
            self.routes.remove(&publisher, deltas);
            deltas.push(Delta::PublisherRemoved { publisher });
        }
    }

    /// The publishers of an endpoint, in order, known by events or by routes.
    fn ranks_of(&self, endpoint: &Endpoint, rank: Option<Rank>) -> Vec<Publisher> {
        let low = rank.unwrap_or(Rank(0));
        let high = rank.unwrap_or(Rank(u32::MAX));
        let first = Publisher {
            endpoint: endpoint.clone(),
            rank: low,
        };
        let from = Bound::Included(&first);

        let is_selected =
            |publisher: &&Publisher| publisher.endpoint == *endpoint && publisher.rank <= high;
        let by_events = self.publishers_from(from).take_while(is_selected);
        let by_routes = self.routes.publishers_from(from).take_while(is_selected);

        let mut ranks: Vec<Publisher> = by_events.chain(by_routes).cloned().collect();
        ranks.sort_unstable();
        ranks.dedup();
        ranks
    }

    /// Drops expired routes, and the publishers of which nothing else was known.
    fn expire_routes(&mut self, until: Timestamp, deltas: &mut Vec<Delta>) {
        for publisher in self.routes.expire(until, deltas) {
            if !self.publishers.contains_key(&publisher) {
                deltas.push(Delta::PublisherRemoved { publisher });
            }
        }
    }

    /// False if the limit on publishers is reached, or no holder number is left.
    fn add_publisher(&mut self, publisher: &Publisher, deltas: &mut Vec<Delta>) -> bool {
        if self.publishers.len() >= self.limits.publishers {
            return false;
        }
        let Some(holder) = self.holders.take() else {
            return false;
        };

        deltas.push(Delta::HolderBegan {
            holder,
            publisher: publisher.clone(),
            source: Source::Confirmed,
        });
        let state = CopyOnWritePublisher::new(PublisherState::new(holder));
        self.publishers.insert(Arc::new(publisher.clone()), state);
        self.routes.known_by_events(publisher);
        true
    }

    /// Changes a known publisher, then brings its routes and its status up to date.
    pub(crate) fn change(
        &mut self,
        publisher: &Publisher,
        deltas: &mut Vec<Delta>,
        change: impl FnOnce(&mut PublisherState, &mut BorrowedIndexFields<'_>) -> Outcome,
    ) -> Outcome {
        let publishers = self.publishers.len();
        let Some(state) = self.publishers.get_mut(publisher) else {
            return Outcome::default();
        };
        let before = state.progress();
        let learning_before = state.learning_progress(&self.limits);
        let from = deltas.len();
        let blocks_elsewhere = self.blocks_total.saturating_sub(state.table.weight());

        let mut context = BorrowedIndexFields {
            publisher,
            deltas: DeltaWriter::new(deltas, state.holder),
            limits: &self.limits,
            counters: &mut self.counters,
            parked_total: &mut self.parked_total,
            publishers,
            blocks_elsewhere,
            holders: &mut self.holders,
            cache_ended: false,
        };
        let mut outcome = state.change(|state| {
            let outcome = change(state, &mut context);
            state.advance_revalidations(&mut context);
            outcome
        });
        context.deltas.flush();
        let cache_ended = context.cache_ended;

        self.blocks_total = blocks_elsewhere.saturating_add(state.table.weight());
        self.weight_bounds.include(state);
        outcome.cursor = Some(state.cursor());
        if !self.routes.is_empty() {
            self.routes.follow(publisher, cache_ended, from, deltas);
        }

        let learning = state.learning_progress(&self.limits);
        if learning != learning_before {
            let publisher = publisher.clone();
            deltas.push(Delta::Learning {
                publisher,
                learning,
            });
        }
        if state.progress() != before {
            deltas.push(Delta::Status(state.status(publisher)));
        }
        outcome
    }
}

fn refused(refusal: Refusal) -> Outcome {
    Outcome {
        refused: Some(refusal),
        ..Outcome::default()
    }
}

fn unchanged(state: &PublisherState) -> Outcome {
    Outcome {
        cursor: Some(state.cursor()),
        ..Outcome::default()
    }
}
