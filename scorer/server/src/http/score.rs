//! `POST /v1/score`: the gRPC call in JSON, with the same fields and checks.

use axum::body::Bytes;
use axum::extract::State;
use axum::response::Response;
use proto_api::v1::block_keys::Form;
use proto_api::v1::score_request::Input;
use proto_api::v1::{BlockKeys, Estimation, MediaItem, MediumWeights, ScoreRequest, TokenIds};
use proto_api::{EndpointScore, Failure, FailureKind, RouteKeys, ScoreAnswer, ScoreQuery};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::Http;
use super::json::{self, HashNumber, HttpFailure, ReceivedBody, StandingJson};
use crate::metrics::Rpc;

pub(super) async fn score(
    State(http): State<Http>,
    body: ReceivedBody,
) -> Result<Response, HttpFailure> {
    let request = json::read(body, "tokens", ScoreJson::read)??;
    let request_id = request.request_id.clone();
    let estimated = request.estimation.is_some();
    let query = ScoreQuery::try_from(request).map_err(Into::into);
    let outcome = http.scorer.score(Rpc::HttpScore, query, None).await?;
    let answer = outcome.into_answer();
    json::ok_response(&AnswerJson::new(&request_id, estimated, &answer))
}

/// Fields as in `kvatlas.v1.ScoreRequest`. Request bodies are embedded as JSON objects.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ScoreJson<'a> {
    request_id: String,
    model: String,
    text: Option<String>,
    #[serde(borrow)]
    chat: Option<&'a RawValue>,
    #[serde(borrow)]
    completion: Option<&'a RawValue>,
    #[serde(borrow)]
    responses: Option<&'a RawValue>,
    #[serde(borrow)]
    messages: Option<&'a RawValue>,
    tokens: Option<Vec<u32>>,
    keys: Option<KeysJson>,
    lora: Option<String>,
    cache_salt: Option<String>,
    items: Vec<MediaItem>,
    candidates: Vec<String>,
    weights: Option<MediumWeights>,
    limit: u32,
    include_unmatched: bool,
    include_token_ids: bool,
    include_route_keys: bool,
    estimation: Option<Estimation>,
    held_prefix_only: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeysJson {
    values: Vec<HashNumber>,
    #[serde(default)]
    block_size: u32,
    form: FormJson,
    #[serde(default)]
    prompt_tokens: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum FormJson {
    Key,
    Rolling,
    Local,
}

impl ScoreJson<'_> {
    /// Builds the protobuf message, which is then validated like one received by gRPC. `tokens` are
    /// the ids that were taken out of the body.
    fn read(
        body: &Bytes,
        tokens: Option<Vec<u32>>,
    ) -> serde_json::Result<Result<ScoreRequest, Failure>> {
        let mut read: ScoreJson<'_> = serde_json::from_slice(body)?;
        read.tokens = tokens.or(read.tokens);
        Ok(read.into_request(body))
    }

    fn into_request(self, body: &Bytes) -> Result<ScoreRequest, Failure> {
        // Long prompts are not copied.
        let raw = |part: &RawValue| body.slice_ref(part.get().as_bytes());
        let inputs = [
            self.text.map(Input::Text),
            self.chat.map(|body| Input::Chat(raw(body))),
            self.completion.map(|body| Input::Completion(raw(body))),
            self.responses.map(|body| Input::Responses(raw(body))),
            self.messages.map(|body| Input::Messages(raw(body))),
            self.tokens.map(|ids| Input::Tokens(TokenIds { ids })),
            self.keys.map(|keys| Input::Keys(keys.into())),
        ];
        let mut inputs = inputs.into_iter().flatten();
        let input = inputs.next();
        if inputs.next().is_some() {
            let text = "several inputs are set; set one of text, chat, completion, responses, \
                        messages, tokens, keys";
            return Err(Failure::of_field(
                FailureKind::InvalidArgument,
                "input",
                text,
            ));
        }
        Ok(ScoreRequest {
            request_id: self.request_id,
            model: self.model,
            input,
            lora: self.lora,
            cache_salt: self.cache_salt,
            items: self.items,
            candidates: self.candidates,
            weights: self.weights,
            limit: self.limit,
            include_unmatched: self.include_unmatched,
            include_token_ids: self.include_token_ids,
            include_route_keys: self.include_route_keys,
            estimation: self.estimation,
            held_prefix_only: self.held_prefix_only,
        })
    }
}

