//! Queries about a model whose engines render prompts differently, or differ in their names.
//!
//! ```text
//!  query ─┬─ as vLLM 0.32 renders it ── those engines' scores ─┬─ one answer
//!         └─ as SGLang 1.0 renders it ─ those engines' scores ─┘
//! ```
//!
//! If a rendering fails for a prompt, its engines are routed by text. If the most common one fails,
//! all engines are. A query of a large pool names only some engines, so a rare rendering gets no
//! tokens from its engines if none of them is named.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::mem::take;
use std::sync::Arc;

use hashbrown::HashSet;
use proto_api::v1::{PrefixTrace, PromptRendering, RouteKeys, ScoreResponse};
use proto_api::{Candidate, Failure, Input, PromptExtent, ScoreQuery, limits};
use proto_model::ATTENTION_ONLY_WEIGHT;
use scorer_prompt::Engine;

use super::answer::{ScoredEndpoint, UnencodedScoreResponse, sort_and_limit};
use super::keys::BlockKeyScheme;
use super::lookup::tie_seed;
use crate::candidates::{CandidateSet, block_sizes};
use crate::engines::{Engines, ModelEngineGroup, Rendering};
use crate::error::ScoreError;
use crate::models::PreparedPrompt;
use crate::resolve::{NO_BLOCKS, ResolvedModelNames, ScoringContext, model_in_body};
use crate::view::{IndexReadView, Warnings};

/// See [`tokenize_short_rest`].
const SHORT_REST_TOKENS: usize = 4096;

/// Bounds the work for one prompt. The smallest parts of a name are left out, with a warning.
const PASSES_MAX: usize = 32;

/// Checking so many names for a filter costs less than finding the queried name in a body.
const CHECKED_NAMES_MAX: usize = 16;

/// The renderings of the engines that a query is about. Empty if one pass without a filter answers it.
pub(crate) fn renderings_for(
    context: &ScoringContext,
    query: &ScoreQuery,
    input: &Input,
) -> Vec<Rendering> {
    let engines = &context.engines;
    let served = engines.served();
    let names = &served.names;
    if query.estimation.is_some() || names.names().next().is_none() {
        return Vec::new();
    }

    let view = IndexReadView::of(&context.replicas);
    let parts_of = |name: &str| names.indexed_parts(name, &view.directories());
    let is_rendered = input.text_bytes().is_some();
    let is_mixed = is_rendered && engines.are_mixed();

    let checks_all_names = query.model.is_empty() && names.names().len() <= CHECKED_NAMES_MAX;
    let needs_filter = |name| ModelEngineGroup::need_filter(&parts_of(name));
    if checks_all_names && !is_mixed && !names.names().any(needs_filter) {
        return Vec::new();
    }

    let name = match query.model.as_str() {
        "" => model_in_body(input).unwrap_or_default(),
        name => name.to_owned(),
    };
    // SGLang takes every name that vLLM takes.
    let rules = Some(Engine::Sglang(None));
    let Ok(target) =
        ResolvedModelNames::of_body(context, &view.directories(), &name, None, false, rules)
    else {
        return Vec::new();
    };

    let parts = parts_of(&target.queried);
    let mut renderings = if ModelEngineGroup::need_filter(&parts) {
        let each = parts
            .iter()
            .flat_map(|part| renderings_of_part(engines, part, is_rendered));
        each.take(PASSES_MAX).collect()
    } else if is_mixed {
        engines.renderings(&target.model).several()
    } else {
        Vec::new()
    };

    let is_about_all = query.best_holders > 0 || query.include_trace || query.candidates.is_empty();
    if !is_about_all && renderings.len() > 1 {
        // A candidate without a port stands for all engines of its host.
        let directories = view.directories();
        let candidates = CandidateSet::new(&query.candidates);
        let known = directories
            .iter()
            .flat_map(|directory| candidates.known(directory));
        let mut addresses: Vec<_> = known.map(|known| known.name.endpoint.address()).collect();
        addresses.extend(query.candidates.iter().map(Candidate::address));

        // If no candidate lists the name, a filter is still needed to leave them out.
        let has_candidate =
            |rendering: &Rendering| addresses.iter().any(|address| rendering.covers(address));
        if renderings.iter().any(has_candidate) {
            renderings.retain(has_candidate);
        }
    }
    renderings
}

