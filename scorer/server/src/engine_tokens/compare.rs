//! Compares a sampled request's token ids with an engine's.

use std::sync::Arc;
use std::time::Duration;

use proto_api::{Input, PromptExtent, ScoreQuery};
use proto_model::TokenId;
use tokio::time::Instant;

use super::asking::{EngineTokenizeJob, EngineTokenizeReason, EngineTokenizer};
use crate::engines::{EngineAddressAndVersion, Rendering, TokenMismatch, template_of};
use crate::scoring::UnencodedScoreResponse;

/// How long a comparison goes on to further engines.
const TRY_TIME: Duration = Duration::from_secs(15);

/// Compares the token ids of an answered request with an engine's, in the background.
pub(crate) fn compare_tokens(
    tokenizer: &Arc<EngineTokenizer>,
    query: &Arc<ScoreQuery>,
    rendering: Option<&Rendering>,
    input: Input,
    outcome: &UnencodedScoreResponse,
    ours: Vec<TokenId>,
) {
    let engines = tokenizer.engines();
    let model = outcome.answer.model.clone();
    let Some(Ok(loaded)) = engines.models.library().known(&model) else {
        return;
    };
    let Some(engine_query) = EngineTokenizeJob::new(
        tokenizer,
        query,
        rendering,
        &input,
        EngineTokenizeReason::Comparison,
    ) else {
        return engines.comparisons.count("unanswered");
    };
    let rendered_as = engines.rendering_for(&model, rendering);
    let api = input.kind();
    let extent = outcome.answer.prompt_extent();
    let engines = Arc::clone(engines);

    tokio::spawn(async move {
        let comparisons = &engines.comparisons;
        let Some(_permit) = comparisons.try_begin() else {
            return;
        };
        let Some(prompt) = engine_query.read(input).await else {
            return;
        };

        let answer = engine_query.ask(&prompt, Instant::now() + TRY_TIME).await;
        let Some((client, mut theirs)) = answer else {
            return comparisons.count("unanswered");
        };
        let version = client.version().await.unwrap_or_default();
        if version.has_version() && !rendered_as.rules.has_version() {
            // The scorer is about to switch to this version's rendering rules.
            return;
        }
        if extent == PromptExtent::UntilMedia {
            // Only the engine knows the tokens from the first multimodal item on.
            theirs.ids.truncate(ours.len());
        }

        let identified = EngineAddressAndVersion::new(client.address(), version);
        let template = template_of(&engines.models, &model, &loaded);
        match TokenMismatch::first(&ours, &theirs.ids, identified, template) {
            None => comparisons.count("same"),
            Some(difference) => {
                comparisons.count("different");
                let agreement = &engines.agreement;
                agreement.note_differing_sample(&model, rendered_as, api, difference);
            }
        }
    });
}
