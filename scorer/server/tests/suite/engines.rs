//! Engines asked for the token ids of what cannot be computed here.

mod aliases;
pub(crate) mod described;
mod findings;
mod hits;
mod names;
mod pools;
mod renderings;
mod tokenize;
mod upper_bound;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::{Json, Router};
use parking_lot::Mutex;
use proto_api::v1::TrustReason;
use proto_api::{Input, PromptExtent, ScoreQuery};
use proto_model::{ExtraKey, Medium};
use scorer_prompt::ModelLocation;
use scorer_server::{
    EngineSettings, InstanceNames, ModelSettings, ModelsSettings, Rpc, ScorerSettings, http_routes,
};
use serde_json::{Value, json};

use crate::common::http::get;
use crate::common::{
    World, publisher, recorded_model, reusable, space, stored, stored_with, tokens,
};

const RENDER: &str = "/v1/chat/completions/render";

/// Path, body and key.
type Asked = (String, Value, Option<String>);

/// An engine that makes the same tokens of every request, and what it was asked. It
/// answers as vLLM's `entrypoints/scale_out` and `entrypoints/serve` do, and SGLang's
/// `entrypoints/http_server.py`.
#[derive(Clone)]
struct Engine {
    address: SocketAddr,
    /// Such as `vllm 0.35.0`.
    version: &'static str,
    /// Whether it was started with `--enable-scale-out`.
    scale_out: bool,
    ids: Vec<u32>,
    features: Value,
    asked: Arc<Mutex<Vec<Asked>>>,
}

impl Engine {
    async fn start(version: &'static str, scale_out: bool, ids: &[u32], features: Value) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let engine = Self {
            address: listener.local_addr().unwrap(),
            version,
            scale_out,
            ids: ids.to_vec(),
            features,
            asked: Arc::default(),
        };
        let router = Router::new().fallback(answer).with_state(engine.clone());
        tokio::spawn(async move { axum::serve(listener, router).await });
        engine
    }

    /// The paths that prompts were sent to.
    fn asked(&self) -> Vec<String> {
        let asked = self.asked.lock();
        asked.iter().map(|(path, ..)| path.clone()).collect()
    }

    fn answer(&self, path: &str, body: &Value) -> (StatusCode, Value) {
        let (name, version) = self.version.split_once(' ').unwrap();
        let error = |status: StatusCode, kind: &str| {
            let error =
                json!({"message": "...", "type": kind, "param": null, "code": status.as_u16()});
            (status, json!({ "error": error }))
        };
        if let Some(status) = body["fail_with"].as_str() {
            return error(status.parse().unwrap(), "Error");
        }
        let is_known = body["model"].is_null() || body["model"] == "m";
        let rendered = json!({"request_id": "chatcmpl-1", "token_ids": self.ids, "features": self.features,
            "sampling_params": {"temperature": 1.0}, "model": body["model"], "stream": false, "cache_salt": null});
        match (name, path) {
            ("vllm", "/version") => (StatusCode::OK, json!({ "version": version })),
            ("sglang", "/server_info") => (
                StatusCode::OK,
                json!({"internal_states": [], "version": version}),
            ),
            ("vllm", _) if path.ends_with("/render") && !self.scale_out => {
                error(StatusCode::FORBIDDEN, "PermissionDeniedError")
            }
            ("vllm", _) if !is_known => error(StatusCode::NOT_FOUND, "NotFoundError"),
            ("vllm", "/v1/completions/render") => (StatusCode::OK, json!([rendered])),
            ("vllm", _) if path.ends_with("/render") => (StatusCode::OK, rendered),
            (_, "/tokenize") => {
                let ids = &self.ids;
                let answer = json!({"count": ids.len(), "max_model_len": 4096, "tokens": ids, "token_strs": null});
                (StatusCode::OK, answer)
            }
            _ => (StatusCode::NOT_FOUND, json!({"detail": "Not Found"})),
        }
    }

    /// Has the engine announce that it holds the tokens.
    async fn holds(&self, world: &World, tokens: &[u32]) {
        let space = space("m", None, 16);
        let blocks = stored(&space, tokens, Medium::Gpu);
        let at = publisher(&self.address.to_string(), 0);
        world.publish(&at, &space, vec![blocks]).await;
    }
}

