//! What the eligible engines can take, for the queue: how many more requests now, and how many in a second.
//! The rules for one engine are in `capacity.rs` of `router/cost`.

use std::sync::Arc;
use std::time::Duration;

use pool_load::{AdapterId, InFlightLoad, Policy};
use pool_monitor::Engine;

use super::eligible_set::{EligibleRoleGroup, EligibleSet};
use super::{Filter, Shortlist};
use crate::admit::FreeCapacity;
use crate::memory::Placement;
use crate::memory::in_flight::{InFlightTracker, LockedLedger};
use crate::request::Requirements;
use crate::{needs_prefill, stable_hash};

/// The capacity of a large group is counted up to here.
const COUNTED_MAX: usize = 256;

/// So many engines stand for a larger group.
const SAMPLED_MAX: usize = 32;

pub(super) struct CapacityCounter<'a> {
    pub(super) in_flight: &'a Arc<InFlightTracker>,
    pub(super) limits: &'a Policy,
    pub(super) requirements: &'a Requirements,
    pub(super) priority: i32,
    /// Capacity beyond this many requests makes no difference to the caller.
    pub(super) enough: usize,
}

/// The groups at which a request needs capacity.
fn needed_groups<'s>(
    set: &'s EligibleSet,
    requirements: &Requirements,
) -> impl Iterator<Item = &'s EligibleRoleGroup> {
    let cannot_prefill = || {
        set.decode
            .engines
            .first()
            .is_some_and(|engine| needs_prefill(engine))
    };
    let prefill = (!requirements.skips_prefill || cannot_prefill()).then_some(&set.prefill);
    prefill
        .into_iter()
        .chain([&set.decode])
        .filter(|group| !group.engines.is_empty())
}

impl Filter {
    /// See [`Supply::predicted_wait`](crate::admit::Supply::predicted_wait).
    pub(super) fn wait_behind(
        &self,
        requirements: &Requirements,
        priority: i32,
        ahead: usize,
    ) -> Duration {
        let set = self
            .sets
            .get(&self.engines.of_pool(requirements.pool), requirements);
        let waits = needed_groups(&set, requirements)
            .map(|group| self.seconds_behind(group, priority, ahead));
        Duration::try_from_secs_f64(waits.fold(0.0, f64::max)).unwrap_or(Duration::MAX)
    }

    fn seconds_behind(&self, group: &EligibleRoleGroup, priority: i32, ahead: usize) -> f64 {
        let share_of_each = (ahead + 1) as f64 / group.engines.len() as f64;
        let mut requests = 0.0;
        let mut per_second = 0.0;

        let mut records = self.memory.in_flight.lock();
        for engine in group.engines.iter().take(SAMPLED_MAX) {
            if let Some(sample) = engine.load() {
                let load = &sample.load;
                let sent =
                    records.in_flight_under(Placement::whole(engine.id), load, sample.sampled_at);
                let lower = records
                    .precedence(Placement::whole(engine.id), priority, None)
                    .lower_prefills;
                requests += share_of_each + f64::from(load.queued().saturating_sub(lower));
                per_second += 1.0
                    / self
                        .policy
                        .seconds_per_request(load, &sent, sample.rank_count());
            }
        }

        if per_second > 0.0 {
            requests / per_second
        } else {
            0.0
        }
    }
}

impl CapacityCounter<'_> {
    pub(super) fn count(&self, shortlist: &Shortlist<'_>) -> FreeCapacity {
        let destinations = &shortlist.destinations;
        let first_peer = destinations.partition_point(|engine| engine.peer().is_none());

        let mut capacity = FreeCapacity::NONE;
        if first_peer > 0 {
            let groups = needed_groups(&shortlist.set, self.requirements);
            capacity = FreeCapacity {
                endpoints: shortlist.set.decode.hash(),
                requests: groups
                    .map(|group| self.of_group(group))
                    .fold(usize::MAX, usize::min),
            };
        }

        for peer in &destinations[first_peer..] {
            let at_peer = self.of_peer(peer, &self.requirements.model);
            capacity.requests = capacity.requests.saturating_add(at_peer);
        }
        capacity
    }

    /// Requests spread evenly, so the engines with a fresh sample speak for the others. Without any, old samples
    /// count. Unlimited if those show no limit either.
    fn of_group(&self, group: &EligibleRoleGroup) -> usize {
        let by_fresh_samples = |engines: &[Arc<Engine>]| self.sum(engines, Self::by_fresh_sample);
        let requests = if group.is_large() {
            let asker = stable_hash(&(self.priority, self.adapter_at(&group.engines[0])));
            group.count_capacity(asker, self.enough.min(COUNTED_MAX), by_fresh_samples)
        } else {
            by_fresh_samples(&group.engines)
        };

        let sampled = &group.engines[..group.engines.len().min(SAMPLED_MAX)];
        requests
            .or_else(|| self.sum(sampled, Self::by_stale_sample))
            .unwrap_or(usize::MAX)
    }

    /// `None` if the capacity is unknown at every engine.
    fn sum(
        &self,
        engines: &[Arc<Engine>],
        capacity_at: fn(&Self, &Engine, &mut LockedLedger<'_>) -> Option<u32>,
    ) -> Option<usize> {
        let mut records = self.in_flight.lock();
        let capacities = engines
            .iter()
            .filter_map(|engine| capacity_at(self, engine, &mut records));
        capacities
            .map(|requests| requests as usize)
            .reduce(usize::saturating_add)
    }

    fn by_fresh_sample(&self, engine: &Engine, records: &mut LockedLedger<'_>) -> Option<u32> {
        // A new engine has no capacity until its first scrape has ended.
        if engine.is_pending() {
            return Some(0);
        }

        let sample = engine.load()?;
        let load = &sample.load;
        let placement = Placement::whole(engine.id);
        let sent = records.in_flight_under(placement, load, sample.sampled_at);

        let adapter = if load.deferred > 0 {
            self.adapter_at(engine)
        } else {
            None
        };
        let precedence = records.precedence(placement, self.priority, adapter);
        Some(
            self.limits
                .requests_until_saturated(load, &sent, sample.rank_count(), precedence),
        )
    }

    fn by_stale_sample(&self, engine: &Engine, records: &mut LockedLedger<'_>) -> Option<u32> {
        let sample = engine.last_load()?;
        let placement = Placement::whole(engine.id);
        let sent = records.in_flight(placement, None);

        let load = sample.extrapolated(sent.requests)?;
        let sent = InFlightLoad {
            at_scrape: sent.requests,
            ..sent
        };
        let precedence = records.precedence(placement, self.priority, None);
        Some(
            self.limits
                .requests_until_saturated(&load, &sent, sample.rank_count(), precedence),
        )
    }

    fn adapter_at(&self, engine: &Engine) -> Option<AdapterId> {
        let model = &self.requirements.model;
        engine
            .is_secondary_model(model)
            .then(|| AdapterId::of(model.as_bytes()))
    }

    fn of_peer(&self, peer: &Engine, model: &str) -> usize {
        let (Some(mean), Some(sample)) = (peer.mean_load(model), peer.load()) else {
            // Nothing else can serve the request, and it need not wait to fail.
            return usize::MAX;
        };
        let reported = mean.requests_until_saturated();

        let placement = Placement::whole(peer.candidate_id());
        let sent = self
            .in_flight
            .lock()
            .in_flight(placement, Some(sample.sampled_at));
        let sent_since = sent.requests.saturating_sub(sent.at_scrape);
        reported.saturating_sub(sent_since as usize)
    }
}
