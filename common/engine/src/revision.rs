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
    /// The roots differ under an equal name. Or a label or a root is known of one engine only.
    Unsure,
    /// The names differ, or the roots do and no name says that they hold the same files. Engines do not check
    /// this, and would answer from the other weights' KV cache.
    Different,
}

impl WeightsRevision {
    /// Begins a `weight_version` whose rest is the path from which KVAtlas has had the engine load its weights.
    pub const LOADED_FROM: &str = "kvatlas-loaded-from:";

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

    #[must_use]
    pub fn compare(&self, other: &Self) -> WeightsMatch {
        let has_equal_name =
            self.version.is_some() || (self.label.is_some() && self.label == other.label);

        // An engine without a version still has the weights of its launch.
        if self.version != other.version
            || differ(self.label.as_deref(), other.label.as_deref())
            || (differ(self.root.as_deref(), other.root.as_deref()) && !has_equal_name)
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
    fn weights_at_different_paths_differ_unless_they_have_an_equal_name() {
        for (one, other, expected) in [
            (["", "", ""], ["", "", ""], WeightsMatch::Same),
            (["/a", "x", "1"], ["/a", "x", "1"], WeightsMatch::Same),
            (["/a", "x", ""], ["/b", "x", ""], WeightsMatch::Unsure),
            (["/a", "", ""], ["", "", ""], WeightsMatch::Unsure),
            (["/a", "", "1"], ["/b", "", "1"], WeightsMatch::Unsure),
            (["/a", "x", ""], ["/a", "", ""], WeightsMatch::Unsure),
            (["/a", "x", "1"], ["/a", "x", ""], WeightsMatch::Different),
            (["/a", "", ""], ["/b", "", ""], WeightsMatch::Different),
            (["/a", "x", ""], ["/b", "", ""], WeightsMatch::Different),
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
