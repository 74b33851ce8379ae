//! An engine that does nothing but answer, and remembers what it was sent.
//!
//! The request header `x-echo` says how it answers:
//!
//! | `x-echo` | answer |
//! |---|---|
//! | none | chat completion in JSON, at once |
//! | `hold` | the same, when a step is allowed |
//! | `status=503` | that status |
//! | `sse=3` | three events, then `usage` cut in two, then `[DONE]`: every part when a step is allowed |
//! | `tokens=3` | the same, and each of the three events has a token |
//! | `die=3` | three events likewise, then the connection is cut |
//! | `trailers` | JSON, then trailers |

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::gateway::client::full;
use crate::gateway::{Body, Failure, RequestBodySender, lock};

/// Requests that one engine remembers.
const REMEMBERED: usize = 1024;

/// Cached tokens in every `usage`, of seven prompt tokens.
const CACHED_TOKENS: u32 = 4;

/// An engine on a port of its own; ends when dropped, with all its connections.
#[derive(Debug)]
pub struct EchoEngine {
    address: SocketAddr,
    state: Arc<SharedEchoEngine>,
    _accepting: JoinSet<()>,
}

/// A request as it arrived.
#[derive(Debug, Clone)]
pub struct RequestAtEngine {
    pub method: Method,
    /// Its path with the query.
    pub path: String,
    pub headers: HeaderMap,
    pub body: Bytes,
    pub trailers: Option<HeaderMap>,
}

#[derive(Debug, Default)]
struct SharedEchoEngine {
    name: String,
    remembers: bool,
    seen: Mutex<VecDeque<RequestAtEngine>>,
    /// The allowed steps of each answer, by the request's header `x-test`.
    steps: Mutex<HashMap<String, Arc<Semaphore>>>,
    left: AtomicU64,
    served: AtomicU64,
    waiting: AtomicU32,
    kv_percent: AtomicU32,
    kv_tokens: AtomicU32,
    refuses: AtomicBool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamKind {
    Empty,
    Tokens,
    Dying,
}

impl EchoEngine {
    /// Port 0 picks a free port.
    pub async fn start(name: &str, address: SocketAddr) -> Result<Self> {
        Self::listening(name, address, true).await
    }

    /// A faster engine that does not record requests.
    pub async fn forgetful(name: &str, address: SocketAddr) -> Result<Self> {
        Self::listening(name, address, false).await
    }

    async fn listening(name: &str, address: SocketAddr, remembers: bool) -> Result<Self> {
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("engine on {address}"))?;
        let address = listener.local_addr()?;
        let state = Arc::new(SharedEchoEngine {
            name: name.to_owned(),
            remembers,
            ..SharedEchoEngine::default()
        });
        let shared = Arc::clone(&state);
        let answer = move |request| answer(request, Arc::clone(&shared));
        Ok(Self {
            address,
            state,
            _accepting: JoinSet::from_iter([serve(listener, answer)]),
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The header `x-engine` of its answers.
    pub fn name(&self) -> &str {
        &self.state.name
    }

    /// Allows `steps` more parts of the answer to the request whose header `x-test` is `test`.
    pub fn allow(&self, test: &str, steps: usize) {
        self.state.steps(test).add_permits(steps);
    }

    /// A function that allows one more part of that answer per call.
    pub fn stepper(&self, test: &str) -> impl Fn() + Send + Sync + 'static {
        let steps = self.state.steps(test);
        move || steps.add_permits(1)
    }

    /// Sets the waiting requests and the KV cache usage that `/metrics` reports.
    pub fn set_load(&self, waiting: u32, kv_percent: u32) {
        self.state.waiting.store(waiting, Ordering::Relaxed);
        self.state.kv_percent.store(kv_percent, Ordering::Relaxed);
    }

    /// Sets the size of the KV cache that `/metrics` reports. It is 0 at first, which means unknown.
    pub fn set_cache(&self, tokens: u32) {
        self.state.kv_tokens.store(tokens, Ordering::Relaxed);
    }

    /// Whether everything but metrics is answered with 503 from now on.
    pub fn refuse(&self, refuses: bool) {
        self.state.refuses.store(refuses, Ordering::Relaxed);
    }

    /// Responses whose reader left before their end.
    pub fn left(&self) -> u64 {
        self.state.left.load(Ordering::Relaxed)
    }

    /// Requests that have arrived whole, other than the engine monitor's.
    pub fn served(&self) -> u64 {
        self.state.served.load(Ordering::Relaxed)
    }

    /// The request whose header `x-test` has this value, if it arrived here.
    pub fn seen(&self, test: &str) -> Option<RequestAtEngine> {
        let seen = lock(&self.state.seen);
        let mut latest = seen.iter().rev();
        latest.find(|seen| seen.header("x-test") == test).cloned()
    }
}

impl RequestAtEngine {
    /// A header's text; empty if there is none.
    pub fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name);
        value.and_then(|value| value.to_str().ok()).unwrap_or("")
    }
}

