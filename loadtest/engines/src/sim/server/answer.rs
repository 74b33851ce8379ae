//! From a request's body to its response.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt as _, stream};
use serde_json::json;

use super::body::{self, Api, Params, Prompt};
use super::driver::Command;
use super::ongoing::{Cut, Ongoing, Outbox};
use super::render;
use super::shared::Shared;
use super::tokens::Reply;
use crate::sim::engine::{Extras, Submission};

/// The time that written bytes get to leave before a connection is cut.
const FLUSH: Duration = Duration::from_millis(5);

pub(crate) struct Refused {
    status: StatusCode,
    kind: &'static str,
    message: String,
}

pub(crate) async fn answer(
    shared: Arc<Shared>,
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
    shared: Arc<Shared>,
    api: Api,
    headers: &HeaderMap,
    body: Bytes,
) -> Result<Ongoing, Refused> {
    let began = Instant::now();
    let header = |name| headers.get(name)?.to_str().ok().map(str::to_owned);
    let (params, prompt) = read(&shared, api, header("content-encoding"), body).await?;
    let extras = check(&shared, &params, &prompt)?;
    let reply = Reply::new(&shared.config, &params, &prompt);
    let number = shared.next_request();
    let id = match api {
        Api::Chat => format!("chatcmpl-{number}"),
        Api::Completion => format!("cmpl-{number}"),
        Api::Messages => format!("msg_{number}"),
        Api::Responses => format!("resp_{number}"),
    };
    let outbox = Arc::new(Outbox::default());
    let ongoing = Ongoing {
        request_id: header("x-request-id").unwrap_or_else(|| id.clone()),
        id,
        prompt_ids: (params.return_token_ids == Some(true)).then(|| prompt.clone()),
        prompt_tokens: prompt.len(),
        outbox: Arc::clone(&outbox),
        api,
        params,
        reply,
        began,
        shared,
    };
    let submission = Submission {
        id: number,
        prompt,
        reply: ongoing.reply.ids(0..ongoing.reply.length()),
        extras,
    };
    let command = Command::Submit {
        submission,
        received: began,
        outbox,
    };
    let sent = ongoing.shared.commands.send(command).await;
    sent.map_err(|_| Refused::unavailable("the engine has stopped"))?;
    Ok(ongoing)
}

/// Runs on a blocking thread: parsing and tokenising a long body would stall other connections.
async fn read(
    shared: &Arc<Shared>,
    api: Api,
    coding: Option<String>,
    body: Bytes,
) -> Result<(Params, Vec<u32>), Refused> {
    let tokenizer = Arc::clone(&shared.config.tokenizer);
    let limit = shared.config.body_bytes as u64;
    let read = tokio::task::spawn_blocking(move || {
        let (params, prompt) = match coding {
            Some(coding) => body::read(api, &body::decompress(&coding, &body, limit)?)?,
            None => body::read(api, &body)?,
        };
        let ids = match prompt {
            Prompt::TokenIds(ids) => ids,
            Prompt::Text(text) => tokenizer.encode(&text)?,
        };
        anyhow::Ok((params, ids))
    });
    let read = read.await.map_err(anyhow::Error::from).flatten();
    read.map_err(|error| Refused::bad_request(format!("{error:#}")))
}

fn check(shared: &Shared, params: &Params, prompt: &[u32]) -> Result<Extras, Refused> {
    let config = &shared.config;
    let model = params.model.as_deref().unwrap_or_default();
    let lora = config.loras.iter().find(|lora| lora.name == model);
    if lora.is_none() && !model.is_empty() && !config.models.iter().any(|known| known == model) {
        return Err(Refused {
            status: StatusCode::NOT_FOUND,
            kind: "NotFoundError",
            message: format!("The model `{model}` does not exist."),
        });
    }
    if prompt.is_empty() {
        return Err(Refused::bad_request("prompt: is empty".to_owned()));
    }
    let longest = config.engine.max_model_len;
    let wanted = prompt.len() + params.max_tokens().unwrap_or(1);
    if wanted > longest {
        return Err(Refused::bad_request(format!(
            "This model's maximum context length is {longest} tokens. However, you requested \
             {wanted} tokens ({} in the prompt). Please reduce the length of the messages or \
             completion.",
            prompt.len()
        )));
    }
    if shared.state().load.waiting >= config.engine.max_waiting {
        return Err(Refused::unavailable("too many requests wait"));
    }
    Ok(Extras {
        lora: lora.cloned(),
        salt: params.cache_salt.clone().filter(|salt| !salt.is_empty()),
    })
}

async fn whole(ongoing: Ongoing) -> Response {
    let mut ready = 0;
    while ready < ongoing.reply.length() {
        match ongoing.wait_beyond(ready).await {
            Ok(more) => ready = more,
            Err(Cut) => return truncated(&ongoing, ready),
        }
    }
    Json(render::whole(&ongoing)).into_response()
}

/// The beginning of a response, after which the connection is cut.
fn truncated(ongoing: &Ongoing, ready: usize) -> Response {
    let text = ongoing.reply.text(0..ready);
    let begun = format!("{{\"id\":\"{}\",\"text\":\"{text}", ongoing.id);
    let begun = stream::iter([Ok(begun.into_bytes())]);
    let parts = begun.chain(stream::once(async { Err(cut().await) }));
    let body = Body::from_stream(parts);
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

fn streamed(ongoing: Ongoing) -> Response {
    let events = stream::try_unfold(Some((ongoing, 0)), |state| async move {
        let Some((ongoing, sent)) = state else {
            return Ok::<_, io::Error>(None);
        };
        let Ok(ready) = ongoing.wait_beyond(sent).await else {
            return Err(cut().await);
        };
        let chunk = render::chunks(&ongoing, sent..ready);
        let state = (ready < ongoing.reply.length()).then_some((ongoing, ready));
        Ok(Some((Bytes::from(chunk), state)))
    });
    let kind = [(header::CONTENT_TYPE, "text/event-stream; charset=utf-8")];
    (kind, Body::from_stream(events)).into_response()
}

/// The error that cuts a connection. Without the pause the server would discard buffered bytes.
async fn cut() -> io::Error {
    tokio::time::sleep(FLUSH).await;
    io::Error::new(io::ErrorKind::ConnectionAborted, "the engine died")
}

impl Refused {
    pub(crate) fn bad_request(message: String) -> Self {
        Self {
            status: StatusCode::BAD_REQUEST,
            kind: "BadRequestError",
            message,
        }
    }

    fn unavailable(message: &str) -> Self {
        Self {
            status: StatusCode::SERVICE_UNAVAILABLE,
            kind: "ServiceUnavailableError",
            message: message.to_owned(),
        }
    }
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        let error = json!({
            "message": self.message, "type": self.kind, "param": null,
            "code": self.status.as_u16(),
        });
        (self.status, Json(json!({"error": error}))).into_response()
    }
}
