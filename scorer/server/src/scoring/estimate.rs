//! Estimates cache hits from the records of where earlier prompts were sent (routes). It needs no
//! tokenizer, chat template or KV events.
//!
//! ```text
//!  body ─▶ plain bytes ─▶ text keys ─▶ lookup among estimated holders ─▶ scores
//! ```
//! All scorers must compute the same keys for a prompt. A model's name is therefore resolved by the
//! configuration alone: the names that endpoints have announced change over time.

use std::borrow::Cow;

use proto_api::v1::Profile;
use proto_api::{Estimation, Input, ScoreQuery, limits};
use proto_model::{BlockKey, PromptExtras, Source, TextKeySpace};
use scorer_replica::{KnownPublisher, Replicas};

use super::answer::{BlockFormat, ScoreListBuilder, ScoredEndpoint, UnencodedScoreResponse};
use super::keys::RouteKeyLists;
use super::lookup::{self, BestHolderSelector, IndexQuery};
use crate::candidates::CandidateSet;
use crate::error::ScoreError;
use crate::models::{ModelCatalog, Models};
use crate::resolve::only;
use crate::settings::Weights;
use crate::view::{IndexReadView, Warnings};

pub(super) struct Estimator<'a> {
    pub(super) models: &'a Models,
    pub(super) replicas: &'a Replicas,
    pub(super) weights: &'a Weights,
}

impl Estimator<'_> {
    pub(super) fn estimate(
        &self,
        input: Input,
        query: &ScoreQuery,
        estimation: Estimation,
    ) -> Result<UnencodedScoreResponse, ScoreError> {
        let max_bytes = u64::from(estimation.block_bytes) * u64::from(estimation.max_blocks);
        let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        let (plain, extent) = self
            .models
            .prompts()
            .plain(input, &query.document, max_bytes)?;

        let named = match query.model.as_str() {
            "" => plain.model().unwrap_or_default(),
            model => model,
        };
        // Items come with token ids only.
        let PromptExtras {
            lora,
            items: _,
            salt,
        } = &query.extras;
        let lora = lora.as_ref().map(|lora| lora.name.as_str());
        let catalog = self.models.catalog();
        let (model, lora) = configured_name(&catalog, named, lora)?;

        let space = TextKeySpace {
            model: &model,
            lora: lora.as_deref(),
            salt: salt.as_ref().or_else(|| plain.cache_salt()),
            block_bytes: estimation.block_bytes,
        };
        let mut keys = Vec::new();
        space.keys(plain.bytes(), estimation.max_blocks as usize, &mut keys);

        let mut outcome = self.estimate_keys(query, estimation.block_bytes, &keys);
        outcome.answer.set_prompt_extent(extent);
        outcome.answer.model = model.into_owned();
        outcome.answer.lora = lora.map(Cow::into_owned);
        Ok(outcome)
    }

    /// `block_bytes` is 0 for keys that the caller has made.
    pub(super) fn estimate_keys(
        &self,
        query: &ScoreQuery,
        block_bytes: u32,
        keys: &[BlockKey],
    ) -> UnencodedScoreResponse {
        let view = IndexReadView::of(self.replicas);
        let mut warnings = Warnings::default();
        view.warn(&mut warnings);

        let best = BestHolderSelector::new(query, None, self.weights)
            .map(|best| best.look_up_keys(&view, keys).into_candidates());
        let named = best
            .as_ref()
            .map_or(&query.candidates, |best| &best.candidates);
        let candidates = CandidateSet::new(named);
        let queries = IndexQuery::of_all(&view, &candidates, |known| [known.estimated]);
        let found = lookup::lookup_keys(&queries, keys);

        let format = BlockFormat {
            profile: Profile::Text,
            block_size: block_bytes,
        };
        let prompt_blocks = u32::try_from(keys.len()).unwrap_or(u32::MAX);
        let mut listing = ScoreListBuilder::new(&candidates, None, query, warnings);
        for (content, found) in view.contents().iter().zip(found) {
            let directory = content.directory();
            let scored = |known: &KnownPublisher, blocks| {
                ScoredEndpoint::of_text(known, format, blocks, prompt_blocks)
            };
            let matched = found.iter().filter_map(|found| {
                let (known, source) = directory.holder(found.holder)?;
                (source == Source::Estimated).then(|| scored(known, found.blocks))
            });
            listing.add(content, &directory, matched.collect(), |known| {
                known.estimated.map(|_| scored(known, 0))
            });
        }

        let mut outcome = listing.into_outcome(self.replicas, query, view);
        if keys.is_empty() {
            // The prompt is shorter than a block, so nothing can match.
            outcome.scored_endpoints.clear();
        }
        if query.include_route_keys && query.text_keys.is_none() {
            let mut lists = RouteKeyLists::default();
            lists.add(Profile::Text, block_bytes, keys);
            outcome.answer.route_keys = lists.into_lists();
        }
        outcome.answer.unlisted_blocks = best.as_ref().map(|best| best.unlisted_blocks);
        outcome.answer.prompt_blocks = prompt_blocks;
        outcome
    }
}

/// The base model and adapter that the configuration gives for a name. An empty name means the
/// only configured model, if there is exactly one. An unknown name is returned unchanged.
fn configured_name<'a>(
    catalog: &'a ModelCatalog,
    name: &'a str,
    lora: Option<&'a str>,
) -> Result<(Cow<'a, str>, Option<Cow<'a, str>>), ScoreError> {
    let configured = catalog.models().map(|model| &*model.name);
    let name = match name {
        "" => only(configured).unwrap_or_default(),
        name => name,
    };
    if name.len() > limits::NAME_BYTES {
        return Err(ScoreError::NameTooLong(name.len()));
    }

    let (model, adapter) = match catalog.find(name) {
        Some((found, adapter)) => (&found.name[..], adapter.map(|lora| &lora.name[..])),
        None => (name, None),
    };
    Ok((model.into(), lora.or(adapter).map(Cow::from)))
}
