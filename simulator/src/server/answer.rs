//! From a request's body to its response.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::Json;
use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::body::{self, Api, Params, Prompt};
use super::disaggregation;
use super::driver::Command;
use super::ongoing::{GenerationProgressChannel, InterruptionCause, OngoingRequest};
use super::render;
use super::shared::SharedEngineState;
use super::tiers::named_source;
use super::tokens::Reply;
use crate::engine::{Extras, Submission};

/// The time that written bytes get to leave before a connection is cut.
const FLUSH: Duration = Duration::from_millis(5);

/// The real milliseconds in which a request's multimodal items are prepared. As in vLLM's front end, no metric
/// shows the request meanwhile, and its response has not begun.
pub const MULTIMODAL_DELAY_HEADER: &str = "x-sim-media-ms";

pub(crate) struct ErrorReply {
    status: StatusCode,
    kind: &'static str,
    message: String,
    /// vLLM has sent the head of a stream, with status 200, before it finds some errors.
    is_in_stream: bool,
}

pub(crate) async fn answer(
    shared: Arc<SharedEngineState>,
    api: Api,
    headers: &HeaderMap,
    body: Bytes,
) -> Response {
    match begin(shared, api, headers, body).await {
        Ok(ongoing) if ongoing.params.stream == Some(true) => streamed(ongoing),
        Ok(ongoing) => whole(ongoing).await,
        Err(refused) => refused.into_response(),
    }
}

async fn begin(
    shared: Arc<SharedEngineState>,
    api: Api,
    headers: &HeaderMap,
    body: Bytes,
) -> Result<OngoingRequest, ErrorReply> {
    let began = Instant::now();
    let number = shared.next_request();
    check_faults(&shared, &body)?;
    let header = |name| headers.get(name)?.to_str().ok().map(str::to_owned);
    let (mut params, prompt) = read(&shared, api, header("content-encoding"), body).await?;
    if let Some(delay) = header(MULTIMODAL_DELAY_HEADER).and_then(|delay| delay.parse().ok()) {
        tokio::time::sleep(Duration::from_millis(delay)).await;
    }

    // vLLM reads the header on this route only from 0.33 on.
    let named_rank = header("x-data-parallel-rank").filter(|_| !matches!(api, Api::Responses));
    let rank = choose_rank(&shared, &params, named_rank)?;
    let extras = check(&shared, rank, &params, &prompt)?;
    let received = disaggregation::receive(&shared, &mut params, &prompt).await?;
    let other = received.is_wrong.then(|| vec![0; prompt.len()]);
    let reply = Reply::new(&shared.config, &params, other.as_ref().unwrap_or(&prompt));
    let id = match api {
        Api::Chat => format!("chatcmpl-{number}"),
        Api::Completion => format!("cmpl-{number}"),
        Api::Messages => format!("msg_{number}"),
        Api::Responses => format!("resp_{number}"),
    };
    let outbox = Arc::new(GenerationProgressChannel::default());
    shared.ranks[rank].in_flight.fetch_add(1, Ordering::Relaxed);
    let ongoing = OngoingRequest {
        rank,
        request_id: header("x-request-id").unwrap_or_else(|| id.clone()),
        id,
        prompt_ids: (params.return_token_ids == Some(true)).then(|| prompt.clone()),
        prompt_tokens: prompt.len(),
        outbox: Arc::clone(&outbox),
        api,
        params,
        reply,
        received,
        began,
        shared,
    };
    let submission = Submission {
        id: number,
        prompt,
        reply: ongoing.reply.ids(0..ongoing.reply.length()),
        extras,
        transferred_tokens: received.cached_tokens.map_or(0, |_| ongoing.prompt_tokens),
    };
    let command = Command::Submit {
        submission,
        source: named_source(ongoing.params.kv_transfer_params.as_ref()),
        received: began,
        outbox,
    };
    let sent = ongoing.shared.ranks[rank].commands.send(command).await;
    sent.map_err(|_| ErrorReply::unavailable("the engine has stopped"))?;
    Ok(ongoing)
}

/// Runs on a blocking thread: parsing and tokenising a long body would stall other connections.
async fn read(
    shared: &Arc<SharedEngineState>,
    api: Api,
    coding: Option<String>,
    body: Bytes,
) -> Result<(Params, Vec<u32>), ErrorReply> {
    let tokenizer = Arc::clone(&shared.config.tokenizer);
    let limit = shared.config.body_bytes as u64;
    let read = tokio::task::spawn_blocking(move || {
        let template = &tokenizer.template;
        let (params, prompt) = match coding {
            Some(coding) => body::read(api, &body::decompress(&coding, &body, limit)?, template)?,
            None => body::read(api, &body, template)?,
        };
        let ids = match prompt {
            Prompt::TokenIds(ids) => ids,
            Prompt::Text(text) => tokenizer.encode(&text)?,
        };
        anyhow::Ok((params, ids))
    });
    let read = read.await.map_err(anyhow::Error::from).flatten();
    read.map_err(|error| ErrorReply::bad_request(format!("{error:#}")))
}

fn check_faults(shared: &SharedEngineState, body: &[u8]) -> Result<(), ErrorReply> {
    if shared.is_core_dead() {
        return Err(ErrorReply::dead_core());
    }
    match &shared.faults.borrow().fail_containing {
        Some(text) if String::from_utf8_lossy(body).contains(text) => {
            Err(ErrorReply::internal("the request could not be handled"))
        }
        _ => Ok(()),
    }
}