/// Serves HTTP/1.1. Connections end with the task that accepts them.
pub(crate) async fn serve<A>(
    listener: TcpListener,
    answer: impl Fn(Request<Incoming>) -> A + Clone + Send + 'static,
) where
    A: Future<Output = Result<Response<Body>, Failure>> + Send + 'static,
{
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let _ = stream.set_nodelay(true);
        while connections.try_join_next().is_some() {}
        let http = http1::Builder::new();
        let served = http.serve_connection(TokioIo::new(stream), service_fn(answer.clone()));
        // A client that disconnects is not an error.
        connections.spawn(async move { drop(served.await) });
    }
}

async fn answer(
    request: Request<Incoming>,
    state: Arc<SharedEchoEngine>,
) -> Result<Response<Body>, Failure> {
    if request.uri().path() == "/metrics" {
        return Ok(Response::new(full(state.metrics())));
    }
    // A query of the engine monitor. Envoy and the gateway give each client's request an id.
    if request.method() == "GET" && !request.headers().contains_key("x-request-id") {
        return Ok(state.completion(&Value::Null, StatusCode::NOT_FOUND));
    }
    let (head, body) = request.into_parts();
    let body = body.collect().await?;
    let seen = RequestAtEngine {
        method: head.method,
        path: head.uri.to_string(),
        trailers: body.trailers().cloned(),
        headers: head.headers,
        body: body.to_bytes(),
    };
    if state.refuses.load(Ordering::Relaxed) {
        return Ok(state.completion(&Value::Null, StatusCode::SERVICE_UNAVAILABLE));
    }
    state.served.fetch_add(1, Ordering::Relaxed);
    let echo = seen.header("x-echo").to_owned();
    let test = seen.header("x-test").to_owned();
    let mut model = Value::Null;
    if state.remembers {
        let body: Value = serde_json::from_slice(&seen.body).unwrap_or_default();
        model = body["model"].clone();
        state.remember(seen);
    }
    let (behaviour, number) = echo.split_once('=').unwrap_or((&echo, "0"));
    let number: u16 = number.parse()?;
    match behaviour {
        "hold" => {
            step(&state.steps(&test)).await;
            Ok(state.completion(&model, StatusCode::OK))
        }
        "status" => Ok(state.completion(&model, StatusCode::from_u16(number)?)),
        "sse" => Ok(state.events(&test, number, model, StreamKind::Empty)),
        "tokens" => Ok(state.events(&test, number, model, StreamKind::Tokens)),
        "die" => Ok(state.events(&test, number, model, StreamKind::Dying)),
        "trailers" => Ok(state.with_trailers().await?),
        _ => Ok(state.completion(&model, StatusCode::OK)),
    }
}

impl SharedEchoEngine {
    fn remember(&self, request: RequestAtEngine) {
        let mut seen = lock(&self.seen);
        if seen.len() == REMEMBERED {
            seen.pop_front();
        }
        seen.push_back(request);
    }

    fn steps(&self, test: &str) -> Arc<Semaphore> {
        let mut steps = lock(&self.steps);
        let steps = steps.entry(test.to_owned());
        Arc::clone(steps.or_insert_with(|| Arc::new(Semaphore::new(0))))
    }

