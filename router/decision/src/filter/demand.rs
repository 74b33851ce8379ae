//! What the traffic asks of a group of engines.

use std::sync::Arc;

use router_cost::{Demand, Member};
use router_monitor::Engine;

use super::Filter;
use super::eligible_set::{EligibleSet, Group};
use crate::request::Requirements;

/// Engines that are read under one lock, which every pick needs.
const READ_AT_ONCE: usize = 32;

/// The engines of this cluster in whose caches a request's conversation would stay.
pub(crate) struct Caches<'a> {
    filter: &'a Filter,
    set: Arc<EligibleSet>,
}

impl Caches<'_> {
    /// Equal for the same engines.
    pub(crate) fn hash(&self) -> u64 {
        self.group().hash()
    }

    pub(crate) fn demand(&self) -> Demand {
        self.filter.demand_at(&self.group().engines)
    }

    fn group(&self) -> &Group {
        if self.filter.always_prefill && !self.set.prefill.engines.is_empty() {
            &self.set.prefill
        } else {
            &self.set.decode
        }
    }
}

impl Filter {
    pub(crate) fn caches(&self, requirements: &Requirements) -> Caches<'_> {
        let roster = self.engines.of_pool(requirements.pool);
        Caches {
            filter: self,
            set: self.sets.get(&roster, requirements),
        }
    }

    pub(crate) fn demand_at(&self, engines: &[Arc<Engine>]) -> Demand {
        let mut members = Vec::with_capacity(engines.len());
        for some_engines in engines.chunks(READ_AT_ONCE) {
            let mut records = self.history.in_flight.lock();
            let now = records.now;

            for engine in some_engines {
                let sample = engine.load();
                members.push(Member {
                    load: sample.as_ref().map(|sample| sample.load),
                    ranks: sample.map_or(1, |sample| sample.ranks.len() as u32),
                    usage: records.ledger.usage(engine.id, now),
                });
            }
        }
        Demand::of(&self.policy, &members)
    }
}
