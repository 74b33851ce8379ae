//! Tracks whether the scorer tokenizes prompts as the engines do, by model, API and rendering (an
//! engine's rules and chat template). Where they disagree, matches are treated as suspect.
//!
//! A finding about cache hits or about a sampled request also ends when the model's tokenizer or
//! chat template changes.
//!
//! Other hits do not prove another tokenizer, so the finding names it only as the likeliest cause.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::{MappedRwLockWriteGuard, RwLock, RwLockWriteGuard};
use tokio::time::Instant;

use super::answers::EngineAnswers;
use super::comparisons::TokenMismatch;
use super::renderings::RenderingId;
use super::template::APIS;

/// How many of the latest hits count, and how many of them must differ for a finding. Trust returns
/// when none of them differs.
const WINDOW: usize = 16;
const DIFFERENT_MIN: usize = 5;

/// These words tell a finding about cache hits from one about token ids.
pub const OTHER_HITS: &str = "were not as predicted";

/// How long a sampled request with other tokens is a finding and lowers trust. An equal request does
/// not end that, because only some requests may differ.
const DIFFERENCE_TTL: Duration = Duration::from_secs(3600);

const MODELS_MAX: usize = 4096;

/// A model's entry in a map that events and engines can fill. In a full map it replaces another's.
pub(crate) fn model_entry<'a, T>(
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
pub(crate) struct TokenizationAgreement(
    RwLock<BTreeMap<String, BTreeMap<RenderingId, RenderingAgreement>>>,
);

#[derive(Debug, Default)]
struct RenderingAgreement {
    answers: EngineAnswers,
    /// In the order of [`APIS`].
    hits: [RecentHitComparisons; APIS.len()],
    /// The last sampled request of each API that had other tokens at an engine.
    differing_samples: BTreeMap<&'static str, DifferingSample>,
}

#[derive(Debug)]
struct DifferingSample {
    difference: TokenMismatch,
    seen_at: Instant,
}

impl DifferingSample {
    fn is_recent(&self) -> bool {
        self.seen_at.elapsed() < DIFFERENCE_TTL
    }
}

#[derive(Debug, Default)]
struct RecentHitComparisons {
    /// Whether each of the latest differed, oldest first.
    latest: VecDeque<bool>,
    finding: Option<String>,
}

/// A request for which the engine reported other hits than its events had announced.
#[derive(Debug)]
pub(crate) struct HitDifference {
    pub(crate) engine: String,
    pub(crate) predicted: u64,
    pub(crate) reported: u64,
}

impl RecentHitComparisons {
    fn agree(&self) -> bool {
        self.latest.len() == WINDOW && !self.latest.contains(&true)
    }
}

impl RenderingAgreement {
    fn hits_of(&self, input: &str) -> Option<&RecentHitComparisons> {
        self.hits.get(APIS.iter().position(|api| *api == input)?)
    }

    fn findings(&self) -> impl Iterator<Item = &String> {
        self.hits.iter().filter_map(|hits| hits.finding.as_ref())
    }

    fn has_differing_sample(&self, input: &str) -> bool {
        let api = if input == "text" { "completion" } else { input };
        let sample = self.differing_samples.get(api);
        sample.is_some_and(DifferingSample::is_recent)
    }
}

impl TokenizationAgreement {
    /// Whether matches of this rendering and kind of input are suspect. A probe that differs is no
    /// reason while the engines give the tokens.
    pub(crate) fn is_suspect(&self, model: &str, id: RenderingId, input: &str) -> bool {
        self.is_suspect_with(model, id, input, EngineAnswers::are_working)
    }

    /// The same for a prompt that the scorer has tokenised itself.
    pub(crate) fn are_own_tokens_suspect(&self, model: &str, id: RenderingId, input: &str) -> bool {
        self.is_suspect_with(model, id, input, |_| false)
    }

    fn is_suspect_with(
        &self,
        model: &str,
        id: RenderingId,
        input: &str,
        has_engine_tokens: fn(&EngineAnswers) -> bool,
    ) -> bool {
        let probe_differs = id.template.differs_for(input);
        let models = self.0.read();
        let Some(rendering) = models.get(model).and_then(|all| all.get(&id)) else {
            return probe_differs;
        };

        if rendering
            .hits_of(input)
            .is_some_and(|hits| hits.finding.is_some())
        {
            return true;
        }

        // Hits that agree clear neither suspicion: the next prompt may have the text that differs.
        if probe_differs {
            return !has_engine_tokens(&rendering.answers);
        }
        rendering.has_differing_sample(input)
    }

    /// Notes that an engine has made other tokens of a client's request than the scorer.
    pub(crate) fn note_differing_sample(
        &self,
        model: &str,
        id: RenderingId,
        api: &'static str,
        difference: TokenMismatch,
    ) {
        let mut models = self.0.write();
        let rendering = model_entry(&mut models, model, BTreeMap::new)
            .entry(id)
            .or_default();
        if !rendering.has_differing_sample(api) {
            tracing::warn!(model, %difference, "the engine tokenizes a request differently from \
                                                KVAtlas, so cached prefixes are missed");
        }

        let sample = DifferingSample {
            difference,
            seen_at: Instant::now(),
        };
        rendering.differing_samples.insert(api, sample);
    }

