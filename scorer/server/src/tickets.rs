//! The ticket of a `Score` call. It carries what the call has found to the scorer that gets the report.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use proto_api::v1::prefix_trace::Obstacle;
use proto_api::v1::{EndpointScore, EventCoverage, ScoreTicket, TicketEndpoint};
use proto_api::{Failure, FallbackReason, PromptExtent, ReplicaState, ScoreQuery};

use crate::prompt_text::PromptText;
use crate::scoring::{ScoredEndpoint, UnencodedScoreResponse};

/// The results that a ticket has by name.
pub(crate) const ENDPOINTS_MAX: usize = 32;

/// `outcome` must have its estimates and its trace. `is_cut` says that it may leave engines out.
pub(crate) fn issue(
    query: &ScoreQuery,
    text: PromptText,
    outcome: &UnencodedScoreResponse,
    is_cut: bool,
    took: Duration,
) -> String {
    let answer = &outcome.answer;
    let has_tokens = answer.no_tokens.is_none() && query.estimation.is_none();
    let fallback = match &answer.no_tokens {
        Some(error) => Some(FallbackReason::of(&Failure::from(error.clone()))),
        None => {
            (answer.prompt_extent() == PromptExtent::UntilMedia).then_some(FallbackReason::Media)
        }
    };

    // Otherwise no endpoint's events say all about this request.
    let is_whole = answer.prompt_extent() == PromptExtent::Whole
        && answer.state() == ReplicaState::Live
        && !text.facts.has_extra_key
        && answer
            .trace
            .as_ref()
            .is_none_or(|trace| trace.obstacle() != Obstacle::SeveralPrompts);
    let endpoint = |scored: &ScoredEndpoint| {
        ticket_endpoint(scored.identity().with(scored.without_identity()), is_whole)
    };

    let listed = &outcome.scored_endpoints;
    let (named, rest) = listed.split_at(listed.len().min(ENDPOINTS_MAX));
    let lists_all = !is_cut && !query.candidates.is_empty() && answer.unknown_candidates.is_empty();
    let is_like_all = |first: &&ScoredEndpoint| {
        rest.iter().all(|other| {
            other.is_like(first) && other.is_proven_complete() == first.is_proven_complete()
        })
    };
    let others = rest.first().filter(|_| lists_all).filter(is_like_all);

    let ticket = ScoreTicket {
        number: rand::random(),
        request_id: query.request_id.clone(),
        decided_at_ms: now_ms(),
        model: text.facts.model,
        fallback: fallback.map(|reason| reason.as_str().to_owned()),
        prompt_tokens: answer.prompt_tokens.max(answer.estimated_prompt_tokens),
        scoring_us: took.as_micros() as u64,
        eligible: query.candidates.len() as u32,
        conversation: text.facts.conversation,
        marks: text.facts.checkpoints,
        several_samples: text.facts.has_several_samples,
        has_tokens,
        trace: answer.trace.clone(),
        text_keys: text.keys.into_iter().map(|key| key.0).collect(),
        endpoints: named.iter().map(endpoint).collect(),
        others: others.map(|scored| TicketEndpoint {
            cluster: String::new(),
            address: String::new(),
            rank: 0,
            ..endpoint(scored)
        }),
    };
    STANDARD.encode(ticket.encoded())
}

/// `None` unless the text is a ticket. Its content is the caller's, and may be anything.
pub(crate) fn read(text: &str) -> Option<ScoreTicket> {
    let bytes = STANDARD.decode(text.trim()).ok()?;
    ScoreTicket::decoded(bytes.into()).filter(|ticket| ticket.decided_at_ms > 0)
}

pub(crate) fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |now| now.as_millis() as u64)
}

fn ticket_endpoint(score: EndpointScore, is_whole: bool) -> TicketEndpoint {
    let coverage = if score.is_being_learnt() {
        EventCoverage::Learning
    } else if !is_whole || !score.is_proven_complete() {
        EventCoverage::Unspecified
    } else if score.predicts_exactly() && score.speculative_tokens == 0 {
        EventCoverage::Exact
    } else {
        EventCoverage::Complete
    };

    TicketEndpoint {
        rank: score.rank,
        reusable_tokens: score.reusable_tokens,
        estimated_tokens: score.estimated_tokens,
        estimated_blocks: score.estimated_blocks,
        attention_only_tokens: score.attention_only_tokens(),
        coverage: coverage.into(),
        cluster: score.cluster,
        address: score.address,
    }
}