fn renderings_of_part(
    engines: &Engines,
    part: &Arc<ModelEngineGroup>,
    is_rendered: bool,
) -> Vec<Rendering> {
    let all = if is_rendered {
        engines.renderings(&part.base)
    } else {
        Arc::default()
    };

    let mut renderings = all.several();
    if renderings.is_empty() {
        renderings.push(Rendering::only(
            engines.rendering_for(&part.base, None),
            all,
        ));
    }
    for rendering in &mut renderings {
        rendering.part = Some(Arc::clone(part));
    }
    renderings
}

/// Counts the tokens after the held prefix, unless they are many. An estimate of the prompt's length
/// errs by more than its renderings differ.
pub(super) fn tokenize_short_rest(prepared: &mut PreparedPrompt) -> Result<(), ScoreError> {
    if let PreparedPrompt::Tokens(prompt) = prepared
        && prompt.text.tokens() <= prompt.text.ids().len() + SHORT_REST_TOKENS
    {
        prompt.tokenize(usize::MAX)?;
    }
    Ok(())
}

/// Drops the plans for block sizes that only another kind of engine has. Other versions count,
/// because a new version has no events at first and may read a shared tier.
pub(super) fn keep_own_block_sizes(
    plans: &mut Vec<BlockKeyScheme>,
    rendering: &Rendering,
    view: &IndexReadView,
    candidates: &CandidateSet<'_>,
    target: &ResolvedModelNames,
) {
    if !rendering.is_one_of_several() {
        return;
    }

    let is_own_kind = |address: &str| rendering.is_kind_at(address);
    let mut sizes = block_sizes(&view.directories(), candidates, &target.stored, is_own_kind);
    if sizes.is_empty() {
        // A trace also asks about the engines that are no candidates.
        let all = CandidateSet::new(&[]);
        sizes = block_sizes(&view.directories(), &all, &target.stored, is_own_kind);
    }
    let configured = target.configured.as_ref();
    sizes.extend(configured.and_then(|model| model.block_size));
    plans.retain(|plan| sizes.contains(&plan.space.block_size));
}

/// Makes one outcome of the results of all renderings.
///
/// A rendering without tokens becomes a warning. If it is the most common one that has a candidate, a
/// query with estimates fails instead, so that its engines are compared by text.
pub(crate) fn merge_renderings<'a>(
    query: &ScoreQuery,
    results: impl Iterator<Item = (&'a Rendering, Result<UnencodedScoreResponse, ScoreError>)>,
) -> Result<UnencodedScoreResponse, ScoreError> {
    let has_candidate = |rendering: &Rendering| {
        let mut addresses = query.candidates.iter().map(Candidate::address);
        query.candidates.is_empty() || addresses.any(|address| rendering.has_engine_at(address))
    };

    let mut outcomes: Vec<(&Rendering, UnencodedScoreResponse)> = Vec::new();
    let mut warnings = Warnings::default();
    let mut first_error = None;
    for (rendering, result) in results {
        match result {
            Ok(outcome) => outcomes.push((rendering, outcome)),
            Err(error) => {
                let failure = Failure::from(&error);
                let is_most_common = has_candidate(rendering)
                    && !outcomes.iter().any(|(earlier, _)| has_candidate(earlier));
                // With `estimates`, no caller would try again for the sake of a trace.
                let is_worth_a_retry =
                    failure.retryable() && (has_candidate(rendering) || !query.estimates);
                if (query.has_estimates() && is_most_common) || is_worth_a_retry {
                    return Err(error);
                }
                let rules = rendering.rules;
                warnings.push(format!(
                    "the engines with {rules} are left out: {}",
                    failure.message
                ));
                first_error.get_or_insert(error);
            }
        }
    }

    if outcomes.len() == PASSES_MAX {
        warnings.push(format!(
            "the model's engines differ in their first names or renderings; only {PASSES_MAX} groups of them are scored"
        ));
    }

    let has_parts = outcomes.len() > 1 && outcomes[0].0.part.is_some();
    let says_no_blocks = |text: &String| text.starts_with(NO_BLOCKS);
    let has_blocks = outcomes
        .iter()
        .any(|(_, outcome)| !outcome.answer.warnings.iter().any(says_no_blocks));

    let named = assign_candidates(query, &outcomes);
    let mut renderings = Vec::new();
    let mut route_keys = Vec::new();
    for ((rendering, outcome), named) in outcomes.iter_mut().zip(named) {
        let own_keys = share_route_keys(take(&mut outcome.answer.route_keys), &mut route_keys);
        renderings.push(describe(rendering, outcome, named, own_keys));
        for text in take(&mut outcome.answer.warnings) {
            if !(has_blocks && says_no_blocks(&text)) {
                warnings.push(text);
            }
        }
    }

    let Some(mut merged) = outcomes
        .into_iter()
        .map(|(_, outcome)| outcome)
        .reduce(combine)
    else {
        return Err(first_error.unwrap_or(ScoreError::ModelMissing));
    };
    if has_parts {
        keep_best_score_of_each(&mut merged.scored_endpoints);
    }
    sort_and_limit(&mut merged.scored_endpoints, query);
    if query.best_holders > 0 {
        keep_best_holders(&mut merged, query);
    }

    merged.answer.renderings = renderings;
    merged.answer.route_keys = route_keys;
    merged.answer.warnings = warnings.into_texts();
    Ok(merged)
}

