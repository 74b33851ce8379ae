//! Counts how many more requests the eligible engines take before they are saturated, for flow control.

use std::sync::Arc;

use router_cost::Policy;
use router_monitor::Engine;

use super::Shortlist;
use super::eligible_set::Group;
use crate::admit::Capacity;
use crate::history::Placement;
use crate::history::in_flight::{InFlightTracker, LockedRecords};

/// The capacity of a large group is counted up to here.
const COUNTED_MAX: usize = 256;

pub(super) struct CapacityCounter<'a> {
    pub(super) in_flight: &'a Arc<InFlightTracker>,
    pub(super) limits: &'a Policy,
    /// Capacity beyond this many requests makes no difference to the caller.
    pub(super) enough: usize,
}

impl CapacityCounter<'_> {
    pub(super) fn count(&self, shortlist: &Shortlist<'_>, model: &str) -> Capacity {
        let destinations = &shortlist.destinations;
        let first_peer = destinations.partition_point(|engine| engine.peer().is_none());

        let mut capacity = Capacity::NONE;
        if first_peer > 0 {
            // A request may need an engine of each role.
            let set = &shortlist.set;
            capacity = Capacity {
                endpoints: set.decode.hash(),
                requests: self.of_group(&set.prefill).min(self.of_group(&set.decode)),
            };
        }

        for peer in &destinations[first_peer..] {
            capacity.requests = capacity.requests.saturating_add(self.of_peer(peer, model));
        }
        capacity
    }

    /// Unlimited if no engine's load is known, as in an empty group.
    fn of_group(&self, group: &Group) -> usize {
        let requests = if group.is_large() {
            let enough = self.enough.min(COUNTED_MAX);
            group.count_capacity(enough, |engines| self.of_engines(engines))
        } else {
            self.of_engines(&group.engines)
        };
        requests.unwrap_or(usize::MAX)
    }

    /// Engines of unknown load do not count. `None` if there are no others.
    fn of_engines(&self, engines: &[Arc<Engine>]) -> Option<usize> {
        let mut records = self.in_flight.lock();
        engines
            .iter()
            .filter_map(|engine| self.of_engine(engine, &mut records))
            .reduce(usize::saturating_add)
    }

    fn of_engine(&self, engine: &Engine, records: &mut LockedRecords<'_>) -> Option<usize> {
        // A new engine has no capacity until its first scrape has ended.
        if engine.is_pending() {
            return Some(0);
        }

        let sample = engine.load()?;
        let sent = records.in_flight(Placement::whole(engine.id), Some(sample.sampled_at));
        let ranks = sample.ranks.len().max(1) as u32;
        Some(
            self.limits
                .requests_until_saturated(&sample.load, &sent, ranks) as usize,
        )
    }

    fn of_peer(&self, peer: &Engine, model: &str) -> usize {
        let (Some(mean), Some(sample)) = (peer.mean_load(model), peer.load()) else {
            // Nothing else can serve the request, and it need not wait to fail.
            return usize::MAX;
        };
        let reported = mean.requests_until_saturated(self.limits);

        let placement = Placement::whole(peer.candidate_id());
        let sent = self
            .in_flight
            .lock()
            .in_flight(placement, Some(sample.sampled_at));
        let sent_since = sent.requests.saturating_sub(sent.at_scrape);
        reported.saturating_sub(sent_since as usize)
    }
}