/// A header that is not a number is ignored, as in vLLM.
fn choose_rank(
    shared: &SharedEngineState,
    params: &Params,
    named: Option<String>,
) -> Result<usize, ErrorReply> {
    let Some(named) = named.and_then(|named| named.parse::<i64>().ok()) else {
        return Ok(shared.least_loaded_rank());
    };
    let count = shared.ranks.len();
    let rank = usize::try_from(named).ok().filter(|rank| *rank < count);
    rank.ok_or_else(|| ErrorReply {
        is_in_stream: params.stream == Some(true),
        ..ErrorReply::bad_request(format!(
            "data_parallel_rank {named} is out of range [0, {count})."
        ))
    })
}

fn check(
    shared: &SharedEngineState,
    rank: usize,
    params: &Params,
    prompt: &[u32],
) -> Result<Extras, ErrorReply> {
    let config = &shared.config;
    let model = params.model.as_deref().unwrap_or_default();
    let loras = shared.loras.borrow();
    let lora = loras.iter().find(|lora| lora.name == model);
    if lora.is_none() && !model.is_empty() && !config.models.iter().any(|known| known == model) {
        let message = format!("The model `{model}` does not exist.");
        return Err(ErrorReply::new(
            StatusCode::NOT_FOUND,
            "NotFoundError",
            message,
        ));
    }
    if prompt.is_empty() {
        return Err(ErrorReply::bad_request("prompt: is empty".to_owned()));
    }
    let longest = config.engine.max_model_len;
    let wanted = prompt.len() + params.max_tokens().unwrap_or(1);
    if wanted > longest {
        return Err(ErrorReply::bad_request(format!(
            "This model's maximum context length is {longest} tokens. However, you requested \
             {wanted} tokens ({} in the prompt). Please reduce the length of the messages or \
             completion.",
            prompt.len()
        )));
    }
    if shared.ranks[rank].state().load.waiting >= config.engine.max_waiting {
        return Err(ErrorReply::unavailable("too many requests wait"));
    }
    Ok(Extras {
        lora: lora.cloned(),
        salt: params.cache_salt.clone().filter(|salt| !salt.is_empty()),
    })
}

async fn whole(mut ongoing: OngoingRequest) -> Response {
    let mut ready = 0;
    while ready < ongoing.reply.length() {
        match ongoing.wait_beyond(ready).await {
            Ok(more) => ready = more,
            Err(InterruptionCause::Cut) => return truncated(&ongoing, ready),
            Err(InterruptionCause::DeadCore) => return ErrorReply::dead_core().into_response(),
        }
    }
    let mut answer = render::whole(&ongoing);
    if let Some(handed) = disaggregation::hand_over(&ongoing).await {
        answer["kv_transfer_params"] = handed;
    }
    Json(answer).into_response()
}

/// The beginning of a response, after which the connection is cut.
fn truncated(ongoing: &OngoingRequest, ready: usize) -> Response {
    let text = ongoing.reply.text(0..ready);
    let begun = format!("{{\"id\":\"{}\",\"text\":\"{text}", ongoing.id);
    let begun = stream::iter([Ok(begun.into_bytes())]);
    let parts = begun.chain(stream::once(async { Err(cut().await) }));
    let body = Body::from_stream(parts);
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

fn streamed(ongoing: OngoingRequest) -> Response {
    let opening = render::opening(&ongoing).map(|events| Ok(Bytes::from(events)));
    let events = stream::try_unfold(Some((ongoing, 0)), |state| async move {
        let Some((mut ongoing, sent)) = state else {
            return Ok::<_, io::Error>(None);
        };
        let ready = match ongoing.wait_beyond(sent).await {
            Ok(ready) => ready,
            Err(InterruptionCause::Cut) => return Err(cut().await),
            Err(InterruptionCause::DeadCore) => {
                return Ok(Some((ErrorReply::dead_core().events(), None)));
            }
        };
        let chunk = render::chunks(&ongoing, sent..ready);
        let state = (ready < ongoing.reply.length()).then_some((ongoing, ready));
        Ok(Some((Bytes::from(chunk), state)))
    });
    event_stream(Body::from_stream(stream::iter(opening).chain(events)))
}

fn event_stream(body: Body) -> Response {
    let kind = [(header::CONTENT_TYPE, "text/event-stream; charset=utf-8")];
    (kind, body).into_response()
}

/// The error that cuts a connection. Without the pause the server would discard buffered bytes.
async fn cut() -> io::Error {
    tokio::time::sleep(FLUSH).await;
    io::Error::new(io::ErrorKind::ConnectionAborted, "the engine died")
}

impl ErrorReply {
    pub(crate) fn bad_request(message: String) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "BadRequestError", message)
    }

    fn unavailable(message: &str) -> Self {
        let status = StatusCode::SERVICE_UNAVAILABLE;
        Self::new(status, "ServiceUnavailableError", message.to_owned())
    }

    fn internal(message: &str) -> Self {
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        Self::new(status, "InternalServerError", message.to_owned())
    }

    pub(crate) fn failed_transfer(params: &Params) -> Self {
        Self {
            is_in_stream: params.stream == Some(true),
            ..Self::internal("the KV cache could not be read")
        }
    }

    fn dead_core() -> Self {
        Self::internal("the engine's core has died")
    }

    fn new(status: StatusCode, kind: &'static str, message: String) -> Self {
        Self {
            status,
            kind,
            message,
            is_in_stream: false,
        }
    }

    fn json(&self) -> Value {
        let code = self.status.as_u16();
        json!({"error": {"message": self.message, "type": self.kind, "param": null, "code": code}})
    }

    /// The end of a stream.
    fn events(&self) -> Bytes {
        format!("data: {}\n\ndata: [DONE]\n\n", self.json()).into()
    }
}

impl IntoResponse for ErrorReply {
    fn into_response(self) -> Response {
        if self.is_in_stream {
            return event_stream(self.events().into());
        }
        (self.status, Json(self.json())).into_response()
    }
}
