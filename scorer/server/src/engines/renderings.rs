//! By whose rules each engine of a model renders prompts.
//!
//! The kinds and versions of engines make different tokens of some requests. A *rendering* is one
//! set of rules with the engines that follow it. A pool has several during an upgrade, or if it
//! mixes vLLM and SGLang.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use common_engine::EngineKind;
use hashbrown::HashMap;
use scorer_prompt::Engine;

use crate::scoring::Scoring;

/// Bounds the work for one prompt. Engines of rarer versions get the most common rules of their kind.
const RENDERINGS_MAX: usize = 8;

/// The renderings of one model.
#[derive(Debug, Default)]
pub(crate) struct Renderings {
    /// Those of the most engines first. Empty if no engine is of a known kind.
    rules: Vec<Engine>,
    /// By `ip:port` and by `ip`, because events may have either form.
    by_address: HashMap<String, Engine>,
}

/// One of a model's several renderings.
#[derive(Debug, Clone)]
pub(crate) struct Rendering {
    pub(crate) rules: Engine,
    all: Arc<Renderings>,
}

impl Renderings {
    /// `engines` have the rules that they describe. Among several kinds, `configured` applies only
    /// to its own kind.
    pub(super) fn new(mut engines: Vec<(SocketAddr, Engine)>, configured: Engine) -> Self {
        let is_one_kind = engines
            .windows(2)
            .all(|pair| pair[0].1.is_same_kind(pair[1].1));
        let mut counts = BTreeMap::<Engine, usize>::new();
        for (_, rules) in &mut engines {
            if is_one_kind || rules.is_same_kind(configured) {
                *rules = rules.unless_configured(configured);
            }
            *counts.entry(*rules).or_default() += 1;
        }

        let mut rules: Vec<_> = counts.keys().copied().collect();
        rules.sort_by_key(|rules| Reverse(counts[rules]));
        rules.truncate(RENDERINGS_MAX);

        let mut by_address = HashMap::new();
        for (address, own) in engines {
            let of_kind = rules.iter().filter(|kept| kept.is_same_kind(own));
            if let Some(nearest) = of_kind.min_by_key(|kept| **kept != own) {
                by_address.entry(address.to_string()).or_insert(*nearest);
                by_address
                    .entry(address.ip().to_string())
                    .or_insert(*nearest);
            }
        }
        Self { rules, by_address }
    }

    pub(super) fn most_common(&self) -> Option<Engine> {
        self.rules.first().copied()
    }

    /// An address that no pool describes gets the most common rules.
    pub(super) fn rules_at(&self, address: &str) -> Option<Engine> {
        self.by_address
            .get(address)
            .copied()
            .or_else(|| self.most_common())
    }

    pub(super) fn are_several(&self) -> bool {
        self.rules.len() > 1
    }

    /// The most common first. Empty if all engines render alike.
    pub(crate) fn several(self: &Arc<Self>) -> Vec<Rendering> {
        if !self.are_several() {
            return Vec::new();
        }

        let rendering = |rules: &Engine| Rendering {
            rules: *rules,
            all: Arc::clone(self),
        };
        self.rules.iter().map(rendering).collect()
    }
}

impl Rendering {
    /// Whether the engine at `ip` or `ip:port` renders by these rules.
    pub(crate) fn covers(&self, address: &str) -> bool {
        self.all.rules_at(address) == Some(self.rules)
    }

    /// The same for any version of this kind.
    pub(crate) fn is_kind_at(&self, address: &str) -> bool {
        self.all
            .rules_at(address)
            .is_some_and(|rules| rules.is_same_kind(self.rules))
    }
}

impl Scoring {
    /// The rules by which prompts of `model` are rendered for the engine at `address`.
    pub(super) fn rules_at(&self, model: &str, address: &str) -> Engine {
        let rules = self.engines().renderings(model).rules_at(address);
        rules.unwrap_or_else(|| self.library().engine(model))
    }

    /// Never empty.
    pub(crate) fn rules_in_use(&self, model: &str) -> Vec<Engine> {
        match &self.engines().renderings(model).rules[..] {
            [] => vec![self.library().engine(model)],
            rules => rules.to_vec(),
        }
    }

    /// The rules of `rendering`, or else those of most of the model's engines.
    pub(crate) fn rules_for(&self, model: &str, rendering: Option<&Rendering>) -> Engine {
        rendering.map_or_else(|| self.library().engine(model), |rendering| rendering.rules)
    }
}

/// `None` for kinds whose rendering is not known.
pub(super) fn rules_of(kind: EngineKind, version: Option<&str>) -> Option<Engine> {
    let newest = match kind {
        EngineKind::Vllm => Engine::Vllm(None),
        EngineKind::Sglang => Engine::Sglang(None),
        _ => return None,
    };
    let engine = format!("{newest} {}", version.unwrap_or_default()).parse();
    // Untagged builds report version 0.1 or 0.0.
    let tagged = engine.ok().filter(|engine: &Engine| engine.since(0, 4, 0));
    Some(tagged.unwrap_or(newest))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rules that each of these engines gets.
    fn assigned(engines: &[&str], configured: &str) -> Vec<String> {
        let address = |number| SocketAddr::from(([10, 0, 0, number], 8000));
        let rules = engines.iter().map(|engine| engine.parse().unwrap());
        let engines: Vec<_> = (1..).map(address).zip(rules).collect();
        let renderings = Renderings::new(engines.clone(), configured.parse().unwrap());

        let rules_at = |(address, _): (SocketAddr, Engine)| {
            let rules = renderings.rules_at(&address.to_string());
            assert_eq!(renderings.rules_at(&address.ip().to_string()), rules);
            rules.unwrap().to_string()
        };
        engines.into_iter().map(rules_at).collect()
    }

    #[test]
    fn among_several_kinds_a_setting_applies_to_its_own() {
        let pool = ["vllm 0.32.0", "vllm 0.35.0", "sglang 1.0.1"];
        assert_eq!(assigned(&pool, "vllm"), pool);
        assert_eq!(assigned(&pool, "sglang"), pool);
        assert_eq!(
            assigned(&pool, "vllm 0.30.0"),
            ["vllm 0.30.0", "vllm 0.30.0", "sglang 1.0.1"]
        );
    }

    #[test]
    fn versions_beyond_the_limit_get_the_most_common_rules() {
        let versions: Vec<_> = (20..30)
            .chain([25])
            .map(|minor| format!("vllm 0.{minor}.0"))
            .collect();
        let pool: Vec<_> = versions.iter().map(String::as_str).collect();

        let rules = assigned(&pool, "vllm");
        assert_eq!(rules[..RENDERINGS_MAX], pool[..RENDERINGS_MAX]);
        assert_eq!(rules[RENDERINGS_MAX..], ["vllm 0.25.0"; 3]);
    }
}
