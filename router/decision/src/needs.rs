//! The signal for autoscalers: how many engines each model needs, for each role.
//!
//! Its inputs are the engines' metrics, the requests of all pickers and the queues of all pickers, so every
//! picker computes about the same. `router/cost` has the formula.
//!
//! An engine's own metrics react too late for chats and agents. Its KV cache usage leaves out
//! conversations that pause between turns, so the usage can look low just before conversations
//! begin to evict each other. Its queue stays empty until the evictions have begun.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pool_load::PickerBacklog;
use pool_monitor::{Engine, PoolSnapshot};
use router_cost::EngineGroupDemand;

use crate::filter::Filter;
use crate::live::Backlogs;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The engines that answer requests, whether or not they compute the prompts.
    Decode,
    /// The engines that only compute prompts for others.
    Prefill,
}

/// What the traffic asks of the engines of one model and role in one pool.
#[derive(Debug, Clone)]
pub struct ModelNeed {
    pub pool: String,
    /// A base model; empty for engines that list none.
    pub model: String,
    pub role: Role,
    pub demand: EngineGroupDemand,
    /// The model's requests at all pickers.
    pub backlog: PickerBacklog,
}

impl Role {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Decode => "decode",
            Self::Prefill => "prefill",
        }
    }
}

impl ModelNeed {
    #[must_use]
    pub fn engines_needed(&self) -> f64 {
        self.demand.engines_needed(self.backlog)
    }

    /// The requests that wait at the engines. Those at pickers count for the role that answers them.
    #[must_use]
    pub fn waiting_requests(&self) -> u64 {
        let at_pickers = match self.role {
            Role::Decode => u64::from(self.backlog.queued) + u64::from(self.backlog.held),
            Role::Prefill => 0,
        };
        self.demand.waiting() + at_pickers
    }
}

/// The engines of each base model.
type Groups = BTreeMap<String, Vec<Arc<Engine>>>;

/// What the needs are computed from.
pub(crate) struct Needs<'a> {
    pub(crate) filter: &'a Filter,
    pub(crate) backlogs: &'a Backlogs,
    /// The settings provide for prefill engines, so that role has a need even without any.
    pub(crate) expects_prefill: bool,
}

impl Needs<'_> {
    pub(crate) fn of_all_pools(&self, snapshot: &Arc<PoolSnapshot>) -> Vec<ModelNeed> {
        // A picker that has yet to read its pool must not say that no engine is needed.
        if !snapshot.view.synced {
            return Vec::new();
        }

        let mut needs = Vec::new();
        for (index, pool) in snapshot.each_pool().iter().enumerate() {
            let mut decode = self.by_model(pool.engines.iter());
            let waiting = self.backlogs.of_pool(&pool.view.pool);

            // Nothing says to which pool an absent model belongs, until requests wait for it there.
            let absent_models = &self.filter.absent_models;
            for model in absent_models.all() {
                let is_asked = |name: &String| absent_models.own_name(name) == model;
                if index == 0 || waiting.keys().any(is_asked) {
                    decode.entry(model).or_default();
                }
            }
            if decode.is_empty() {
                decode.insert(String::new(), Vec::new());
            }

            needs.extend(self.of_pool(pool, &decode, &waiting));
        }
        needs
    }

    fn of_pool(
        &self,
        pool: &PoolSnapshot,
        decode: &Groups,
        waiting: &BTreeMap<String, PickerBacklog>,
    ) -> Vec<ModelNeed> {
        let mut backlogs = BTreeMap::<&str, PickerBacklog>::new();
        for (name, backlog) in waiting {
            for model in self.models_serving(name, decode) {
                *backlogs.entry(model).or_default() += *backlog;
            }
        }

        let prefill = pool.prefill.iter();
        let prefill = self.by_model(prefill.filter(|engine| engine.endpoint.only_prefills()));

        let mut needs = Vec::new();
        for (model, engines) in decode {
            let mut add = |role, demand| {
                needs.push(ModelNeed {
                    pool: pool.view.pool.clone(),
                    model: model.clone(),
                    role,
                    demand,
                    backlog: backlogs.get(model.as_str()).copied().unwrap_or_default(),
                });
            };

            let demand = self.filter.demand_at(engines);
            if let Some(prefill) = prefill.get(model) {
                add(Role::Decode, demand.without_new_prompts());
                add(Role::Prefill, self.filter.demand_at(prefill));
            } else {
                add(Role::Decode, demand);
                if self.expects_prefill {
                    add(Role::Prefill, demand.only_new_prompts());
                }
            }
        }
        needs
    }

    /// The base models whose engines get the requests under a name, such as an adapter's.
    fn models_serving<'g>(&self, name: &str, groups: &'g Groups) -> Vec<&'g str> {
        let models_where = |holds: &dyn Fn(&str, &[Arc<Engine>]) -> bool| -> Vec<&str> {
            let found = groups
                .iter()
                .filter(|(model, engines)| holds(model, engines));
            found.map(|(model, _)| model.as_str()).collect()
        };

        let own_name = self.filter.absent_models.own_name(name);
        let lists = |engine: &Arc<Engine>| engine.lists(name) == Some(true);
        let named = models_where(&|model, engines| model == own_name || engines.iter().any(lists));
        if !named.is_empty() {
            return named;
        }

        // A name that nobody knows goes to any engine. It starts an absent model only if there is no other.
        models_where(&|_, engines| !engines.is_empty() || groups.len() == 1)
    }

    fn by_model<'e>(&self, engines: impl Iterator<Item = &'e Arc<Engine>>) -> Groups {
        let mut groups = Groups::new();
        for engine in engines {
            let list = engine.models();
            let base_models = list.iter().flat_map(|list| list.base_models());
            let own_names = base_models.map(|model| self.filter.absent_models.own_name(&model.id));
            let mut names: BTreeSet<_> = own_names.collect();
            if names.is_empty() {
                names.insert(String::new());
            }

            for name in names {
                let group = groups.entry(name).or_default();
                group.push(Arc::clone(engine));
            }
        }
        groups
    }
}
