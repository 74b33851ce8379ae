//! What the traffic asks of the eligible engines, and which models are waited for.

use std::sync::Arc;

use router_cost::{Demand, Member};
use router_monitor::Engine;

use super::Filter;
use crate::request::Requirements;

impl Filter {
    /// The demand at those engines of this cluster whose caches keep the request's conversation.
    pub(crate) fn demand(&self, requirements: &Requirements) -> Demand {
        let roster = self.engines.of_pool(requirements.pool);
        let set = self.sets.get(&roster, requirements);

        if self.always_prefill && !set.prefill.engines.is_empty() {
            self.demand_at(&set.prefill.engines)
        } else {
            self.demand_at(&set.decode.engines)
        }
    }

    pub(crate) fn demand_at(&self, engines: &[Arc<Engine>]) -> Demand {
        let mut records = self.history.in_flight.lock();
        let now = records.now;

        let mut members = Vec::with_capacity(engines.len());
        for engine in engines {
            let sample = engine.load();
            members.push(Member {
                load: sample.as_ref().map(|sample| sample.load),
                ranks: sample.map_or(1, |sample| sample.ranks.len() as u32),
                usage: records.ledger.usage(engine.id, now),
            });
        }
        drop(records);

        Demand::of(&self.policy, &members)
    }

    /// The base models that no engine lists, although they are configured or have lately had engines.
    pub(crate) fn awaited_models(&self) -> Vec<String> {
        let mut names = self.engines.base_models_away();
        names.extend(self.configured_models.iter().cloned());
        names.retain(|name| self.is_awaited(name));
        names
    }

    /// Whether the model is one of the [`awaited_models`](Self::awaited_models).
    pub(crate) fn is_awaited(&self, model: &str) -> bool {
        if !self.configured_models.iter().any(|name| name == model) {
            return self.engines.away(model) == Some(true);
        }

        let roster = self.engines.current();
        let mut engines = roster.engines.iter();
        engines.all(|engine| engine.lists(model) != Some(true))
    }
}