async fn answer(
    State(engine): State<Engine>,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> (StatusCode, Json<Value>) {
    let key = headers.get("authorization");
    let key = key.map(|key| key.to_str().unwrap().to_owned());
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let (status, answer) = engine.answer(uri.path(), &body);
    if !body.is_null() {
        let asked = (uri.path().to_owned(), body, key);
        engine.asked.lock().push(asked);
    }
    (status, Json(answer))
}

fn settings() -> EngineSettings {
    EngineSettings {
        prompts: Some(true),
        ..EngineSettings::default()
    }
}

fn chat(content: impl Into<Value>) -> ScoreQuery {
    let messages = json!([{"role": "user", "content": content.into()}]);
    let body = json!({"model": "its other name", "messages": messages});
    ScoreQuery::new("m", Input::Chat(body.to_string().into()))
}

/// The model with the tokenizer that the recorded engines have.
fn model() -> ModelSettings {
    ModelSettings {
        name: "m".to_owned(),
        source: Some(recorded_model()),
        ..ModelSettings::default()
    }
}

#[tokio::test]
async fn engine_tokenizes_a_prompt_once_when_no_tokenizer_is_configured() {
    let prompt = tokens(1, 33);
    let engine = Engine::start("vllm 0.35.0", true, &prompt, Value::Null).await;
    let key_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(key_file.path(), "secret\n").unwrap();
    let settings = EngineSettings {
        key_file: Some(key_file.path().to_owned()),
        ..settings()
    };
    let world = World::with_engines(Vec::new(), settings).await;
    engine.holds(&world, &prompt).await;

    for _ in 0..2 {
        let answer = world.score(chat("hi")).await.unwrap();
        assert_eq!(reusable(&answer), [(format!("{}#0", engine.address), 32)]);
        assert_eq!(answer.prompt_tokens, 33);
    }

    let asked = engine.asked.lock().clone();
    let [(path, body, key)] = &asked[..] else {
        panic!("asked once: {asked:?}");
    };
    assert_eq!(path, RENDER);
    let messages = json!([{"role": "user", "content": "hi"}]);
    assert_eq!(*body, json!({"messages": messages, "mm_payload": "none"}));
    assert_eq!(key.as_deref(), Some("Bearer secret"));
}

#[tokio::test]
async fn engine_tokenization_uses_the_right_route_for_each_api() {
    let prompt = tokens(1, 20);
    let chat =
        json!({"model": "m", "messages": [{"role": "user", "content": "hi"}], "max_tokens": 9});
    let responses = json!({"model": "m", "input": "hi"});
    let bodies = [
        Input::Chat(chat.to_string().into()),
        Input::Messages(chat.to_string().into()),
        Input::Responses(responses.to_string().into()),
        Input::Completion(json!({"prompt": ["hi"]}).to_string().into()),
        Input::Text("hi there".to_owned()),
    ];

    let rendered = [
        RENDER,
        "/v1/messages/render",
        "/v1/responses/render",
        "/v1/completions/render",
        "/v1/completions/render",
    ];
    // Without the option, one render endpoint says so for all.
    let tokenized = [[RENDER].as_slice(), &["/tokenize"; 5]].concat();

    for (version, scale_out, paths) in [
        ("vllm 0.35.0", true, &rendered[..]),
        ("vllm 0.35.0", false, &tokenized),
        ("sglang 0.5.23", false, &["/tokenize"; 5]),
    ] {
        let engine = Engine::start(version, scale_out, &prompt, Value::Null).await;
        let world = World::with_engines(Vec::new(), settings()).await;
        engine.holds(&world, &prompt).await;

        for body in bodies.clone() {
            let answer = world.score(ScoreQuery::new("m", body)).await.unwrap();
            assert_eq!(answer.prompt_tokens, 20, "{version}");
        }

        assert_eq!(engine.asked(), paths, "{version}");
        let bodies = engine.asked.lock().clone();
        let plain = bodies.iter().filter(|(path, ..)| path == "/tokenize");
        for (_, body, _) in plain {
            assert!(
                body["messages"].is_array() || body["prompt"].is_string(),
                "{body}"
            );
        }
    }
}

#[tokio::test]
async fn older_vllm_tokenize_is_not_used_for_fields_that_it_ignores() {
    let engine = Engine::start("vllm 0.34.0", false, &[1], Value::Null).await;
    let world = World::with_engines(Vec::new(), settings()).await;
    engine.holds(&world, &tokens(1, 16)).await;
    let body = json!({"messages": [{"role": "user", "content": "hi"}], "reasoning_effort": "high"});
    let query = ScoreQuery::new("m", Input::Chat(body.to_string().into()));
    for _ in 0..2 {
        assert!(world.score(query.clone()).await.is_err());
    }
    assert_eq!(engine.asked(), [RENDER]);
}

#[tokio::test]
async fn models_with_a_renderer_of_their_own_are_rendered_by_their_engine() {
    let prompt = tokens(1, 33);
    let engine = Engine::start("vllm 0.35.0", false, &prompt, Value::Null).await;

    let mut model = model();
    let source = model.source.as_mut().unwrap();
    let ModelLocation::Directory(recorded) = &source.location else {
        panic!("a directory");
    };
    let directory = tempfile::tempdir().unwrap();
    std::fs::copy(
        recorded.join("tokenizer.json"),
        directory.path().join("tokenizer.json"),
    )
    .unwrap();
    let config = json!({"architectures": ["DeepseekV32ForCausalLM"]});
    std::fs::write(directory.path().join("config.json"), config.to_string()).unwrap();
    source.location = ModelLocation::Directory(directory.path().to_owned());

    let world = World::with_engines(vec![model], settings()).await;
    engine.holds(&world, &prompt).await;

    let answer = world.score(chat("hi")).await.unwrap();
    assert_eq!(reusable(&answer), [(format!("{}#0", engine.address), 32)]);
}

#[tokio::test]
async fn images_are_matched_by_the_engines_multimodal_hashes() {
    let prompt = tokens(1, 48);
    let features = json!({
        "mm_hashes": {"image": ["abc"]},
        "mm_placeholders": {"image": [{"offset": 20, "length": 8, "is_embed": null}]},
        "kwargs_data": null,
        "mm_metadata": null,
    });
    let engine = Engine::start("vllm 0.35.0", true, &prompt, features.clone()).await;
    let other = Engine::start("vllm 0.35.0", true, &prompt, features).await;
    let image = json!([{"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}}]);

    for (media, matched) in [(true, 32), (false, 0)] {
        let settings = EngineSettings {
            media,
            ..settings()
        };
        let world = World::with_engines(vec![model()], settings).await;

        let space = space("m", None, 16);
        for (engine, name) in [(&engine, "abc"), (&other, "another")] {
            let item = ExtraKey::Item {
                identifier: name.to_owned(),
                offset: 4,
            };
            let keys = move |block| {
                if block == 1 {
                    vec![item.clone()]
                } else {
                    Vec::new()
                }
            };
            let blocks = stored_with(&space, &prompt, Medium::Gpu, &keys);
            let at = publisher(&engine.address.to_string(), 0);
            world.publish(&at, &space, vec![blocks]).await;
        }

        let query = ScoreQuery {
            candidates: vec![engine.address.to_string().parse().unwrap()],
            ..chat(image.clone())
        };
        let answer = world.score(query).await.unwrap();

        assert_eq!(
            reusable(&answer),
            [(format!("{}#0", engine.address), matched)]
        );
        let whole = answer.prompt_extent() == PromptExtent::Whole;
        assert_eq!(whole, media);
    }

    assert_eq!(engine.asked(), [RENDER]);
    assert_eq!(other.asked(), [""; 0]);
}

#[tokio::test]
async fn engine_tokenization_needs_permission_and_a_known_candidate() {
    let engine = Engine::start("vllm 0.35.0", true, &[1], Value::Null).await;
    let other = Engine::start("vllm 0.35.0", true, &[1], Value::Null).await;

    for (settings, candidate) in [
        (EngineSettings::default(), engine.address),
        (settings(), other.address),
    ] {
        let world = World::with_engines(Vec::new(), settings).await;
        engine.holds(&world, &tokens(1, 16)).await;

        let query = ScoreQuery {
            candidates: vec![candidate.to_string().parse().unwrap()],
            ..chat("hi")
        };
        assert!(world.score(query).await.is_err());
    }

    assert_eq!((engine.asked(), other.asked()), (Vec::new(), Vec::new()));
}

#[tokio::test]
async fn unresponsive_engine_yields_no_tokenizer_error_before_the_deadline() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let world = World::with_engines(Vec::new(), settings()).await;
    let space = space("m", None, 16);
    let blocks = stored(&space, &tokens(1, 16), Medium::Gpu);
    world
        .publish(&publisher(&address, 0), &space, vec![blocks])
        .await;

    let patience = Some(Duration::from_millis(500));
    let answer = world.scorer.score(Rpc::Score, Ok(chat("hi")), patience);

    let error = answer.await.unwrap_err();
    assert!(error.message.contains("no tokenizer"), "{error:?}");
}

#[tokio::test]
async fn token_mismatch_with_the_engine_is_reported_and_lowers_trust() {
    let engine = Engine::start("vllm 0.35.0", true, &[1, 2, 3], Value::Null).await;
    let settings = EngineSettings {
        compared: 1.0,
        ..EngineSettings::default()
    };
    let world = World::with_engines(vec![model()], settings).await;
    engine.holds(&world, &tokens(1, 16)).await;
    let routes = http_routes(Arc::clone(&world.scorer), InstanceNames::default());
    let difference = loop {
        let answer = world.score(chat("hi")).await.unwrap();
        assert_eq!(answer.token_ids, [0; 0], "only asked for within");
        let (_, stats) = get(&routes, "/v1/stats").await;
        if let Some(difference) = stats["models"][0]["token_difference"].as_str() {
            break difference.to_owned();
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    for part in ["token 0 ", "testdata/vllm/model", "vllm 0.35.0", "and 1 at"] {
        assert!(difference.contains(part), "{difference}");
    }

    let query = ScoreQuery {
        include_unmatched: true,
        ..chat("hi")
    };
    let answer = world.score(query).await.unwrap();
    assert_eq!(answer.endpoints[0].trust_reason(), TrustReason::OtherTokens);
}

#[tokio::test]
async fn prompt_rendering_follows_the_detected_engine_version() {
    // Up to vLLM 0.22 the role is the template's to know.
    let body = json!({"messages": [{"role": "developer", "content": "Be brief."}]});
    let query = ScoreQuery {
        include_token_ids: true,
        ..ScoreQuery::new("m", Input::Chat(body.to_string().into()))
    };
    let mut configured = model();
    let source = configured.source.as_mut().unwrap();
    source.options.engine = "vllm 0.22.0".parse().unwrap();
    let configured = ModelsSettings {
        models: vec![configured],
    };
    let world = World::with(configured, ScorerSettings::default()).await;
    let expected = world.score(query.clone()).await.unwrap().token_ids;

    let engine = Engine::start("vllm 0.22.0", false, &[1], Value::Null).await;
    let world = World::with_engines(vec![model()], settings()).await;
    engine.holds(&world, &tokens(1, 16)).await;
    let first = world.score(query.clone()).await.unwrap().token_ids;
    assert_ne!(first, expected);
    while world.score(query.clone()).await.unwrap().token_ids != expected {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(engine.asked(), [""; 0], "no prompt was sent");
}
