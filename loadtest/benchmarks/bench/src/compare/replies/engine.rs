//! A mock engine that opens response streams and lets the benchmark write their events. It takes no
//! instructions from headers, because routers drop them.

use std::net::SocketAddr;

use anyhow::Result;
use http::header::CONTENT_TYPE;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use loadtest_testbed::loopback;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::mpsc::Sender;
use tokio::task::JoinSet;

use crate::gateway::command::world::{CHAT, MODEL};
use crate::gateway::{Body, Failure, RequestBodySender, full, serve};

const METRICS: &str =
    "vllm:num_requests_waiting 0\nvllm:num_requests_running 0\nvllm:kv_cache_usage_perc 0\n";

/// A chunk of vLLM's.
pub(super) const TOKEN_EVENT: &str = concat!(
    r#"data: {"id":"chatcmpl-a49fcf56a98f3264","object":"chat.completion.chunk","#,
    r#""created":1798404435,"model":"Qwen/Qwen3-32B","choices":[{"index":0,"#,
    r#""delta":{"content":" word"},"logprobs":null,"finish_reason":null,"token_ids":null}]}"#,
    "\n\n"
);

pub(super) const LAST_EVENTS: &str = concat!(
    r#"data: {"choices":[{"index":0,"delta":{"content":" word"},"finish_reason":"length"}],"#,
    r#""usage":{"prompt_tokens":2000,"completion_tokens":500,"total_tokens":2500}}"#,
    "\n\ndata: [DONE]\n\n"
);

/// The engine hands each new stream to `opened`, and ends with `tasks`.
pub(super) async fn start(
    opened: Sender<RequestBodySender>,
    tasks: &mut JoinSet<()>,
) -> Result<SocketAddr> {
    let listener = TcpListener::bind(loopback(0)).await?;
    let address = listener.local_addr()?;
    tasks.spawn(serve(listener, move |request| {
        answer(request, opened.clone())
    }));
    Ok(address)
}

async fn answer(
    request: Request<Incoming>,
    opened: Sender<RequestBodySender>,
) -> Result<Response<Body>, Failure> {
    let (head, body) = request.into_parts();
    let body: Value = serde_json::from_slice(&body.collect().await?.to_bytes()).unwrap_or_default();
    let response = Response::builder();

    let json = match head.uri.path() {
        CHAT if body["stream"] == true => {
            let (feeder, events) = RequestBodySender::body();
            opened.send(feeder).await?;
            return Ok(response
                .header(CONTENT_TYPE, "text/event-stream")
                .body(events)?);
        }
        "/metrics" => return Ok(response.body(full(METRICS))?),
        CHAT | "/health" => json!({}),
        "/version" => json!({"version": "0.32.0"}),
        "/v1/models" => json!({"data": [{"id": MODEL, "object": "model", "owned_by": "vllm"}]}),
        _ => return Ok(response.status(StatusCode::NOT_FOUND).body(full("{}"))?),
    };
    Ok(response
        .header(CONTENT_TYPE, "application/json")
        .body(full(json.to_string()))?)
}
