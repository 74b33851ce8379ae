//! Prepares a query's input for computing block keys: parses it, resolves the model, renders the
//! chat template and tokenizes.

use proto_api::{Input, ScoreQuery};
use proto_model::PromptExtras;
use scorer_prompt::{Budget, Engine};

use crate::engines::Rendering;
use crate::error::ScoreError;
use crate::inbox::{ResolvedPrompt, UnresolvedPrompt};
use crate::models::{ParsedInput, PreparedPrompt};
use crate::resolve::{ResolvedModelNames, ScoringContext};
use crate::view::IndexReadView;

/// Reads the input, resolves its model and rules, and sets the prompt up for tokenising. After an
/// error, `unread` has the input if it is worth another try.
pub(crate) fn prepare(
    context: &ScoringContext,
    input: Input,
    query: &ScoreQuery,
    rendering: Option<&Rendering>,
    budget: &Budget,
    unread: &mut Option<Input>,
) -> Result<(ResolvedModelNames, Engine, PreparedPrompt), ScoreError> {
    *unread = input.is_body().then(|| input.clone());
    if query.has_estimates() && input.is_body() {
        fail_early_without_tokenizer(context, &input, &query.model, rendering)?;
    }

    let selects_adapter = !matches!(input, Input::Responses(_));
    let parsed = context
        .models
        .prompts()
        .parse(input, &query.document, budget)?;
    let target =
        match ResolvedModelNames::of_query(context, query, rendering, &parsed, selects_adapter) {
            Ok(target) => target,
            Err(error) => {
                *unread = unread.take().or_else(|| parsed.into_plain_input());
                return Err(error);
            }
        };
    if let ParsedInput::Text(text) = &parsed
        && !context.models.is_loaded(&target.model)
    {
        *unread = Some(Input::Text(text.clone()));
    }

    let rules = match parsed {
        // No rules apply to these, so they need not wait for the library's lock.
        ParsedInput::Tokens(_) | ParsedInput::Keys(_) => Engine::default(),
        _ => context.engines.rules_for(&target.model, rendering),
    };

    let PromptExtras {
        lora: _,
        items,
        salt,
    } = &query.extras;
    let extras = PromptExtras {
        lora: target.lora.clone(),
        items: items.clone(),
        salt: salt.as_ref().or_else(|| parsed.salt()).cloned(),
    };
    let mut prepared = context
        .models
        .prompts()
        .prepare(&target.model, rules, parsed, extras, budget)
        .map_err(|error| match &*unread {
            // A chat's members are read only here, by the engine's rules.
            Some(Input::Chat(body) | Input::Responses(body) | Input::Messages(body)) => {
                error.or_misplaced(body)
            }
            _ => error,
        })?;

    let needs_all_tokens = !query.held_prefix_only || query.include_token_ids;
    if needs_all_tokens && let PreparedPrompt::Tokens(prompt) = &mut prepared {
        prompt.tokenize(usize::MAX)?;
    }
    Ok((target, rules, prepared))
}

pub(crate) fn read_again(
    context: &ScoringContext,
    prompt: &UnresolvedPrompt,
) -> Result<ResolvedPrompt, ScoreError> {
    let UnresolvedPrompt { query, rendering } = prompt;
    let (target, _, prepared) = prepare(
        context,
        query.input.clone(),
        query,
        rendering.as_ref(),
        &Budget::Unlimited,
        &mut None,
    )?;
    Ok(ResolvedPrompt { target, prepared })
}

/// Fails before the body is parsed, because an estimate does not need it.
fn fail_early_without_tokenizer(
    context: &ScoringContext,
    input: &Input,
    model: &str,
    rendering: Option<&Rendering>,
) -> Result<(), ScoreError> {
    if model.is_empty() || context.models.is_loaded(model) {
        return Ok(());
    }

    let view = IndexReadView::of(&context.replicas);
    let rules = rendering.map(|rendering| rendering.rules);
    let target =
        ResolvedModelNames::of_body(context, &view.directories(), model, None, false, rules)?;
    let target = target.within(context, rendering);
    // A completion may bring its token ids.
    if !matches!(input, Input::Completion(_)) {
        let rules = context.engines.rules_for(&target.model, rendering);
        context.models.prompts().model(&target.model, rules)?;
    }
    Ok(())
}
