//! Which weights an engine has, and so with which engines it may share KV cache.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Release};

use common_engine::{WeightsMatch, WeightsRevision};
use pool_discovery::PoolEndpoint;
use serde::Deserialize;

use super::{Engine, ObservedEngineProcess};

/// The `weight_version` of vLLM and SGLang until somebody sets one.
const NO_VERSION: &str = "default";

/// The answer of SGLang's `/model_info`, or of vLLM's `/weight_info`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Deserialize)]
pub(crate) struct ReportedWeights {
    /// SGLang's list of models has the served name as its root, and not this path.
    model_path: Option<String>,
    weight_version: Option<String>,
}

impl Engine {
    pub fn weights(&self) -> Arc<WeightsRevision> {
        self.weights.load_full()
    }

    pub fn compare_weights(&self, other: &Self) -> WeightsMatch {
        // An engine that has just started may have any path and any version.
        if self.has_known_weights() != other.has_known_weights() {
            return WeightsMatch::Different;
        }
        self.weights.load().compare(&other.weights.load())
    }

    pub fn may_share_cache_with(&self, other: &Self) -> bool {
        self.compare_weights(other) != WeightsMatch::Different
    }

    /// Whether this run of the engine has said all that it can say of its weights.
    pub fn has_known_weights(&self) -> bool {
        self.has_known_weights.load(Acquire)
    }

    pub fn reports_weight_version(&self) -> bool {
        let process = self.process.lock();
        let reported = process.reported_weights.as_ref();
        reported.is_some_and(|reported| reported.weight_version.is_some())
    }

    /// Ignores the report of an earlier run.
    pub(crate) fn take_reported_weights(&self, run: u64, reported: Option<ReportedWeights>) {
        let mut process = self.process.lock();
        if process.run != run || (process.reported_weights == reported && self.has_known_weights())
        {
            return;
        }

        process.reported_weights = reported;
        self.update_weights(&process);
        self.has_known_weights.store(true, Release);
        self.shared.next_generation();
    }

    /// Takes the label of the endpoint as it is in the newest view.
    pub(crate) fn follow_revision_label(&self, endpoint: &PoolEndpoint) {
        let label = endpoint.labels.get(WeightsRevision::LABEL);
        let mut process = self.process.lock();
        if process.revision_label.as_ref() != label {
            process.revision_label = label.cloned();
            self.update_weights(&process);
            self.shared.description_changed();
        }
    }

    /// The lock of `process` keeps an older update from overwriting a newer one.
    pub(super) fn update_weights(&self, process: &ObservedEngineProcess) {
        let reported = process.reported_weights.clone().unwrap_or_default();
        let listed = WeightsRevision::new(self.models().as_deref(), process.revision_label.clone());
        let version = reported
            .weight_version
            .filter(|version| version != NO_VERSION);
        let loaded_from = version
            .as_deref()
            .and_then(|version| version.strip_prefix(WeightsRevision::LOADED_FROM));

        // The label names the weights of the launch.
        let (root, label, version) = match loaded_from {
            Some(path) => (Some(path.to_owned()), None, None),
            None => (reported.model_path.or(listed.root), listed.label, version),
        };
        self.weights.store(Arc::new(WeightsRevision {
            root: root.map(|root| root.trim_end_matches('/').to_owned()),
            label,
            version,
        }));
    }
}

#[cfg(test)]
mod tests {
    use common_engine::ModelList;
    use serde_json::json;

    use super::*;

    fn engine(launched_with: &str, version: &str) -> Arc<Engine> {
        let engine = Engine::at(([10, 0, 0, 1], 80).into());
        let models = json!({"data": [{"id": "m", "root": launched_with}]});
        engine.listed(ModelList::read(models.to_string().as_bytes()).unwrap());

        let run = engine.process.lock().run;
        engine.take_reported_weights(
            run,
            serde_json::from_value(json!({"weight_version": version})).ok(),
        );
        engine
    }

    #[test]
    fn reloaded_engine_is_paired_by_the_path_of_its_new_weights() {
        let reloaded = engine("/old", "kvatlas-loaded-from:/new");

        assert!(!reloaded.may_share_cache_with(&engine("/old", NO_VERSION)));
        assert!(reloaded.may_share_cache_with(&engine("/new", NO_VERSION)));
    }
}
