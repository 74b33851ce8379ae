//! A whole pool as one engine: the mean of the engines that work. Peers and other routers read it.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::take;
use std::sync::Arc;

use common_engine::EngineKind;
use router_cost::Load;
use serde::{Deserialize, Serialize};

use crate::{Engine, Engines, HealthTier};

/// What a gateway answers at [`LOAD_PATH`](router_discovery::LOAD_PATH). Other versions read it, so fields are
/// only added.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterLoad {
    pub region: Option<String>,
    /// The process that answers. The short form leaves it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) gateway: Option<u64>,
    /// Changes with the list of models, which is long and so is read only then.
    pub models_hash: u64,
    pub all: MeanLoad,
    /// By the name of a base model.
    pub models: BTreeMap<String, MeanLoad>,
    /// The values of `models` instead, for a reader that has their names. A quarter of the bytes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    short: Vec<ShortLoad>,
}

/// The fields of a [`MeanLoad`] in their order, as a JSON array.
type ShortLoad = (u32, f32, f32, f32, u32, u32);

/// The mean load of the data-parallel ranks that take requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeanLoad {
    /// Also those whose load is unknown. They count as the mean of the others.
    pub ranks: u32,
    pub waiting: f32,
    pub running: f32,
    pub kv_usage: f32,
    /// 0: unknown.
    pub reply_tokens: u32,
    /// The capacity of the largest KV cache; 0: unknown.
    pub kv_tokens: u32,
    /// Whether any engine has reported its load.
    #[serde(skip)]
    is_known: bool,
}

impl MeanLoad {
    fn of<'a>(engines: impl IntoIterator<Item = &'a Arc<Engine>>) -> Self {
        let mut sum = LoadSum::default();
        for engine in engines {
            sum.add(engine);
        }
        sum.mean()
    }

    fn to_short(self) -> ShortLoad {
        (
            self.ranks,
            self.waiting,
            self.running,
            self.kv_usage,
            self.reply_tokens,
            self.kv_tokens,
        )
    }

    fn from_short(short: ShortLoad) -> Self {
        let (ranks, waiting, running, kv_usage, reply_tokens, kv_tokens) = short;
        Self {
            ranks,
            waiting,
            running,
            kv_usage,
            reply_tokens,
            kv_tokens,
            is_known: false,
        }
    }

    /// In whole requests. An engine that runs none while requests wait for it counts as stalled, so
    /// `running` is rounded up.
    #[must_use]
    pub fn load(&self) -> Load {
        Load {
            waiting: self.waiting.round() as u32,
            running: self.running.ceil() as u32,
            kv_usage: f64::from(self.kv_usage).clamp(0.0, 1.0),
            reply_tokens: self.reply_tokens.into(),
            kv_tokens: self.kv_tokens,
            ..Load::default()
        }
    }

    /// Prometheus text under vLLM's names. It is empty if no load is known, because zeros would
    /// attract requests.
    #[must_use]
    pub fn as_metrics(&self) -> String {
        if !self.is_known {
            return String::new();
        }
        let Some(names) = &EngineKind::Vllm.traits().metrics else {
            return String::new();
        };

        let load = self.load();
        let [usage, older_usage] = names.usage;
        let gauges = [
            (names.waiting, load.waiting as f32),
            (names.running, load.running as f32),
            (usage, self.kv_usage),
            (older_usage, self.kv_usage),
        ];
        let text_of = |(name, value): (&str, f32)| {
            let name = format!("{}{name}", names.prefix);
            format!("# TYPE {name} gauge\n{name} {value}\n")
        };
        gauges.into_iter().map(text_of).collect()
    }
}

/// The sums from which a [`MeanLoad`] is made.
#[derive(Default)]
struct LoadSum {
    ranks: u32,
    /// The ranks whose load is known, and is in the next three sums.
    sampled_ranks: u32,
    waiting: f64,
    running: f64,
    kv_usage: f64,
    /// The engines that know the length of their replies, which is in `reply_tokens`.
    replying_engines: u32,
    reply_tokens: f64,
    largest_kv_tokens: u32,
}

impl LoadSum {
    fn add(&mut self, engine: &Engine) {
        let Some(sample) = engine.load() else {
            self.ranks += 1;
            return;
        };
        let load = sample.load;
        let ranks = sample.ranks.len().max(1) as u32;

        self.ranks += ranks;
        self.sampled_ranks += ranks;
        self.waiting += f64::from(load.waiting);
        self.running += f64::from(load.running);
        self.kv_usage += load.kv_usage * f64::from(ranks);
        self.largest_kv_tokens = self.largest_kv_tokens.max(load.kv_tokens);

        self.reply_tokens += load.reply_tokens;
        if load.reply_tokens > 0.0 {
            self.replying_engines += 1;
        }
    }