impl From<KeysJson> for BlockKeys {
    fn from(keys: KeysJson) -> Self {
        let form = match keys.form {
            FormJson::Key => Form::Key,
            FormJson::Rolling => Form::Rolling,
            FormJson::Local => Form::Local,
        };
        Self {
            values: keys.values.into_iter().map(|hash| hash.0).collect(),
            block_size: keys.block_size,
            form: form.into(),
            prompt_tokens: keys.prompt_tokens,
        }
    }
}

/// Fields as in `kvatlas.v1.ScoreResponse`.
#[derive(Serialize)]
struct AnswerJson<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    request_id: &'a str,
    model: &'a str,
    lora: Option<&'a str>,
    prompt_tokens: Option<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    prompt_tokens_estimated: bool,
    endpoints: Vec<EndpointJson<'a>>,
    revision: u64,
    age_ms: u64,
    state: &'static str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stores: Vec<StandingJson<'a>>,
    warnings: &'a [String],
    unknown_candidates: &'a [String],
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    token_ids: &'a [u32],
    #[serde(skip_serializing_if = "Vec::is_empty")]
    route_keys: Vec<RouteKeysJson>,
    /// Only with estimation.
    #[serde(skip_serializing_if = "Option::is_none")]
    prompt_blocks: Option<u32>,
    prompt_extent: &'static str,
}

#[derive(Serialize)]
struct RouteKeysJson {
    profile: String,
    block_size: u32,
    /// As text: JSON numbers of many languages end at 2^53.
    keys: Vec<String>,
}

#[derive(Serialize)]
struct EndpointJson<'a> {
    cluster: &'a str,
    address: &'a str,
    rank: u32,
    matched_blocks: u32,
    matched_tokens: u32,
    reusable_tokens: u32,
    by_medium: TierTokensJson,
    score: f64,
    trust: &'static str,
    incarnation: u64,
    block_size: u32,
    profile: String,
    last_event_us: u64,
    speculative_tokens: u32,
}

#[derive(Serialize)]
struct TierTokensJson {
    gpu: u32,
    cpu: u32,
    disk: u32,
    remote: u32,
}

impl<'a> AnswerJson<'a> {
    fn new(request_id: &'a str, estimated: bool, answer: &'a ScoreAnswer) -> Self {
        Self {
            request_id,
            model: &answer.model,
            lora: answer.lora.as_deref(),
            prompt_tokens: answer.prompt_tokens,
            prompt_tokens_estimated: answer.prompt_tokens_estimated,
            endpoints: answer.endpoints.iter().map(Into::into).collect(),
            revision: answer.revision.0,
            age_ms: answer.age_ms,
            state: answer.state.as_str(),
            stores: answer.stores.iter().map(Into::into).collect(),
            warnings: &answer.warnings,
            unknown_candidates: &answer.unknown_candidates,
            token_ids: &answer.token_ids,
            route_keys: answer.route_keys.iter().map(Into::into).collect(),
            prompt_blocks: estimated.then_some(answer.prompt_blocks),
            prompt_extent: answer.prompt_extent.as_str(),
        }
    }
}

impl From<&RouteKeys> for RouteKeysJson {
    fn from(list: &RouteKeys) -> Self {
        let keys = list.keys.iter().map(|key| format!("{:#018x}", key.0));
        Self {
            profile: list.profile.to_string(),
            block_size: list.block_size,
            keys: keys.collect(),
        }
    }
}

impl<'a> From<&'a EndpointScore> for EndpointJson<'a> {
    fn from(score: &'a EndpointScore) -> Self {
        let [gpu, cpu, disk, remote] = score.by_medium;
        Self {
            cluster: score.publisher.endpoint.cluster(),
            address: score.publisher.endpoint.address(),
            rank: score.publisher.rank.0,
            matched_blocks: score.matched_blocks,
            matched_tokens: score.matched_tokens(),
            reusable_tokens: score.reusable_tokens,
            by_medium: TierTokensJson {
                gpu,
                cpu,
                disk,
                remote,
            },
            score: score.score,
            trust: score.trust.as_str(),
            incarnation: score.incarnation.0,
            block_size: score.block_size,
            profile: score.profile.to_string(),
            last_event_us: score.last_event.0,
            speculative_tokens: score.speculative_tokens,
        }
    }
}