/// The candidates' addresses for each outcome. Where the stored names differ, several renderings may
/// cover a candidate, and the one whose outcome knows it counts.
fn assign_candidates<'q>(
    query: &'q ScoreQuery,
    outcomes: &[(&Rendering, UnencodedScoreResponse)],
) -> Vec<BTreeSet<&'q str>> {
    let unknown: Vec<HashSet<&str>> = outcomes
        .iter()
        .map(|(_, outcome)| {
            outcome
                .answer
                .unknown_candidates
                .iter()
                .map(String::as_str)
                .collect()
        })
        .collect();

    let mut named = vec![BTreeSet::new(); outcomes.len()];
    for candidate in &query.candidates {
        let is_unknown = |index: &usize| {
            !unknown[*index].is_empty() && unknown[*index].contains(candidate.to_string().as_str())
        };
        let covering =
            (0..outcomes.len()).filter(|index| outcomes[*index].0.covers(candidate.address()));
        if let Some(index) = covering.min_by_key(is_unknown) {
            named[index].insert(candidate.address());
        }
    }
    named
}

/// Finished keys and routes can match in the pass for another stored name too.
fn keep_best_score_of_each(scored_endpoints: &mut Vec<ScoredEndpoint>) {
    scored_endpoints.sort_by(|one, other| other.score.total_cmp(&one.score));

    let mut listed = HashSet::with_capacity(scored_endpoints.len());
    scored_endpoints.retain(|scored| listed.insert(Arc::clone(&scored.publisher)));
}

/// Moves the first list of each format to `shared`, where callers that know no renderings find it.
/// Returns the lists that differ from the shared ones.
fn share_route_keys(lists: Vec<RouteKeys>, shared: &mut Vec<RouteKeys>) -> Vec<RouteKeys> {
    let format = |list: &RouteKeys| (list.profile, list.block_size);

    let mut own = Vec::new();
    for list in lists {
        match shared.iter().find(|other| format(other) == format(&list)) {
            Some(other) if *other == list => {}
            None if shared.len() < limits::ROUTE_KEY_LISTS => shared.push(list),
            _ => own.push(list),
        }
    }
    own
}

fn describe(
    rendering: &Rendering,
    outcome: &UnencodedScoreResponse,
    named: BTreeSet<&str>,
    route_keys: Vec<RouteKeys>,
) -> PromptRendering {
    let listed = outcome
        .scored_endpoints
        .iter()
        .map(|scored| scored.publisher.endpoint.address());
    let addresses: BTreeSet<_> = named.into_iter().chain(listed).collect();

    PromptRendering {
        engine: rendering.rules.to_string(),
        addresses: addresses.into_iter().map(str::to_owned).collect(),
        prompt_tokens: outcome.answer.prompt_tokens,
        prompt_tokens_estimated: outcome.answer.prompt_tokens_estimated,
        token_ids: outcome.answer.token_ids.clone(),
        route_keys,
    }
}

