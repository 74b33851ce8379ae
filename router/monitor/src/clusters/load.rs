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
    short: Vec<(u32, f32, f32, f32, u32, u32)>,
}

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
    /// The room of the largest KV cache; 0: unknown.
    pub kv_tokens: u32,
    /// Whether any engine has reported its load.
    #[serde(skip)]
    is_known: bool,
}

impl MeanLoad {
    fn of<'a>(engines: impl IntoIterator<Item = &'a Arc<Engine>>) -> Self {
        let (mut ranks, mut sampled, mut sums) = (0, 0_u32, [0.0; 3]);
        let (mut reply_tokens, mut replying, mut kv_tokens) = (0.0, 0_u32, 0);
        for engine in engines {
            let Some(sample) = engine.load() else {
                ranks += 1;
                continue;
            };
            let (load, count) = (sample.load, sample.ranks.len().max(1) as u32);
            (ranks, sampled) = (ranks + count, sampled + count);
            sums[0] += f64::from(load.waiting);
            sums[1] += f64::from(load.running);
            sums[2] += load.kv_usage * f64::from(count);
            kv_tokens = load.kv_tokens.max(kv_tokens);
            reply_tokens += load.reply_tokens;
            replying += u32::from(load.reply_tokens > 0.0);
        }
        // Two decimals keep the answer short. Rounding up keeps a busy pool from looking idle.
        let mean = |sum: f64| ((100.0 * sum / f64::from(sampled.max(1))).ceil() / 100.0) as f32;
        let [waiting, running, kv_usage] = sums.map(mean);
        Self {
            ranks,
            waiting,
            running,
            kv_usage,
            reply_tokens: (reply_tokens / f64::from(replying.max(1))) as u32,
            kv_tokens,
            is_known: sampled > 0,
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
        let names = EngineKind::Vllm.traits().metrics.as_ref();
        let Some(names) = names.filter(|_| self.is_known) else {
            return String::new();
        };
        let load = self.load();
        let gauge = |(name, value): (&str, f32)| {
            let name = format!("{}{name}", names.prefix);
            format!("# TYPE {name} gauge\n{name} {value}\n")
        };
        let requests = [(names.waiting, load.waiting), (names.running, load.running)];
        let requests = requests.map(|(name, count)| (name, count as f32));
        let usage = names.usage.map(|name| (name, self.kv_usage));
        requests.into_iter().chain(usage).map(gauge).collect()
    }
}

impl ClusterLoad {
    /// Stands for the names in `models`. Versions that hash differently exchange the long form.
    #[must_use]
    pub fn names_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.models.keys().for_each(|name| name.hash(&mut hasher));
        hasher.finish()
    }

    /// For a reader whose last answer has the same [`names_hash`](Self::names_hash).
    pub fn shorten(&mut self) {
        let short = |it: MeanLoad| {
            (
                it.ranks,
                it.waiting,
                it.running,
                it.kv_usage,
                it.reply_tokens,
                it.kv_tokens,
            )
        };
        self.gateway = None;
        self.short = take(&mut self.models).into_values().map(short).collect();
    }

    /// Undoes [`shorten`](Self::shorten).
    pub(crate) fn take_names_of(&mut self, last: &Self) {
        self.gateway = self.gateway.or(last.gateway);
        for (name, short) in last.models.keys().zip(take(&mut self.short)) {
            let mut it = MeanLoad::default();
            (
                it.ranks,
                it.waiting,
                it.running,
                it.kv_usage,
                it.reply_tokens,
                it.kv_tokens,
            ) = short;
            self.models.insert(name.clone(), it);
        }
    }

    /// The load for a model or an adapter that `engine` lists.
    pub(crate) fn of_model(&self, engine: &Engine, model: &str) -> MeanLoad {
        let models = engine.models();
        match models.as_ref().and_then(|models| models.find(model)) {
            None => self.all,
            Some(listed) => {
                let mut names = listed.parent.iter().chain([&listed.id]);
                let load = names.find_map(|name| self.models.get(name));
                load.copied().unwrap_or_default()
            }
        }
    }
}

impl Engines {
    /// The load of this cluster's own engines.
    pub fn cluster_load(&self) -> ClusterLoad {
        let roster = self.current();
        let works = |engine: &&Arc<Engine>| engine.health_tier() < HealthTier::LastResort;
        let answering = roster.engines.iter().filter(|engine| engine.answers());
        let lists: Vec<_> = answering
            .filter_map(|it| Some((it, it.models()?)))
            .collect();
        let (mut by_model, mut listed) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::new());
        for (engine, list) in &lists {
            for model in list.iter() {
                listed.entry(&model.id).or_insert(model.context);
                if model.parent.is_none() {
                    let engines = by_model.entry(&model.id).or_default();
                    engines.extend(Some(*engine).filter(works));
                }
            }
        }
        let mut hasher = DefaultHasher::new();
        listed.hash(&mut hasher);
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
        let [whole, sent] = [&long, &short].map(|it| serde_json::to_vec(it).unwrap());
        assert!(sent.len() * 7 < whole.len() * 2, "{}", sent.len());
        let mut read: ClusterLoad = serde_json::from_slice(&sent).unwrap();
        read.take_names_of(&long);
        assert_eq!(read, long);
    }
}
