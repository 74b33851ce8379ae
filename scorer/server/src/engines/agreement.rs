//! Whether engines agree with the scorer about each model's prompts, by rendering and API.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::RwLock;
use scorer_prompt::Engine;

/// The APIs that are checked, as inputs name them. All but the last are rendered as chats.
pub(super) const APIS: [&str; 4] = ["chat", "responses", "messages", "completion"];

/// How many of the latest hits count, and how many of them must differ for a finding. Trust returns
/// when none of them differs.
const WINDOW: usize = 16;
const DIFFERENT_MIN: usize = 5;

const MODELS_MAX: usize = 4096;

/// A model's entry in a map that events and engines can fill. In a full map it replaces another's.
pub(super) fn entry<'a, T>(
    models: &'a mut BTreeMap<String, T>,
    model: &str,
    new: impl FnOnce() -> T,
) -> &'a mut T {
    if models.len() >= MODELS_MAX && !models.contains_key(model) {
        models.pop_first();
    }
    models.entry(model.to_owned()).or_insert_with(new)
}

#[derive(Debug, Default)]
pub(crate) struct Agreement(RwLock<BTreeMap<String, BTreeMap<Engine, RenderingAgreement>>>);

#[derive(Debug, Default)]
struct RenderingAgreement {
    /// The probes that differ, by the engines' version.
    probes: BTreeMap<String, Vec<ProbeDifference>>,
    /// In the order of [`APIS`].
    hits: [Hits; APIS.len()],
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ProbeDifference {
    pub(super) is_chat: bool,
    pub(super) text: String,
}

#[derive(Debug, Default)]
struct Hits {
    /// Whether each of the latest differed, oldest first.
    latest: VecDeque<bool>,
    finding: Option<String>,
}

/// A request for which the engine reported other hits than its events had announced.
#[derive(Debug)]
pub(super) struct HitDifference {
    pub(super) engine: String,
    pub(super) predicted: u64,
    pub(super) reported: u64,
}

impl Hits {
    fn agree(&self) -> bool {
        self.latest.len() == WINDOW && !self.latest.contains(&true)
    }
}

impl RenderingAgreement {
    /// The first probe that differs, and the APIs whose hits do.
    fn findings(&self) -> impl Iterator<Item = &str> {
        let probe = self
            .probes
            .values()
            .flatten()
            .take(1)
            .map(|probe| &*probe.text);
        probe.chain(self.hits.iter().filter_map(|hits| hits.finding.as_deref()))
    }
}

impl Agreement {
    /// Whether matches of this rendering and kind of input are in doubt. Requests that agree outweigh a
    /// probe, since they may lack what the probe has.
    pub(crate) fn is_doubted(&self, model: &str, rules: Engine, input: &str) -> bool {
        let models = self.0.read();
        let Some(rendering) = models.get(model).and_then(|all| all.get(&rules)) else {
            return false;
        };
        let Some(api) = APIS.iter().position(|api| *api == input) else {
            return false;
        };

        let hits = &rendering.hits[api];
        let is_chat = input != "completion";
        let mut probes = rendering.probes.values().flatten();
        hits.finding.is_some() || (!hits.agree() && probes.any(|probe| probe.is_chat == is_chat))
    }

    /// The differences of all the model's renderings.
    pub(super) fn finding(&self, model: &str) -> Option<String> {
        let models = self.0.read();
        let renderings = models.get(model)?.values();
        let found: Vec<_> = renderings.flat_map(RenderingAgreement::findings).collect();
        (!found.is_empty()).then(|| found.join("; "))
    }

    pub(super) fn has_finding(&self, model: &str, rules: Engine) -> bool {
        let models = self.0.read();
        let rendering = models.get(model).and_then(|all| all.get(&rules));
        rendering.is_some_and(|rendering| rendering.findings().next().is_some())
    }

    pub(super) fn retain(&self, is_in_use: impl Fn(&str, Engine) -> bool) {
        self.0.write().retain(|model, renderings| {
            renderings.retain(|rules, _| is_in_use(model, *rules));
            !renderings.is_empty()
        });
    }

    /// Replaces the result of a version's probes.
    pub(super) fn probed(
        &self,
        model: &str,
        rules: Engine,
        version: &str,
        differences: Vec<ProbeDifference>,
    ) {
        let mut models = self.0.write();
        let renderings = entry(&mut models, model, BTreeMap::new);
        let known = renderings.entry(rules).or_default();
        let before = known.probes.remove(version);
        let Some(first) = differences.first() else {
            if before.is_some() {
                tracing::info!(model, version, "no probe differs any more");
            }
            return;
        };

        if before.is_none() {
            let difference = &first.text;
            tracing::warn!(model, %difference, "the engine tokenizes a request differently from \
                                                KVAtlas, so cached prefixes are missed");
            // Earlier agreement was with other engines.
            for hits in &mut known.hits {
                hits.latest.clear();
            }
        }
        known.probes.insert(version.to_owned(), differences);
    }

    /// Counts a request that had a hit, or should have had one. `api` is an index of [`APIS`].
    pub(super) fn count(
        &self,
        model: &str,
        rules: Engine,
        api: usize,
        difference: Option<&HitDifference>,
    ) {
        let mut models = self.0.write();
        let renderings = entry(&mut models, model, BTreeMap::new);
        let hits = &mut renderings.entry(rules).or_default().hits[api];
        if hits.latest.len() == WINDOW {
            hits.latest.pop_front();
        }
        hits.latest.push_back(difference.is_some());

        let different = hits.latest.iter().filter(|differs| **differs).count();
        let api = APIS[api];
        if different >= DIFFERENT_MIN
            && let Some(last) = difference
        {
            let difference = format!(
                "{different} of the last {} cache hits of {api} requests were not as predicted; \
                 last, {} tokens were predicted and the engine {} reported {}",
                hits.latest.len(),
                last.predicted,
                last.engine,
                last.reported
            );
            if hits.finding.is_none() {
                tracing::warn!(model, %difference, "engines report other hits than predicted: \
                    requests are routed by the prompts sent before");
            }
            hits.finding = Some(difference);
        } else if hits.agree() && hits.finding.take().is_some() {
            tracing::info!(model, api, "engines report the predicted hits again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_models_that_are_remembered_are_bounded() {
        let agreement = Agreement::default();
        for model in 0..2 * MODELS_MAX {
            agreement.count(&model.to_string(), Engine::default(), 0, None);
        }
        assert_eq!(agreement.0.read().len(), MODELS_MAX);
    }
}
