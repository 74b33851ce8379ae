//! Groups a model's engines by how they turn a request into tokens.
//!
//! The kinds and versions of engines make different tokens of some requests, and so do their chat
//! templates. A *rendering* is one set of rules and one template, with the engines that have both. A
//! pool has several during a rollout, or if it mixes vLLM and SGLang.
//!
//! One such difference is that vLLM joins a message's text parts with a newline, and SGLang with a
//! space.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use common_engine::{EngineKind, names_in_events};
use hashbrown::HashMap;
use scorer_prompt::Engine;

use super::names::ModelEngineGroup;
use super::template::ChatTemplateFingerprint;

/// Bounds the work for one prompt. Engines of rarer versions get the most common rules of their kind.
pub(super) const RENDERINGS_MAX: usize = 8;

/// What the engines of one rendering share.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RenderingId {
    pub(crate) rules: Engine,
    pub(crate) template: ChatTemplateFingerprint,
}

/// The renderings of one model.
#[derive(Debug, Default)]
pub(crate) struct Renderings {
    /// Those of the most engines first. Empty if no engine is of a known kind.
    pub(crate) ids: Vec<RenderingId>,
    /// By their [`names_in_events`].
    by_address: HashMap<String, RenderingId>,
}

/// One of a model's several renderings, or one rendering of a part of its engines.
#[derive(Debug, Clone)]
pub(crate) struct Rendering {
    pub(crate) rules: Engine,
    pub(crate) template: ChatTemplateFingerprint,
    all: Arc<Renderings>,
    pub(crate) part: Option<Arc<ModelEngineGroup>>,
}

impl From<Engine> for RenderingId {
    /// With the scorer's own template.
    fn from(rules: Engine) -> Self {
        let template = ChatTemplateFingerprint::default();
        Self { rules, template }
    }
}

impl Renderings {
    /// `engines` have the rules that they describe. Among several kinds, `configured` applies only
    /// to its own kind.
    pub(super) fn new(mut engines: Vec<(SocketAddr, RenderingId)>, configured: Engine) -> Self {
        let is_one_kind = engines
            .windows(2)
            .all(|pair| pair[0].1.rules.is_same_kind(pair[1].1.rules));
        let mut counts = BTreeMap::<RenderingId, usize>::new();
        for (_, id) in &mut engines {
            if is_one_kind || id.rules.is_same_kind(configured) {
                id.rules = id.rules.unless_configured(configured);
            }
            *counts.entry(*id).or_default() += 1;
        }

        let mut ids: Vec<_> = counts.keys().copied().collect();
        ids.sort_by_key(|id| Reverse(counts[id]));
        ids.truncate(RENDERINGS_MAX);

        let mut by_address = HashMap::new();
        for (address, own) in engines {
            let of_kind = ids.iter().filter(|kept| kept.rules.is_same_kind(own.rules));
            let distance =
                |kept: &&RenderingId| (kept.template != own.template, kept.rules != own.rules);
            if let Some(nearest) = of_kind.min_by_key(distance) {
                for name in names_in_events(address) {
                    by_address.entry(name).or_insert(*nearest);
                }
            }
        }
        Self { ids, by_address }
    }

    pub(super) fn most_common(&self) -> Option<RenderingId> {
        self.ids.first().copied()
    }

    /// An address that no pool describes gets the most common rendering.
    pub(crate) fn id_at(&self, address: &str) -> Option<RenderingId> {
        self.by_address
            .get(address)
            .copied()
            .or_else(|| self.most_common())
    }

    pub(crate) fn rules_at(&self, address: &str) -> Option<Engine> {
        self.id_at(address).map(|id| id.rules)
    }

    pub(crate) fn are_several(&self) -> bool {
        self.ids.len() > 1
    }

    /// The most common first. Empty if all engines render alike.
    pub(crate) fn several(self: &Arc<Self>) -> Vec<Rendering> {
        if !self.are_several() {
            return Vec::new();
        }

        let rendering = |id: &RenderingId| Rendering {
            rules: id.rules,
            template: id.template,
            all: Arc::clone(self),
            part: None,
        };
        self.ids.iter().map(rendering).collect()
    }
}

impl Rendering {
    /// For engines that need not be told apart. `all` has no other rendering than `id`.
    pub(crate) fn only(id: RenderingId, all: Arc<Renderings>) -> Self {
        Self {
            rules: id.rules,
            template: id.template,
            all,
            part: None,
        }
    }

    pub(crate) fn is_one_of_several(&self) -> bool {
        self.all.are_several()
    }

    /// Whether the engine at `ip` or `ip:port` has this rendering.
    pub(crate) fn covers(&self, address: &str) -> bool {
        let is_own = |id: RenderingId| id.rules == self.rules && id.template == self.template;
        let renders_so = !self.is_one_of_several() || self.all.id_at(address).is_some_and(is_own);
        renders_so && self.part.as_ref().is_none_or(|part| part.covers(address))
    }

    /// The same, but false for an address that no pool describes.
    pub(crate) fn has_engine_at(&self, address: &str) -> bool {
        self.all.by_address.contains_key(address) && self.covers(address)
    }

    /// As [`covers`](Self::covers), for any version of this kind.
    pub(crate) fn is_kind_at(&self, address: &str) -> bool {
        self.all
            .rules_at(address)
            .is_some_and(|rules| rules.is_same_kind(self.rules))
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
        let rules = engines
            .iter()
            .map(|engine| RenderingId::from(engine.parse::<Engine>().unwrap()));
        let engines: Vec<_> = (1..).map(address).zip(rules).collect();
        let renderings = Renderings::new(engines.clone(), configured.parse().unwrap());

        let rules_at = |(address, _): (SocketAddr, RenderingId)| {
            let rules = renderings.rules_at(&address.to_string());
            assert_eq!(renderings.rules_at(&address.ip().to_string()), rules);
            rules.unwrap().to_string()
        };
        engines.into_iter().map(rules_at).collect()
    }

    #[test]
    fn engine_setting_applies_only_to_its_kind_in_a_mixed_pool() {
        let pool = ["vllm 0.32.0", "vllm 0.35.0", "sglang 1.0.1"];
        assert_eq!(assigned(&pool, "vllm"), pool);
        assert_eq!(assigned(&pool, "sglang"), pool);
        assert_eq!(
            assigned(&pool, "vllm 0.30.0"),
            ["vllm 0.30.0", "vllm 0.30.0", "sglang 1.0.1"]
        );
    }

    #[test]
    fn engine_versions_beyond_the_limit_use_the_most_common_rendering() {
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
