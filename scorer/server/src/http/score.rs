//! `POST /v1/score`: the gRPC call in JSON, with the same fields and checks.

use axum::body::Bytes;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Extension, Query, State};
use axum::response::Response;
use proto_api::v1::block_keys::Form;
use proto_api::v1::score_request::Input;
use proto_api::v1::{
    BlockKeys, Estimation, MediaItem, MediumWeights, ScoreRequest, TextKeys, TokenIds,
};
use proto_api::{Failure, ScoreQuery, limits};
use scorer_prompt::to_standard_json;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::answer;
use super::json::{self, Base64, HashNumber, HttpFailure, List, ReceivedBody};
use super::state::ScorerHttpState;
use crate::admission::QueryArrival;
use crate::metrics::Rpc;

pub(super) async fn score(
    State(http): State<ScorerHttpState>,
    Extension(arrival): Extension<QueryArrival>,
    parameters: Result<Query<ScoreParameters>, QueryRejection>,
    body: ReceivedBody,
) -> Result<Response, HttpFailure> {
    let mut request = json::read(body, "tokens", ScoreJson::read)?;
    request.estimates |= json::parameters(parameters)?.estimates;
    let request_id = request.request_id.clone();
    let is_estimated =
        request.estimation.is_some() && !request.estimates && request.text_keys.is_none();
    let is_counted = request.estimation.is_none() && !matches!(request.input, Some(Input::Keys(_)));

    let query = ScoreQuery::try_from(request).map_err(Into::into);
    let outcome = http
        .scorer
        .score_arrived(Rpc::HttpScore, query, arrival, None)
        .await?;

    // A count of 0 is written as unknown. Only the request shows that it is a real one.
    let zero = match (outcome.answer.prompt_tokens, outcome.answer.prompt_blocks) {
        (0, _) if is_counted && outcome.answer.no_tokens.is_none() => "prompt_tokens",
        (_, 0) if is_estimated => "prompt_blocks",
        _ => return json::written_response(answer::to_json(outcome, request_id)),
    };
    let mut answer = serde_json::json!(outcome.into_response(request_id));
    answer[zero] = 0.into();
    json::ok_response(&answer)
}

/// A scorer of 0.6.0 ignores the query string, and refuses an unknown field of the body.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ScoreParameters {
    estimates: bool,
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
    token_ids_le: Option<Base64>,
    keys: Option<KeysJson>,
    lora: Option<String>,
    cache_salt: Option<String>,
    items: List<MediaItem, { limits::ITEMS }>,
    candidates: List<String, { limits::CANDIDATES }>,
    best_holders: u32,
    seed: u64,
    weights: Option<MediumWeights>,
    limit: u32,
    include_unmatched: bool,
    include_token_ids: bool,
    include_route_keys: bool,
    estimation: Option<Estimation>,
    held_prefix_only: bool,
    include_servable: bool,
    include_trace: bool,
    estimates: bool,
    text_keys: Option<Vec<HashNumber>>,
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
    fn read(body: &Bytes, tokens: Option<Vec<u32>>) -> Result<ScoreRequest, Failure> {
        let standard: Bytes;
        let (mut read, body): (ScoreJson<'_>, _) = match json::parse_query(body) {
            Ok(read) => (read, body),
            // An embedded body may have `NaN` or `Infinity`, which Python writes and vLLM reads.
            Err(failure) => {
                let Some(rewritten) = to_standard_json(body) else {
                    return Err(failure);
                };
                standard = rewritten.into();
                (json::parse(&standard).map_err(|_| failure)?, &standard)
            }
        };

        read.tokens = tokens.or(read.tokens);
        read.into_request(body)
    }

    fn into_request(self, body: &Bytes) -> Result<ScoreRequest, Failure> {
        // Long prompts are not copied.
        let raw = |part: &RawValue| body.slice_ref(part.get().as_bytes());
        let input = json::one_input([
            self.text.map(Input::Text),
            self.chat.map(|body| Input::Chat(raw(body))),
            self.completion.map(|body| Input::Completion(raw(body))),
            self.responses.map(|body| Input::Responses(raw(body))),
            self.messages.map(|body| Input::Messages(raw(body))),
            self.tokens.map(|ids| Input::Tokens(TokenIds { ids })),
            self.token_ids_le.map(|ids| Input::TokenIdsLe(ids.0)),
            self.keys.map(|keys| Input::Keys(keys.into())),
        ])?;

        Ok(ScoreRequest {
            request_id: self.request_id,
            model: self.model,
            input,
            lora: self.lora,
            cache_salt: self.cache_salt,
            items: self.items.0,
            candidates: self.candidates.0,
            best_holders: self.best_holders,
            seed: self.seed,
            weights: self.weights,
            limit: self.limit,
            include_unmatched: self.include_unmatched,
            include_token_ids: self.include_token_ids,
            include_route_keys: self.include_route_keys,
            estimation: self.estimation,
            held_prefix_only: self.held_prefix_only,
            include_servable: self.include_servable,
            include_trace: self.include_trace,
            estimates: self.estimates,
            text_keys: self.text_keys.map(|keys| TextKeys {
                keys: keys.into_iter().map(|key| key.0).collect(),
            }),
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
