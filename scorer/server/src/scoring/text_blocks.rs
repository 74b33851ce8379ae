//! Answers a query with `estimation` alone, from the routes that its caller has recorded for equal
//! blocks of text. It needs no tokenizer, chat template or KV events.
//!
//! ```text
//!  body ─▶ plain bytes ─▶ text keys ─▶ lookup among estimated holders ─▶ scores
//! ```
//! All scorers must compute the same keys for a prompt. A model's name is therefore resolved by the
//! configuration alone: the names that endpoints have announced change over time.

use std::borrow::Cow;

use proto_api::v1::Profile;
use proto_api::{Estimation, Input, ScoreQuery, limits};
use proto_model::{PromptExtras, TextKeySpace};
use scorer_prompt::Budget;
use scorer_replica::Replicas;

use super::answer::UnencodedScoreResponse;
use super::estimates::look_up_routes;
use super::keys::RouteKeyLists;
use super::lookup::BestHolderSelector;
use crate::error::ScoreError;
use crate::models::{ModelCatalog, Models};
use crate::resolve::only;
use crate::settings::Weights;
use crate::view::IndexReadView;

pub(super) struct TextBlockEstimator<'a> {
    pub(super) models: &'a Models,
    pub(super) replicas: &'a Replicas,
    pub(super) weights: &'a Weights,
}

impl TextBlockEstimator<'_> {
    pub(super) fn estimate(
        &self,
        input: Input,
        query: &ScoreQuery,
        estimation: Estimation,
        budget: &Budget,
    ) -> Result<UnencodedScoreResponse, ScoreError> {
        let max_bytes = u64::from(estimation.block_bytes) * u64::from(estimation.max_blocks);
        let max_bytes = usize::try_from(max_bytes).unwrap_or(usize::MAX);
        let (plain, extent) =
            self.models
                .prompts()
                .plain(input, &query.document, max_bytes, budget)?;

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

        let view = IndexReadView::of(self.replicas);
        let best = BestHolderSelector::new(query, None, self.weights)
            .map(|best| best.look_up_keys(&view, &keys).into_candidates());
        let named = best
            .as_ref()
            .map_or(&query.candidates, |best| &best.candidates);
        let block_bytes = estimation.block_bytes;
        let mut outcome = look_up_routes(self.replicas, view, query, named, &keys, block_bytes);

        if query.include_route_keys {
            let mut lists = RouteKeyLists::default();
            lists.add(Profile::Text, block_bytes, &keys);
            outcome.answer.route_keys = lists.into_lists();
        }
        outcome.answer.unlisted_blocks = best.as_ref().map(|best| best.unlisted_blocks);
        outcome.answer.prompt_blocks = keys.len() as u32;
        outcome.answer.set_prompt_extent(extent);
        outcome.answer.model = model.into_owned();
        outcome.answer.lora = lora.map(Cow::into_owned);
        Ok(outcome)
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