    fn metrics(&self) -> String {
        let waiting = self.waiting.load(Ordering::Relaxed);
        let kv = f64::from(self.kv_percent.load(Ordering::Relaxed)) / 100.0;
        let kv_tokens = self.kv_tokens.load(Ordering::Relaxed);
        format!(
            "vllm:num_requests_waiting{{model_name=\"m\"}} {waiting}\n\
             vllm:num_requests_running{{model_name=\"m\"}} 0\n\
             vllm:kv_cache_usage_perc{{model_name=\"m\"}} {kv}\n\
             vllm:cache_config_info{{block_size=\"1\",num_gpu_blocks=\"{kv_tokens}\"}} 1\n"
        )
    }

    fn completion(&self, model: &Value, status: StatusCode) -> Response<Body> {
        let answer = json!({
            "object": "chat.completion", "model": model, "engine": self.name,
            "choices": [{"index": 0, "message": {"role": "assistant", "content": "x"}}],
            "usage": usage(),
        });
        let mut response = self.response("application/json", full(answer.to_string()));
        *response.status_mut() = status;
        response
    }

    async fn with_trailers(&self) -> Result<Response<Body>> {
        let (feeder, body) = RequestBodySender::body();
        feeder.send("{}").await?;
        let mut trailers = HeaderMap::new();
        trailers.insert("x-engine-trailer", HeaderValue::from_static("last"));
        feeder.trailers(trailers).await?;
        let mut response = self.response("application/json", body);
        let announced = HeaderValue::from_static("x-engine-trailer");
        response.headers_mut().insert("trailer", announced);
        Ok(response)
    }

    fn events(
        self: Arc<Self>,
        test: &str,
        count: u16,
        model: Value,
        kind: StreamKind,
    ) -> Response<Body> {
        let (feeder, body) = RequestBodySender::body();
        let steps = self.steps(test);
        let response = self.response("text/event-stream", body);
        tokio::spawn(async move {
            if stream(&feeder, &steps, count, &model, kind).await.is_err() {
                self.left.fetch_add(1, Ordering::Relaxed);
            } else if kind == StreamKind::Dying {
                feeder.abort().await;
            }
        });
        response
    }

    fn response(&self, kind: &'static str, body: Body) -> Response<Body> {
        let mut response = Response::new(body);
        let headers = response.headers_mut();
        headers.insert("content-type", HeaderValue::from_static(kind));
        if let Ok(name) = HeaderValue::from_str(&self.name) {
            headers.insert("x-engine", name);
        }
        headers.append("set-cookie", HeaderValue::from_static("a=1"));
        headers.append("set-cookie", HeaderValue::from_static("b=2"));
        response
    }
}

fn usage() -> Value {
    json!({
        "prompt_tokens": 7, "completion_tokens": 3, "total_tokens": 10,
        "prompt_tokens_details": {"cached_tokens": CACHED_TOKENS},
    })
}

async fn stream(
    feeder: &RequestBodySender,
    steps: &Semaphore,
    count: u16,
    model: &Value,
    kind: StreamKind,
) -> Result<()> {
    let choices = match kind {
        StreamKind::Tokens => json!([{"index": 0, "delta": {"content": " word"}}]),
        StreamKind::Empty | StreamKind::Dying => json!([]),
    };
    for index in 0..count {
        let event = json!({"model": model, "index": index, "choices": choices});
        part(feeder, steps, format!("data: {event}\n\n")).await?;
    }
    if kind == StreamKind::Dying {
        return Ok(());
    }
    let last = json!({"model": model, "choices": [], "usage": usage()});
    let last = format!("data: {last}\n\n");
    let (first, second) = last.split_at(last.len() / 2);
    part(feeder, steps, first.to_owned()).await?;
    part(feeder, steps, second.to_owned()).await?;
    part(feeder, steps, "data: [DONE]\n\n".to_owned()).await
}

/// Sends a part when a step is allowed. Fails if the reader leaves first.
async fn part(feeder: &RequestBodySender, steps: &Semaphore, part: String) -> Result<()> {
    tokio::select! {
        () = step(steps) => feeder.send(part).await,
        () = feeder.closed() => anyhow::bail!("the reader has left"),
    }
}

async fn step(steps: &Semaphore) {
    if let Ok(permit) = steps.acquire().await {
        permit.forget();
    }
}
