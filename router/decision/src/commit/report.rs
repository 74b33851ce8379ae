//! A decision as scorers get it, for `kvatlas why` and `kvatlas report`. It contains no prompt, and no
//! header but the request's id and tenant.

use std::time::{Duration, UNIX_EPOCH};

use common_openai::{ApiPath, BodyMemberName, RefusedKind, truncated};
use pool_load::Policy;
use proto_api::v1;
use tokio::time::Instant;

use super::{Decision, Requester};
use crate::admit::AdmittedRequest;
use crate::choose::{Choice, ComparedEndpoint};

/// What is reported of a request that is refused.
pub(crate) struct RefusedRequestSummary {
    request_id: String,
    /// Empty until the request has been admitted.
    model: String,
    requester: Requester,
    arrived: Instant,
    pub(crate) has_objective: bool,
}

impl RefusedRequestSummary {
    pub(crate) fn new(request_id: &str, requester: Requester, arrived: Instant) -> Self {
        Self {
            request_id: truncated(request_id).to_owned(),
            model: String::new(),
            requester,
            arrived,
            has_objective: false,
        }
    }

    pub(crate) fn note_admitted(&mut self, request: &AdmittedRequest<'_>) {
        truncated(request.model()).clone_into(&mut self.model);
        self.requester.read_body(request);
    }

    /// A request that is at fault itself says nothing about the objective.
    pub(super) fn misses_objective_by(&self, kind: RefusedKind) -> bool {
        self.has_objective && matches!(kind.status(), 429 | 500..)
    }

    /// For the report of a request that no step has refused.
    pub(crate) fn take_requester(&mut self) -> Requester {
        std::mem::take(&mut self.requester)
    }
}

pub(super) fn refusal(request: RefusedRequestSummary, kind: RefusedKind) -> v1::Decision {
    let result = v1::DecisionResult {
        status: Some(kind.status().into()),
        complete: true,
        duration_us: Some(micros(request.arrived.elapsed())),
        refusal: Some(kind.label().to_owned()),
        objective_met: request.misses_objective_by(kind).then_some(false),
        ..Default::default()
    };

    v1::Decision {
        request_id: request.request_id,
        decided_at_ms: now_ms(),
        model: request.model,
        key: request.requester.key,
        tenant: request.requester.tenant,
        conversation: request.requester.conversation,
        reason: "refused".to_owned(),
        result: Some(result),
        ..Default::default()
    }
}

pub(super) fn decision(
    decision: &Decision<'_>,
    requester: Requester,
    policy: &Policy,
) -> v1::Decision {
    let Decision {
        request,
        prompt,
        eligible,
        choice,
        took,
    } = decision;
    let considered = &choice.decode.considered;
    let speed = considered
        .first()
        .map(|chosen| chosen.candidate.in_flight.speed);
    let exact_score = exact_score(decision);
    let computing_score = prompt.holdings.of(choice.computing().placement());

    v1::Decision {
        request_id: truncated(&request.route.request_id).to_owned(),
        decided_at_ms: now_ms(),
        model: truncated(request.model()).to_owned(),
        key: requester.key,
        tenant: requester.tenant,
        conversation: requester.conversation,
        mode: prompt.mode.as_str().to_owned(),
        fallback: prompt.fallback.map(|reason| reason.as_str().to_owned()),
        reason: choice.decode.reason.as_str().to_owned(),
        prompt_tokens: choice.decode.prompt_tokens,
        decision_us: micros(*took),
        scoring_us: prompt.scoring.map(micros),
        queue_us: request.queue_time().map(micros),
        prefill: choice
            .prefill
            .as_ref()
            .map(|prefill| prefill.engine().to_string()),
        source: choice.source().map(|source| source.engine.to_string()),
        fetched_tokens: choice.source().map_or(0, |source| source.tokens),
        eligible: (eligible.decode.len() + eligible.unlisted) as u32,
        token_seconds: speed.unwrap_or_default().token_seconds(policy) as f32,
        prediction: comparable_prediction(decision),
        marks: request.hashes.checkpoints.clone(),
        trace: prompt.trace.encoded(),
        has_exact_events: exact_score.is_some(),
        exact: exact_score.is_some_and(|score| is_predicted_by_events(score, choice)),
        learning: computing_score.is_some_and(v1::EndpointScore::is_being_learnt),
        several_samples: request
            .parsed
            .text()
            .is_some_and(|(text, fields)| fields.has_several_samples(text)),
        block_size: block_size_by_metrics(choice).unwrap_or(0),
        endpoints: considered.iter().map(considered_endpoint).collect(),
        ..Default::default()
    }
}

/// What the endpoint that computes the prompt holds of it, if a complete index tells for all its tokens.
fn exact_score<'a>(decision: &'a Decision<'_>) -> Option<&'a v1::EndpointScore> {
    let Decision { prompt, choice, .. } = decision;
    let computing = choice
        .prefill
        .as_ref()
        .unwrap_or(&choice.decode)
        .placement();
    let score = prompt.holdings.of(computing)?;
    let obstacle = prompt.trace.obstacle();

    let is_exact = prompt.is_exact()
        && !has_extra_key(decision.request)
        && obstacle != v1::prefix_trace::Obstacle::SeveralPrompts
        && score.is_complete()
        && !prompt.holdings.is_rank_unknown(computing);
    is_exact.then_some(score)
}

