//! vLLMs with render routes and without sockets, for tests in virtual time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::serve::Listener;
use axum::{Json, Router};
use common_engine::{
    EngineDescription, EngineKind, EngineLocation, EngineRevision, ModelList, connect_in_memory,
};
use parking_lot::{Mutex, MutexGuard};
use proto_api::{Input, ScoreQuery};
use scorer_server::{EngineSettings, ModelSettings};
use serde_json::{Value, json};
use tokio::io::{DuplexStream, duplex};

use super::{World, recorded_model};

/// Has the recorded model's tokenizer and template, as the model `m`.
pub(crate) struct RenderingEngine {
    pub(crate) address: SocketAddr,
    tokenizer: Arc<World>,
    state: Mutex<EngineState>,
}

#[derive(Default)]
pub(crate) struct EngineState {
    /// A token that is put before each prompt whose body has this text.
    pub(crate) extra_token: Option<(&'static str, u32)>,
    pub(crate) delay: Duration,
    pub(crate) needs_key: bool,
    /// The answer to each request whose path or body has this text.
    pub(crate) refusal: Option<(&'static str, StatusCode)>,
    pub(crate) run: u64,
    /// The body of each request so far, and whether it had a key.
    pub(crate) requests: Vec<(String, bool)>,
}

/// A world whose tokenizer of `m` is loaded. Virtual time would not wait for that.
pub(crate) async fn world_with_tokenizer(settings: EngineSettings) -> World {
    let model = ModelSettings {
        name: "m".to_owned(),
        source: Some(recorded_model()),
        ..ModelSettings::default()
    };
    let world = World::with_engines(vec![model], settings).await;
    world.scorer.models().library().get("m").unwrap();
    tokio::time::sleep(Duration::from_millis(10)).await;
    world
}

/// Takes over all connections of this thread.
pub(crate) async fn start_fleet<const N: usize>() -> [Arc<RenderingEngine>; N] {
    let tokenizer = Arc::new(world_with_tokenizer(EngineSettings::default()).await);
    let engines = std::array::from_fn(|number| {
        Arc::new(RenderingEngine {
            address: ([127, 0, 1, number as u8 + 1], 8000).into(),
            tokenizer: Arc::clone(&tokenizer),
            state: Mutex::default(),
        })
    });

    let all = engines.to_vec();
    connect_in_memory(move |address| {
        let engine = all.iter().find(|engine| engine.address == address).unwrap();
        let router = Router::new()
            .fallback(answer)
            .with_state(Arc::clone(engine));
        let (near, far) = duplex(1 << 16);
        tokio::spawn(axum::serve(OneConnection(Some(far)), router).into_future());
        Box::pin(async { Ok(near) })
    });
    engines
}

pub(crate) fn descriptions(engines: &[Arc<RenderingEngine>]) -> Vec<Arc<EngineDescription>> {
    let describe = |engine: &Arc<RenderingEngine>| EngineDescription {
        name: engine.address.to_string(),
        location: EngineLocation::of(engine.address),
        revision: EngineRevision {
            kind: EngineKind::Vllm,
            version: Some("0.36.0".to_owned()),
            ..EngineRevision::default()
        },
        models: ModelList::read(br#"{"data": [{"id": "m"}]}"#).map(Arc::new),
        ranks: Vec::new(),
        nodes: Vec::new(),
        cache_size: Default::default(),
        event_sources: None,
        run: engine.state().run,
        only_decodes: false,
    };
    engines.iter().map(describe).map(Arc::new).collect()
}

impl RenderingEngine {
    pub(crate) fn state(&self) -> MutexGuard<'_, EngineState> {
        self.state.lock()
    }

    pub(crate) fn requests_with(&self, text: &str) -> usize {
        let state = self.state();
        state
            .requests
            .iter()
            .filter(|(body, _)| body.contains(text))
            .count()
    }

    /// Without an extra token.
    pub(crate) async fn tokens(&self, input: Input) -> Vec<u32> {
        let query = ScoreQuery {
            include_token_ids: true,
            ..ScoreQuery::new("m", input)
        };
        self.tokenizer.score(query).await.unwrap().token_ids
    }
}

async fn answer(
    State(engine): State<Arc<RenderingEngine>>,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<Value>, StatusCode> {
    if uri.path() == "/version" {
        return Ok(Json(json!({"version": "0.36.0"})));
    }
    if body.is_empty() {
        return Err(StatusCode::NOT_FOUND);
    }

    let text = String::from_utf8_lossy(&body).into_owned();
    let has_key = headers.contains_key("authorization");
    engine.state().requests.push((text.clone(), has_key));
    if engine.state().needs_key && !has_key && uri.path().starts_with("/v1") {
        return Err(StatusCode::UNAUTHORIZED);
    }

    if let Some((part, status)) = engine.state().refusal
        && (uri.path().contains(part) || text.contains(part))
    {
        return Err(status);
    }

    let delay = engine.state().delay;
    tokio::time::sleep(delay).await;

    let input = match uri.path() {
        "/v1/responses/render" => Input::Responses(body),
        "/v1/messages/render" => Input::Messages(body),
        _ if text.contains("\"messages\"") => Input::Chat(body),
        _ => Input::Completion(body),
    };
    let mut ids = engine.tokens(input).await;
    if let Some((part, token)) = engine.state().extra_token
        && text.contains(part)
    {
        ids.insert(0, token);
    }
    Ok(Json(json!({ "token_ids": ids })))
}

struct OneConnection(Option<DuplexStream>);

impl Listener for OneConnection {
    type Io = DuplexStream;
    type Addr = ();

    async fn accept(&mut self) -> (DuplexStream, ()) {
        match self.0.take() {
            Some(stream) => (stream, ()),
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> std::io::Result<()> {
        Ok(())
    }
}
