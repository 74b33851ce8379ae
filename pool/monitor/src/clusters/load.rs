//! The load report that a cluster serves to its peers and other routers: the average load of its working
//! engines.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::take;

use common_engine::EngineKind;
use pool_load::{EngineCapacity, Load};
use serde::{Deserialize, Serialize};

use crate::Engine;

/// What a gateway answers at [`LOAD_PATH`](pool_discovery::LOAD_PATH). Other versions read it, so fields are
/// only added.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterLoad {
    pub region: Option<String>,
    /// The process that answers. The short form leaves it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) gateway: Option<u64>,
    /// Changes with the list of models, which is long and so is read only then.
    pub models_hash: u64,
    /// The cluster's own limit.
    pub(super) saturated_waiting: u32,
    pub all: MeanLoad,
    /// By the name of a base model.
    pub models: BTreeMap<String, MeanLoad>,
    /// The values of `models` instead, for a reader that has their names. A quarter of the bytes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) short: Vec<ShortLoad>,
    /// The notes of those models that have any, by their position in `short`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) short_notes: BTreeMap<usize, ExtraLoadSignals>,
}

/// The first fields of a [`MeanLoad`], as a JSON array. Readers refuse any other length.
type ShortLoad = (u32, f32, f32, f32, u32, u32);

/// The mean load of the data-parallel ranks that take requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeanLoad {
    /// Also those whose load is unknown.
    pub ranks: u32,
    /// The requests that any new one waits behind, at the engines, at prefill engines and in the gateways.
    pub waiting: f32,
    pub running: f32,
    pub kv_usage: f32,
    /// 0: unknown.
    pub reply_tokens: u32,
    /// The capacity of the largest KV cache; 0: unknown.
    pub kv_tokens: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub notes: ExtraLoadSignals,
    /// A copy of [`ClusterLoad::saturated_waiting`], which is sent once for all models.
    #[serde(skip)]
    pub(super) saturated_waiting: u32,
}

/// What a cluster says about a load beside its means. A cluster with room and metrics says none of it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExtraLoadSignals {
    /// For each rank, the requests that only some new ones wait behind: those of tenants at their limit,
    /// those that admission by cache holds, and those that engines pass over.
    #[serde(skip_serializing_if = "is_default")]
    pub deferred: f32,
    /// By the cluster's own limits.
    #[serde(skip_serializing_if = "is_default")]
    pub saturated: bool,
    /// Admission by cache is holding a conversation back, so peers treat the cluster as full.
    #[serde(skip_serializing_if = "is_default", rename = "holds_newcomers")]
    pub holds_new_contexts: bool,
    /// Engines without metrics. Their in-flight requests count as running.
    #[serde(skip_serializing_if = "is_default")]
    pub unknown_ranks: u32,
    /// The places in a rank's batch, and for how long a request keeps one. Only while half of them are taken.
    #[serde(skip_serializing_if = "is_default")]
    pub batch_limit: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub request_seconds: f32,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl MeanLoad {
    /// Whether any engine reports its queue and its KV cache.
    #[must_use]
    pub fn has_metrics(&self) -> bool {
        self.ranks > self.notes.unknown_ranks
    }

    /// Whether a new request had better go elsewhere.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.notes.saturated || self.notes.holds_new_contexts
    }

    /// For all ranks together. Deferred requests take none of it, because only the peer knows whether a
    /// request would join them.
    #[must_use]
    pub fn requests_until_saturated(&self) -> usize {
        if self.notes.saturated {
            return 0;
        }

        let per_rank = self.saturated_waiting as f32 + 1.0 - self.waiting;
        (per_rank * self.ranks.max(1) as f32) as usize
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

    fn from_short(short: ShortLoad, notes: ExtraLoadSignals) -> Self {
        let (ranks, waiting, running, kv_usage, reply_tokens, kv_tokens) = short;
        Self {
            ranks,
            waiting,
            running,
            kv_usage,
            reply_tokens,
            kv_tokens,
            notes,
            saturated_waiting: 0,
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
            capacity: EngineCapacity {
                largest_batch: self.notes.batch_limit,
                is_batch_limited: self.notes.batch_limit > 0,
                request_seconds: self.notes.request_seconds.into(),
                ..EngineCapacity::default()
            },
            ..Load::default()
        }
    }

    /// Prometheus text under vLLM's names. It is empty if no load is known, because zeros would
    /// attract requests.
    #[must_use]
    pub fn as_metrics(&self) -> String {
        if !self.has_metrics() {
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
        for (position, load) in take(&mut self.models).into_values().enumerate() {
            self.short.push(load.to_short());
            if !is_default(&load.notes) {
                self.short_notes.insert(position, load.notes);
            }
        }
    }

    /// Undoes [`shorten`](Self::shorten).
    pub(crate) fn take_names_of(&mut self, last: &Self) {
        self.gateway = self.gateway.or(last.gateway);

        let named = last.models.keys().zip(take(&mut self.short));
        for (position, (name, short)) in named.enumerate() {
            let notes = self.short_notes.remove(&position).unwrap_or_default();
            self.models
                .insert(name.clone(), MeanLoad::from_short(short, notes));
        }
    }

    /// The load for a model or an adapter that `engine` lists.
    pub(crate) fn of_model(&self, engine: &Engine, model: &str) -> MeanLoad {
        MeanLoad {
            saturated_waiting: self.saturated_waiting,
            ..self.find(engine, model)
        }
    }

    fn find(&self, engine: &Engine, model: &str) -> MeanLoad {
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The strict parts of the type in 0.6.0.
    #[derive(Deserialize)]
    struct ReleasedLoad {
        #[serde(default)]
        short: Vec<(u32, f32, f32, f32, u32, u32)>,
    }

    const RELEASED: &str = r#"{"region":null,"models_hash":1,"saturated_waiting":1,
        "all":{"ranks":2,"waiting":6.0},
        "models":{"a":{"ranks":1,"waiting":3.0},"b":{"ranks":1,"waiting":9.0}}}"#;

    #[test]
    fn load_notes_round_trip_in_both_forms_and_stay_backward_compatible() {
        let mut long: ClusterLoad = serde_json::from_str(RELEASED).unwrap();
        long.models.get_mut("b").unwrap().notes = ExtraLoadSignals {
            deferred: 1.5,
            saturated: true,
            holds_new_contexts: true,
            unknown_ranks: 1,
            batch_limit: 8,
            request_seconds: 2.5,
        };
        let mut short = long.clone();
        short.shorten();

        for form in [&long, &short] {
            let sent = serde_json::to_vec(form).unwrap();
            let released: ReleasedLoad = serde_json::from_slice(&sent).unwrap();
            assert_eq!(released.short, form.short);

            let mut read: ClusterLoad = serde_json::from_slice(&sent).unwrap();
            read.take_names_of(&long);
            assert_eq!(read, long);
        }
    }

    #[test]
    fn short_load_form_round_trips_in_about_a_quarter_of_the_bytes() {
        let model = |ranks| {
            let load = MeanLoad {
                ranks,
                waiting: 0.25,
                running: 30.5,
                kv_usage: 0.75,
                reply_tokens: 256,
                kv_tokens: 300_000,
                ..MeanLoad::default()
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
