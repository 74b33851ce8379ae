//! Finds out whether a request continues a cached conversation, or needs room in the KV caches for a new
//! context.

use std::sync::Arc;

use common_engine::EngineKind;
use pool_monitor::Engine;
use proto_api::FallbackReason;
use router_cost::{Candidate, ConversationHash, ConversationToAdmit};

use super::cached_prefix::CachedPrefixEstimator;
use super::ranks;
use crate::admit::AdmittedRequest;
use crate::memory::PickerMemory;
use crate::prefix::ScoredPrompt;

/// `None` if one of `engines` still has the conversation's context.
pub(super) fn find(
    memory: &PickerMemory,
    request: &AdmittedRequest<'_>,
    prompt: &ScoredPrompt,
    engines: &[&Arc<Engine>],
) -> Option<ConversationToAdmit> {
    let conversation = ConversationHash(request.hashes.conversation?);

    // A picker without scorers does not hear of the others' conversations, and would hold their turns back.
    if prompt.scoring.is_none() && prompt.fallback.is_some_and(is_outage) {
        return None;
    }

    // A request need not wait for an engine's refusal.
    let model = request.model();
    let refuses = |engine: &&Arc<Engine>| {
        let lacks_model = engine.lists(model) == Some(false) && !engine.loads_on_demand(model);
        let is_too_long = |context| prompt.counted_tokens > context;
        (lacks_model && engine.kind() == Some(EngineKind::Vllm))
            || engine.context(model).is_some_and(is_too_long)
    };
    if engines.iter().all(refuses) {
        return None;
    }

    let route = ranks::route_of(request.parsed.path);
    let mut targets = Vec::new();
    for engine in engines {
        targets.extend(ranks::targets(engine, &prompt.holdings, route));
    }
    let mut candidates = vec![Candidate::default(); targets.len()];
    let prefixes = CachedPrefixEstimator::new(prompt, &request.hashes, &memory.prefixes);
    prefixes.apply(&targets, &mut candidates);

    // A hybrid model's context has not been evicted just because this turn branches off before its state.
    let cached = candidates.iter().map(Candidate::matched_tokens);
    let new_context = ConversationToAdmit {
        prompt_tokens: prompt.prompt_tokens,
        cached_tokens: cached.max()?,
        priority: request.parsed.model.priority,
    };

    // Where scorers could not score this prompt, nothing shows that its context has been evicted.
    let is_unscored = prompt.fallback.is_some() && prompt.scoring.is_none();
    let mut turn = new_context;
    if is_unscored {
        turn.cached_tokens = turn.prompt_tokens;
    }

    let records = memory.in_flight.lock();
    let with_load = |engine: &&Arc<Engine>| (engine.id, engine.load().map(|sample| sample.load));
    let found = records
        .ledger
        .new_context(engines.iter().map(with_load), conversation, turn)?;

    Some(ConversationToAdmit {
        cached_tokens: found.cached_tokens.min(new_context.cached_tokens),
        ..found
    })
}

fn is_outage(reason: FallbackReason) -> bool {
    matches!(
        reason,
        FallbackReason::NoScorer
            | FallbackReason::LeftOut
            | FallbackReason::Unavailable
            | FallbackReason::Stale
    )
}