    fn mean(&self) -> MeanLoad {
        // Two decimals keep the answer short. Rounding up keeps a busy pool from looking idle.
        let ranks = f64::from(self.sampled_ranks.max(1));
        let per_rank = |sum: f64| ((100.0 * sum / ranks).ceil() / 100.0) as f32;

        MeanLoad {
            ranks: self.ranks,
            waiting: per_rank(self.waiting),
            running: per_rank(self.running),
            kv_usage: per_rank(self.kv_usage),
            reply_tokens: (self.reply_tokens / f64::from(self.replying_engines.max(1))) as u32,
            kv_tokens: self.largest_kv_tokens,
            is_known: self.sampled_ranks > 0,
        }
    }
}

impl ClusterLoad {
    /// Stands for the names in `models`. Versions that hash differently exchange the long form.
    #[must_use]
    pub fn names_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        for name in self.models.keys() {
            name.hash(&mut hasher);
        }
        hasher.finish()
    }

    /// For a reader whose last answer has the same [`names_hash`](Self::names_hash).
    pub fn shorten(&mut self) {
        self.gateway = None;
        self.short = take(&mut self.models)
            .into_values()
            .map(MeanLoad::to_short)
            .collect();
    }

    /// Undoes [`shorten`](Self::shorten).
    pub(crate) fn take_names_of(&mut self, last: &Self) {
        self.gateway = self.gateway.or(last.gateway);
        for (name, short) in last.models.keys().zip(take(&mut self.short)) {
            self.models
                .insert(name.clone(), MeanLoad::from_short(short));
        }
    }

    /// The load for a model or an adapter that `engine` lists.
    pub(crate) fn of_model(&self, engine: &Engine, model: &str) -> MeanLoad {
        let models = engine.models();
        let Some(listed) = models.as_ref().and_then(|models| models.find(model)) else {
            return self.all;
        };

        // An adapter has the load of its base model.
        let mut names = listed.parent.iter().chain([&listed.id]);
        let load = names.find_map(|name| self.models.get(name));
        load.copied().unwrap_or_default()
    }
}

impl Engines {
    /// The load of this cluster's own engines.
    pub fn cluster_load(&self) -> ClusterLoad {
        let roster = self.current();
        let works = |engine: &&Arc<Engine>| engine.health_tier() < HealthTier::LastResort;
        let lists: Vec<_> = roster
            .engines
            .iter()
            .filter(|engine| engine.answers())
            .filter_map(|engine| Some((engine, engine.models()?)))
            .collect();

        // A base model without a working engine stays in the answer, with no ranks.
        let mut by_model = BTreeMap::<_, Vec<_>>::new();
        let mut contexts = BTreeMap::new();
        for (engine, list) in &lists {
            for model in list.iter() {
                contexts.entry(&model.id).or_insert(model.context);
                if model.parent.is_none() {
                    let engines = by_model.entry(&model.id).or_default();
                    if works(engine) {
                        engines.push(*engine);
                    }
                }
            }
        }

        let mut hasher = DefaultHasher::new();
        contexts.hash(&mut hasher);
        let mean = |(model, engines): (&String, Vec<_>)| (model.clone(), MeanLoad::of(engines));
        ClusterLoad {
            region: self.region().map(str::to_owned),
            gateway: Some(self.shared.id),
            models_hash: hasher.finish(),
            all: MeanLoad::of(roster.engines.iter().filter(works)),
            models: by_model.into_iter().map(mean).collect(),
            short: Vec::new(),
        }
    }

    /// The region of this cluster.
    pub fn region(&self) -> Option<&str> {
        self.shared.settings.region.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_short_form_has_the_same_loads_in_a_quarter_of_the_bytes() {
        let model = |ranks| {
            let load = MeanLoad {
                ranks,
                waiting: 0.25,
                running: 30.5,
                kv_usage: 0.75,
                reply_tokens: 256,
                kv_tokens: 300_000,
                is_known: false,
            };
            (format!("Qwen/Qwen3-Coder-{ranks}B-A3B-Instruct"), load)
        };
        let long = ClusterLoad {
            gateway: Some(7),
            models: (0..50).map(model).collect(),
            ..ClusterLoad::default()
        };
        let mut short = long.clone();
        short.shorten();
        assert_ne!(short.names_hash(), long.names_hash());
        let [whole, sent] = [&long, &short].map(|load| serde_json::to_vec(load).unwrap());
        assert!(sent.len() * 7 < whole.len() * 2, "{}", sent.len());
        let mut read: ClusterLoad = serde_json::from_slice(&sent).unwrap();
        read.take_names_of(&long);
        assert_eq!(read, long);
    }
}