/// Otherwise the prediction is a bound, or counts on a fetch or on a prompt that is still on its way.
fn is_predicted_by_events(score: &v1::EndpointScore, choice: &Choice) -> bool {
    let predicted = choice.computing().predicted_tokens().unwrap_or(0);
    score.predicts_exactly()
        && score.speculative_tokens == 0
        && predicted <= score.reusable_tokens
        && choice.source().is_none()
}

/// SGLang's events omit this field, although it separates caches as a salt does.
pub(super) fn has_extra_key(request: &AdmittedRequest<'_>) -> bool {
    request.parsed.member(BodyMemberName::ExtraKey).is_some()
}

fn block_size_by_metrics(choice: &Choice) -> Option<u32> {
    let sample = choice.computing().engine().last_load()?;
    Some(sample.served?.caching?.block_size)
}

fn considered_endpoint(considered: &ComparedEndpoint) -> v1::ConsideredEndpoint {
    let ComparedEndpoint {
        address,
        candidate,
        cost,
        peer,
    } = considered;

    v1::ConsideredEndpoint {
        address: address.to_string(),
        cached_tokens: candidate.reusable_tokens,
        attention_only_tokens: candidate.attention_only_tokens,
        wait: cost.wait as f32,
        compute: cost.compute as f32,
        decode: cost.decode as f32,
        displace: cost.displace as f32,
        requests: candidate.in_flight.requests,
        waiting: candidate.load.map(|load| load.waiting),
        running: candidate.load.map(|load| load.running),
        peer: peer.clone(),
    }
}

/// Scorers compare a prediction with the engine's own count of cached tokens. That count says nothing
/// about the index if another engine has helped with the prompt.
fn comparable_prediction(decision: &Decision<'_>) -> Option<v1::Prediction> {
    let Decision {
        request,
        prompt,
        choice,
        ..
    } = decision;
    if prompt.fallback.is_some() || choice.prefill.is_some() || choice.source().is_some() {
        return None;
    }

    // SGLang may keep these requests apart from others with the same tokens, and the scorer cannot know.
    if request.parsed.is_multimodal() || has_extra_key(request) {
        return None;
    }

    let placement = choice.decode.placement();
    let holdings = &prompt.holdings;
    let score = holdings.of(placement)?;

    // The index lacks a rank that has published nothing yet.
    let sample = choice.decode.engine().last_load();
    let has_ranks = sample.is_some_and(|sample| sample.ranks.len() > 1);
    let several_ranks =
        holdings.is_rank_unknown(placement) || (has_ranks && placement.rank.is_none());
    let mut prediction = prediction(
        request.parsed.path,
        score,
        holdings.keys(placement),
        several_ranks,
    )?;

    // Scorers judge their tokenizer only by the predictions that name an API. They cannot see an adapter
    // in `lora_path`, which may have been replaced under its name.
    let adapter = request.parsed.member(BodyMemberName::Adapter);
    if has_token_ids(request) || adapter.is_some_and(|name| name != "null") {
        prediction.api.clear();
    }
    Some(prediction)
}

/// Whether the client has tokenized the prompt itself.
fn has_token_ids(request: &AdmittedRequest<'_>) -> bool {
    let is_list_of_numbers = |member| {
        let json = request
            .parsed
            .text()
            .and_then(|(text, fields)| text.get(fields.at(member)?));
        let mut bytes = json.into_iter().flatten();
        bytes.next() == Some(&b'[')
            && bytes
                .find(|byte| **byte != b'[' && !byte.is_ascii_whitespace())
                .is_some_and(u8::is_ascii_digit)
    };

    request.route.tokens.is_some()
        || is_list_of_numbers(BodyMemberName::Prompt)
        || is_list_of_numbers(BodyMemberName::TokenIds)
}

/// What an endpoint's events say of a prompt with these `keys`. `None` unless it has sent events.
fn prediction(
    path: ApiPath,
    score: &v1::EndpointScore,
    keys: Option<&v1::RouteKeys>,
    several_ranks: bool,
) -> Option<v1::Prediction> {
    let api = match path {
        ApiPath::Chat => "chat",
        ApiPath::Completion => "completion",
        ApiPath::Responses => "responses",
        ApiPath::Messages => "messages",
        _ => return None,
    };
    if score.trust() == v1::Trust::Estimated {
        return None;
    }

    let confirmed_tokens = score
        .reusable_tokens
        .saturating_sub(score.speculative_tokens);
    let confirmed_blocks = confirmed_tokens.checked_div(score.block_size)? as usize;
    let next_key = keys.and_then(|list| list.keys.get(confirmed_blocks).copied());

    Some(v1::Prediction {
        api: api.to_owned(),
        confirmed_tokens,
        block_size: score.block_size,
        next_key,
        exact: score.is_proven_complete(),
        several_ranks,
    })
}

fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |now| now.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prediction_excludes_speculative_tokens() {
        let score = v1::EndpointScore {
            reusable_tokens: 48,
            speculative_tokens: 32,
            block_size: 16,
            trust: v1::Trust::Exact.into(),
            ..Default::default()
        };
        let keys = v1::RouteKeys {
            block_size: 16,
            keys: vec![7, 8, 9],
            ..Default::default()
        };

        let found = prediction(ApiPath::Messages, &score, Some(&keys), false).unwrap();

        assert_eq!((found.confirmed_tokens, found.next_key), (16, Some(8)));
        assert!(found.exact && found.api == "messages");
    }
}
