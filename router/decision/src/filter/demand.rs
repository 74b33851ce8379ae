//! Gathers the load and the cache usage of a group of engines, for autoscalers and admission by cache.

use std::sync::Arc;

use pool_monitor::{Engine, HealthTier};
use router_cost::{ADMISSION_INTERVAL, EngineGroupDemand, EngineInGroup};
use tokio::time::Instant;

use super::Filter;
use super::eligible_set::{DemandSnapshot, EligibleRoleGroup};

/// Engines that are read under one lock, which every pick needs.
const READ_AT_ONCE: usize = 32;

impl Filter {
    pub(super) fn demand_of(&self, group: &EligibleRoleGroup) -> EngineGroupDemand {
        if !group.is_large() {
            return self.demand_at(&group.engines);
        }

        let mut kept = group.demand.lock();
        kept.take_if(|snapshot| snapshot.read_at.elapsed() >= ADMISSION_INTERVAL);

        let added_tokens = self.memory.in_flight.lock().ledger.added_tokens();
        let snapshot = kept.get_or_insert_with(|| {
            Box::new(DemandSnapshot {
                demand: self.demand_at(&group.engines),
                read_at: Instant::now(),
                added_tokens,
            })
        });

        // Without these a burst would overfill the caches. Those for other groups count too, for a moment.
        let added_since = added_tokens.wrapping_sub(snapshot.added_tokens);
        snapshot.demand.with_added_tokens(added_since)
    }

    pub(crate) fn demand_at(&self, engines: &[Arc<Engine>]) -> EngineGroupDemand {
        let mut members = Vec::with_capacity(engines.len());
        for some_engines in engines.chunks(READ_AT_ONCE) {
            let mut records = self.memory.in_flight.lock();
            let now = records.now;

            for engine in some_engines {
                let sample = engine.load();
                members.push(EngineInGroup {
                    load: sample.as_ref().map(|sample| sample.load),
                    ranks: sample.map_or(1, |sample| sample.ranks.len() as u32),
                    usage: records.ledger.usage(engine.id, now),
                    answers: engine.health_tier() < HealthTier::LastResort && !engine.is_pending(),
                });
            }
        }

        // Engines with a fresh sample are a better measure of the others than those engines' old samples.
        if members.iter().all(|member| member.load.is_none()) {
            for (member, engine) in members.iter_mut().zip(engines) {
                if let Some(stale) = engine.last_load().filter(|_| member.answers) {
                    member.load = stale.extrapolated(member.usage.requests);
                    member.ranks = stale.rank_count();
                }
            }
        }
        EngineGroupDemand::of(&self.policy, &members)
    }
}
