//! Computes the load that this cluster reports, from its engines' metrics and from what its pickers know.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use hashbrown::HashMap;
use pool_load::{EngineCapacity, PickerBacklog, Policy};

use crate::{
    ClusterLoad, Engine, EngineId, EngineMetricsSample, Engines, HealthTier, MeanLoad, PoolSnapshot,
};

/// The part of a cluster's load that no engine's metrics show, as a sum over all its pickers.
#[derive(Debug, Default)]
pub struct PickerSideClusterLoad {
    pub limits: Policy,
    /// By the name that the requests ask for.
    pub backlogs: BTreeMap<String, PickerBacklog>,
    /// The in-flight requests at engines without metrics.
    pub in_flight: HashMap<EngineId, u32>,
}

/// An engine that takes requests, with its share of those that wait in pickers.
struct ServingEngineLoad<'a> {
    engine: &'a Engine,
    sample: Option<Arc<EngineMetricsSample>>,
    in_flight: u32,
    queued: f64,
    at_limit: f64,
    held: f64,
}

impl Engines {
    /// The load of this cluster's own engines, with the requests that wait for them.
    pub fn cluster_load(&self, pickers: &PickerSideClusterLoad) -> ClusterLoad {
        let snapshot = self.current();
        let answering = snapshot.engines.iter().filter(|engine| engine.answers());
        let lists: Vec<_> = answering.filter_map(|engine| engine.models()).collect();

        // A base model without a working engine stays in the answer, with no ranks.
        let mut by_model = BTreeMap::<&str, LoadSum>::new();
        let mut contexts = BTreeMap::new();
        for model in lists.iter().flat_map(|list| list.iter()) {
            contexts.entry(&model.id).or_insert(model.context);
            if model.parent.is_none() {
                by_model.entry(&model.id).or_default();
            }
        }

        for alias in lists.iter().filter_map(|list| list.alias()) {
            contexts.entry(&alias.id).or_insert(alias.context);
        }

        let mut all = LoadSum::default();
        let mut count = |engine: &Engine, add: &dyn Fn(&mut LoadSum)| {
            add(&mut all);

            let list = engine.models().filter(|_| engine.answers());
            for model in list.iter().flat_map(|list| list.iter()) {
                if let Some(sum) = by_model.get_mut(model.id.as_str()) {
                    add(sum);
                }
            }
        };
        for working in working_engines(&snapshot, pickers) {
            count(working.engine, &|sum| sum.add(&working));
        }
        for engine in &snapshot.prefill {
            if engine.endpoint.only_prefills()
                && engine.health_tier() < HealthTier::LastResort
                && let Some(sample) = engine.load()
            {
                count(engine, &|sum| sum.add_prefill(&sample));
            }
        }

        let mut hasher = DefaultHasher::new();
        contexts.hash(&mut hasher);
        let mean = |(model, sum): (&str, LoadSum)| (model.to_owned(), sum.mean(pickers));
        ClusterLoad {
            region: self.region().map(str::to_owned),
            gateway: Some(self.shared.id),
            models_hash: hasher.finish(),
            saturated_waiting: pickers.limits.saturated_waiting,
            all: all.mean(pickers),
            models: by_model.into_iter().map(mean).collect(),
            ..ClusterLoad::default()
        }
    }

    /// The region of this cluster.
    pub fn region(&self) -> Option<&str> {
        self.shared.settings.region.as_deref()
    }
}

/// A backlog is spread over the engines that it waits for. So it counts for every name that those engines
/// serve, such as an adapter's base model.
fn working_engines<'a>(
    snapshot: &'a PoolSnapshot,
    pickers: &PickerSideClusterLoad,
) -> Vec<ServingEngineLoad<'a>> {
    let mut all = Vec::new();
    for engine in &snapshot.engines {
        if engine.health_tier() < HealthTier::LastResort && !engine.leads_back() {
            all.push(ServingEngineLoad {
                engine,
                sample: engine.load(),
                in_flight: pickers.in_flight.get(&engine.id).copied().unwrap_or(0),
                queued: 0.0,
                at_limit: 0.0,
                held: 0.0,
            });
        }
    }

    for (model, backlog) in &pickers.backlogs {
        // A name that nobody lists goes to any engine.
        let lists = |engine: &Engine| engine.lists(model) == Some(true);
        let is_listed = snapshot.destinations().any(|engine| lists(engine));
        let mut awaited = Vec::from_iter(&mut all);
        awaited.retain(|working| !is_listed || lists(working.engine));

        let engines = awaited.len() as f64;
        for working in awaited {
            working.queued += f64::from(backlog.for_engines()) / engines;
            working.at_limit += f64::from(backlog.at_limit) / engines;
            working.held += f64::from(backlog.held) / engines;
        }
    }
    all
}

