//! In what engines of one model name can differ.

use crate::{EngineKind, ModelList};

/// What an engine runs, as far as the engine and its pod say.
///
/// Engines do not name their chat template. Scorers find it by probes, whose result holds for one
/// revision and one run of the engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct EngineRevision {
    pub kind: EngineKind,
    pub version: Option<String>,
    pub weights: WeightsRevision,
    /// Whether the cache has windows or states beside full attention. `None`: the engine does not say.
    pub has_hybrid_cache: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct WeightsRevision {
    /// The directory or hub name of the engine's first base model.
    pub root: Option<String>,
    /// The value of the pod's [`LABEL`](Self::LABEL).
    pub label: Option<String>,
}

impl WeightsRevision {
    /// Different values count as different weights, because a rollout can replace the files at one root.
    pub const LABEL: &str = "disaggregatedset.x-k8s.io/revision";

    #[must_use]
    pub fn new(models: Option<&ModelList>, label: Option<String>) -> Self {
        let root = models.and_then(|models| models.base_models().next()?.root.clone());
        Self { root, label }
    }
}