    /// How the latest of the model's recent samples with other tokens differs.
    pub(super) fn sample_difference(&self, model: &str) -> Option<String> {
        let models = self.0.read();
        let renderings = models.get(model)?.values();
        let latest = renderings
            .flat_map(|known| known.differing_samples.values())
            .max_by_key(|sample| sample.seen_at)?;
        latest.is_recent().then(|| latest.difference.to_string())
    }

    /// How the hits of the model's renderings differ.
    pub(super) fn findings(&self, model: &str) -> Vec<String> {
        let models = self.0.read();
        let renderings = models.get(model).into_iter().flat_map(BTreeMap::values);
        renderings
            .flat_map(RenderingAgreement::findings)
            .cloned()
            .collect()
    }

    /// The model's renderings whose hits differ, or whose engines give no tokens.
    pub(crate) fn suspect_renderings(&self, model: &str) -> Vec<RenderingId> {
        let models = self.0.read();
        let renderings = models.get(model).into_iter().flatten();
        renderings
            .filter(|(_, known)| {
                known.answers.failure().is_some() || known.findings().next().is_some()
            })
            .map(|(id, _)| *id)
            .collect()
    }

    /// Whether engines have given tokens of the model in the scorer's place.
    pub(crate) fn has_answers(&self, model: &str) -> bool {
        let models = self.0.read();
        let mut renderings = models.get(model).into_iter().flat_map(BTreeMap::values);
        renderings.any(|known| known.answers.has_answered)
    }

    /// Why the engines of one of the model's renderings give no tokens.
    pub(crate) fn failure(&self, model: &str) -> Option<String> {
        let models = self.0.read();
        let mut renderings = models.get(model)?.values();
        renderings.find_map(|known| known.answers.failure().map(str::to_owned))
    }

    pub(crate) fn retain(&self, is_in_use: impl Fn(&str, RenderingId) -> bool) {
        self.0.write().retain(|model, renderings| {
            renderings.retain(|id, _| is_in_use(model, *id));
            !renderings.is_empty()
        });
    }

    /// Holds the lock of all models.
    pub(crate) fn answers(
        &self,
        model: &str,
        id: RenderingId,
    ) -> MappedRwLockWriteGuard<'_, EngineAnswers> {
        RwLockWriteGuard::map(self.0.write(), |models| {
            let renderings = model_entry(models, model, BTreeMap::new);
            &mut renderings.entry(id).or_default().answers
        })
    }

    /// Counts a request that had a hit, or should have had one. `api` is an index of [`APIS`].
    pub(crate) fn count(
        &self,
        model: &str,
        id: RenderingId,
        api: usize,
        difference: Option<&HitDifference>,
    ) {
        let mut models = self.0.write();
        let renderings = model_entry(&mut models, model, BTreeMap::new);
        let hits = &mut renderings.entry(id).or_default().hits[api];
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
                "{different} of the last {} cache hits of {api} requests {OTHER_HITS}; \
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
    use crate::engines::{EngineAddressAndVersion, Probe};

    fn note_differing_sample(agreement: &TokenizationAgreement) {
        let engine =
            EngineAddressAndVersion::new("127.0.0.1:1".parse().unwrap(), Default::default());
        let difference = TokenMismatch::first(&[1], &[2], engine, String::new()).unwrap();
        agreement.note_differing_sample("m", RenderingId::default(), "chat", difference);
    }

    #[tokio::test(start_paused = true)]
    async fn token_difference_expires_unless_it_recurs() {
        let agreement = TokenizationAgreement::default();
        for _ in 0..2 {
            note_differing_sample(&agreement);
            tokio::time::advance(DIFFERENCE_TTL / 2).await;
            assert!(agreement.sample_difference("m").is_some());
        }

        tokio::time::advance(DIFFERENCE_TTL / 2).await;
        assert_eq!(agreement.sample_difference("m"), None);
    }

    #[test]
    fn token_difference_of_a_sample_ends_with_its_rendering() {
        let agreement = TokenizationAgreement::default();
        note_differing_sample(&agreement);

        agreement.retain(|_, _| false);

        assert_eq!(agreement.sample_difference("m"), None);
    }

    #[test]
    fn matching_hits_do_not_clear_a_probe_mismatch() {
        let mut id = RenderingId::default();
        id.template.add(&Probe::all("m")[0], Some(&[1]), &[2]);

        let agreement = TokenizationAgreement::default();
        (0..WINDOW).for_each(|_| agreement.count("m", id, 0, None));
        assert!(agreement.are_own_tokens_suspect("m", id, "chat"));
    }

    #[test]
    fn token_agreement_tracks_a_bounded_number_of_models() {
        let agreement = TokenizationAgreement::default();
        for model in 0..2 * MODELS_MAX {
            agreement.count(&model.to_string(), RenderingId::default(), 0, None);
        }
        assert_eq!(agreement.0.read().len(), MODELS_MAX);
    }
}