/// The sums from which a [`MeanLoad`] is made.
#[derive(Default)]
struct LoadSum {
    /// The ranks whose load is known, and is in the next four sums.
    sampled_ranks: u32,
    waiting: f64,
    deferred: f64,
    running: f64,
    kv_usage: f64,
    /// The engines without metrics, and the requests that pickers have sent them.
    unknown_ranks: u32,
    in_flight: f64,
    /// As in [`PickerBacklog`].
    queued: f64,
    held: f64,
    /// The engines that know the length of their replies, which is in `reply_tokens`.
    replying_engines: u32,
    reply_tokens: f64,
    largest_kv_tokens: u32,
    /// Of the rank with the largest batch.
    capacity: EngineCapacity,
    /// The engines that only compute prompts.
    prefill_ranks: u32,
    prefill_waiting: f64,
}

impl LoadSum {
    fn add(&mut self, working: &ServingEngineLoad<'_>) {
        self.queued += working.queued;
        self.held += working.held;
        self.deferred += working.at_limit;

        let Some(sample) = &working.sample else {
            self.unknown_ranks += 1;
            self.in_flight += f64::from(working.in_flight);
            return;
        };
        let load = sample.load;
        let ranks = sample.rank_count();

        self.sampled_ranks += ranks;
        self.waiting += f64::from(load.queued());
        self.deferred += f64::from(load.deferred);
        self.running += f64::from(load.running);
        self.kv_usage += load.kv_usage * f64::from(ranks);
        self.largest_kv_tokens = self.largest_kv_tokens.max(load.kv_tokens);

        self.reply_tokens += load.reply_tokens;
        if load.reply_tokens > 0.0 {
            self.replying_engines += 1;
        }

        let capacity = load.per_rank(ranks).capacity;
        let size = |capacity: &EngineCapacity| (capacity.largest_batch, capacity.is_batch_limited);
        if size(&capacity) > size(&self.capacity) {
            self.capacity = capacity;
        }
    }

    fn add_prefill(&mut self, sample: &EngineMetricsSample) {
        self.prefill_ranks += sample.rank_count();
        self.prefill_waiting += f64::from(sample.load.queued());
    }

    fn mean(&self, pickers: &PickerSideClusterLoad) -> MeanLoad {
        let ranks = self.sampled_ranks + self.unknown_ranks;
        let per_rank = |sum: f64| sum / f64::from(ranks.max(1));
        let per_sampled_rank = |sum: f64| sum / f64::from(self.sampled_ranks.max(1));

        // An engine without metrics counts as the mean of the others, unless it was sent more requests.
        let waiting = per_sampled_rank(self.waiting);
        let requests = per_rank(self.waiting + self.running + self.in_flight);
        let running = per_sampled_rank(self.running).max(requests - waiting);
        let waiting = waiting + self.prefill_waiting / f64::from(self.prefill_ranks.max(1));

        let mut mean = MeanLoad {
            ranks,
            waiting: rounded_up(waiting + per_rank(self.queued)),
            running: rounded_up(running),
            kv_usage: rounded_up(per_sampled_rank(self.kv_usage)),
            reply_tokens: (self.reply_tokens / f64::from(self.replying_engines.max(1))) as u32,
            kv_tokens: self.largest_kv_tokens,
            saturated_waiting: pickers.limits.saturated_waiting,
            ..MeanLoad::default()
        };

        // One tenant at its limit must not close the cluster to the others.
        let deferred = self.held + self.deferred;
        mean.notes.deferred = rounded_up(per_rank(deferred));
        mean.notes.saturated = pickers.limits.is_saturated(&mean.load());
        mean.notes.holds_new_contexts = self.held > 0.0;
        mean.notes.unknown_ranks = self.unknown_ranks;

        if let Some(limit) = self.capacity.batch_limit()
            && 2.0 * running >= f64::from(limit)
        {
            mean.notes.batch_limit = limit;
            mean.notes.request_seconds = rounded_up(self.capacity.request_seconds);
        }
        mean
    }
}

/// Two decimals keep the answer short. Rounding up keeps a busy pool from looking idle.
fn rounded_up(value: f64) -> f32 {
    ((100.0 * value) as f32).ceil() / 100.0
}
