//! The signal for autoscalers: how many engines each model needs, for each role.
//!
//! Its inputs are the engines' metrics, the requests of all pickers and the queues of all pickers, so every
//! picker computes the same. `router/cost` has the formula.

use std::collections::BTreeMap;
use std::sync::Arc;

use router_cost::{Backlog, Demand};
use router_monitor::{Engine, Roster};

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
    pub demand: Demand,
    /// The model's requests at all pickers.
    pub backlog: Backlog,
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

pub(crate) fn of_all_pools(
    roster: &Arc<Roster>,
    filter: &Filter,
    backlogs: &Backlogs,
) -> Vec<ModelNeed> {
    let mut needs = Vec::new();
    let mut awaited = filter.awaited_models();

    let pools = match roster.pools.as_slice() {
        [] => std::slice::from_ref(roster),
        several => several,
    };
    for pool in pools {
        // Nothing says in which pool a model without engines will appear, so it is listed with the first.
        needs.extend(of_pool(
            pool,
            std::mem::take(&mut awaited),
            filter,
            backlogs,
        ));
    }
    needs
}

fn of_pool(
    pool: &Roster,
    awaited: Vec<String>,
    filter: &Filter,
    backlogs: &Backlogs,
) -> Vec<ModelNeed> {
    let prefill = pool.prefill.iter();
    let prefill = by_model(prefill.filter(|engine| engine.endpoint.only_prefills()));
    let mut decode = by_model(pool.engines.iter());

    let waiting = backlogs.of_pool(&pool.view.pool);
    let has_no_engine = |name: &&String| pool.engines.is_empty() || filter.is_awaited(name);
    for name in awaited.iter().chain(waiting.keys().filter(has_no_engine)) {
        decode.entry(name.clone()).or_default();
    }

    let mut needs = Vec::new();
    for (model, engines) in &decode {
        let is_served = |name: &str| name == model || serves(engines, name, &decode);
        let served = waiting.iter().filter(|(name, _)| is_served(name));
        let backlog: Backlog = served.map(|(_, backlog)| *backlog).sum();

        let need = |role, demand| ModelNeed {
            pool: pool.view.pool.clone(),
            model: model.clone(),
            role,
            demand,
            backlog,
        };
        let demand = filter.demand_at(engines);
        match prefill.get(model) {
            None => needs.push(need(Role::Decode, demand)),
            Some(prefill) => {
                needs.push(need(Role::Decode, demand.without_new_prompts()));
                needs.push(need(Role::Prefill, filter.demand_at(prefill)));
            }
        }
    }
    needs
}

fn by_model<'a>(engines: impl Iterator<Item = &'a Arc<Engine>>) -> Groups {
    let mut groups = Groups::new();
    for engine in engines {
        let list = engine.models();
        let base_models = list.iter().flat_map(|list| list.base_models());
        let mut names: Vec<_> = base_models.map(|model| model.id.clone()).collect();
        if names.is_empty() {
            names.push(String::new());
        }

        for name in names {
            groups.entry(name).or_default().push(Arc::clone(engine));
        }
    }
    groups
}

/// Whether requests under this name go to `engines`. An adapter's go to the engines that list it, and
/// those under a name that nobody knows go to any.
fn serves(engines: &[Arc<Engine>], name: &str, all: &Groups) -> bool {
    let lists = |engine: &Arc<Engine>| engine.lists(name) == Some(true);
    let is_known = all.contains_key(name) || all.values().flatten().any(lists);
    engines.iter().any(|engine| !is_known || lists(engine))
}