/// The model and the prompt stay those of `first`.
fn combine(
    mut first: UnencodedScoreResponse,
    UnencodedScoreResponse {
        scored_endpoints,
        answer: other,
        ..
    }: UnencodedScoreResponse,
) -> UnencodedScoreResponse {
    first.scored_endpoints.extend(scored_endpoints);

    let answer = &mut first.answer;
    keep_older_freshness(answer, &other);
    answer.unlisted_blocks = answer.unlisted_blocks.max(other.unlisted_blocks);
    if other.prompt_extent() == PromptExtent::UntilMedia {
        answer.set_prompt_extent(PromptExtent::UntilMedia);
    }

    let also_unknown: HashSet<_> = other.unknown_candidates.iter().collect();
    answer
        .unknown_candidates
        .retain(|name| also_unknown.contains(name));

    for (peer, other) in answer.peer_states.iter_mut().zip(&other.peer_states) {
        peer.has_model |= other.has_model;
    }

    // The kind of a peer's engines is not known, so its longest match counts.
    let mut listed = HashSet::new();
    answer.peers.extend(other.peers);
    answer
        .peers
        .sort_by_key(|peer| Reverse(peer.matched_tokens));
    answer
        .peers
        .retain(|peer| listed.insert(peer.cluster.clone()));

    let traces = answer.trace.take().zip(other.trace);
    answer.trace = traces.map(|(one, other)| longer_trace(one, other));
    first
}

/// The trace that knows more of the prompt, with the longer held prefix and the larger blocks.
fn longer_trace(one: PrefixTrace, other: PrefixTrace) -> PrefixTrace {
    let held = |trace: &PrefixTrace| (trace.held_tokens, trace.last_held_key);
    let (held_tokens, last_held_key) = held(&one).max(held(&other));
    let attention_tokens = [one.attention_tokens, other.attention_tokens]
        .into_iter()
        .filter(|tokens| *tokens > held_tokens)
        .fold(0, u32::max);
    let obstacle = one.obstacle.max(other.obstacle);
    let block_size = one.block_size.max(other.block_size);

    let known = |trace: &PrefixTrace| (trace.held_tokens.max(trace.past_tokens), trace.block_size);
    PrefixTrace {
        held_tokens,
        last_held_key,
        attention_tokens,
        hybrid: one.hybrid || other.hybrid,
        obstacle,
        block_size,
        ..std::cmp::max_by_key(one, other, known)
    }
}

/// An answer must not be older than it reports.
fn keep_older_freshness(answer: &mut ScoreResponse, other: &ScoreResponse) {
    answer.revision = answer.revision.min(other.revision);
    answer.age_ms = answer.age_ms.max(other.age_ms);

    for (store, other) in answer.stores.iter_mut().zip(&other.stores) {
        store.revision = store.revision.min(other.revision);
        store.age_ms = store.age_ms.max(other.age_ms);
    }
}

/// Each rendering has brought as many best holders as were asked for. Ties go to named candidates, and
/// then by the query's seed, as within one rendering.
fn keep_best_holders(
    UnencodedScoreResponse {
        scored_endpoints,
        answer,
        ..
    }: &mut UnencodedScoreResponse,
    query: &ScoreQuery,
) {
    let candidates = CandidateSet::new(&query.candidates);
    let is_named =
        |scored: &ScoredEndpoint| candidates.matching(&scored.publisher).next().is_some();
    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    let seed = tie_seed(query);
    let tie = |scored: &ScoredEndpoint| {
        (
            !is_named(scored),
            hasher.hash_one((seed, &scored.publisher.endpoint)),
        )
    };

    let worth = |scored: &ScoredEndpoint| {
        scored.weighted_hit + ATTENTION_ONLY_WEIGHT * f64::from(scored.attention_only_tokens())
    };

    let mut ranked: Vec<_> = scored_endpoints
        .iter()
        .map(|scored| (scored, tie(scored)))
        .collect();
    ranked.sort_by(|(one, one_tie), (other, other_tie)| {
        let by_worth = worth(other).total_cmp(&worth(one));
        by_worth.then(one_tie.cmp(other_tie))
    });

    // Of equal scores, `min_by` takes the first.
    let ranked = ranked.into_iter().map(|(scored, _)| scored);
    let best_hit = ranked.clone().min_by(|a, b| b.score.total_cmp(&a.score));
    let mut best = HashSet::new();
    for scored in best_hit.into_iter().chain(ranked) {
        if best.len() < query.best_holders {
            best.insert(scored.publisher.endpoint.clone());
        }
    }

    let further = CandidateSet::new(&query.further_holders);
    scored_endpoints.retain(|scored| {
        let is_kept = best.contains(&scored.publisher.endpoint)
            || is_named(scored)
            || further.matching(&scored.publisher).next().is_some();
        if !is_kept {
            answer.unlisted_blocks = answer.unlisted_blocks.max(Some(scored.held.matched));
        }
        is_kept
    });
}
