//! Tells apart engines that serve the same model name, by their kind, version and weights. The weights
//! decide which engines may share KV cache.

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
    /// The engine's `weight_version`, if an operator or a trainer has set one.
    pub version: Option<String>,
}

/// How sure it is that two engines have the same weights, the surest first. A *name* is a label or a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WeightsMatch {
    Same,
    /// The roots differ, which may hold copies of the same files. Or something is known of one engine only.
    Unsure,
    /// The names differ. Engines do not check this, and would answer from the other weights' KV cache.
    Different,
}

impl WeightsRevision {
    /// Different values count as different weights, because a rollout can replace the files at one root.
    pub const LABEL: &str = "disaggregatedset.x-k8s.io/revision";

    #[must_use]
    pub fn new(models: Option<&ModelList>, label: Option<String>) -> Self {
        let root = models.and_then(|models| models.base_models().next()?.root.clone());
        Self {
            root,
            label,
            version: None,
        }
    }

    /// Weights without a name are never known to be [different](WeightsMatch::Different).
    #[must_use]
    pub fn has_name(&self) -> bool {
        self.label.is_some() || self.version.is_some()
    }

    #[must_use]
    pub fn compare(&self, other: &Self) -> WeightsMatch {
        if differ(self.label.as_deref(), other.label.as_deref())
            || differ(self.version.as_deref(), other.version.as_deref())
        {
            WeightsMatch::Different
        } else if self == other {
            WeightsMatch::Same
        } else {
            WeightsMatch::Unsure
        }
    }
}

/// Whether both are known, and not equal.
fn differ(one: Option<&str>, other: Option<&str>) -> bool {
    one.is_some() && other.is_some() && one != other
}

#[cfg(test)]
mod tests {
    use super::*;

    fn weights(fields: [&str; 3]) -> WeightsRevision {
        let [root, label, version] = fields.map(|text| (!text.is_empty()).then(|| text.to_owned()));
        WeightsRevision {
            root,
            label,
            version,
        }
    }

    #[test]
    fn model_weights_comparison_is_unsure_if_only_paths_differ_or_a_name_is_missing() {
        for (one, other, expected) in [
            (["", "", ""], ["", "", ""], WeightsMatch::Same),
            (["/a", "x", "1"], ["/a", "x", "1"], WeightsMatch::Same),
            (["/a", "x", ""], ["/b", "x", ""], WeightsMatch::Unsure),
            (["/a", "", ""], ["", "", ""], WeightsMatch::Unsure),
            (["/a", "x", "1"], ["/a", "x", ""], WeightsMatch::Unsure),
            (["/a", "", ""], ["/b", "", ""], WeightsMatch::Unsure),
            (["/a", "x", ""], ["/b", "", ""], WeightsMatch::Unsure),
            (["/a", "x", "1"], ["/a", "y", "1"], WeightsMatch::Different),
            (["/a", "x", "1"], ["/a", "x", "2"], WeightsMatch::Different),
        ] {
            assert_eq!(
                weights(one).compare(&weights(other)),
                expected,
                "{one:?} {other:?}"
            );
            assert_eq!(weights(other).compare(&weights(one)), expected);
        }
    }
}
