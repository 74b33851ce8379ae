//! A request for a LoRA adapter gets that adapter's output from vLLM and from SGLang, or an error.

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use common_engine::{Action, EngineKind};
use flate2::Compression;
use flate2::write::GzEncoder;
use http::Request;
use pool_monitor::{Engine, NameAtEngine};
use router_decision::PickerSettings;
use router_gateway::{GatewaySettings, Keys};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::fleet::{Site, eventually};
use crate::peers::CHAT;
use crate::world::{
    PATIENCE, ReceivedRequest, TestEngine, TestGateway, nobody, pool_of, until_end,
};

const SQL: &str = r#"{"model":"sql"}"#;
/// Enough for both engines of a pool to be chosen.
const CHATS: usize = 40;
const CLOSE: &str = "connection: close\r\ncontent-type: application/json\r\n";

/// Treats names as vLLM 0.32 and SGLang 1.0.1 do. An answer's `weights` say what has computed it.
struct LoraEngine {
    server: TestEngine,
    state: Arc<LoraState>,
}

struct LoraState {
    kind: EngineKind,
    has_adapter: AtomicBool,
    /// The engine closes the connection of every request for its model.
    is_dying: AtomicBool,
}

impl LoraEngine {
    async fn start(kind: EngineKind) -> Self {
        let state = Arc::new(LoraState {
            kind,
            has_adapter: AtomicBool::new(true),
            is_dying: AtomicBool::new(false),
        });

        let served = Arc::clone(&state);
        let script = move |mut asked: ReceivedRequest| {
            let answer = served.answer(&asked);
            async move {
                if let Some((status, body)) = answer {
                    asked.answer(status, CLOSE, &body.to_string()).await;
                }
            }
        };
        let server = TestEngine::start("", script).await;
        Self { server, state }
    }

    fn requests(&self) -> usize {
        let asked = self.server.asked.lock().unwrap();
        let posts = asked.iter().filter(|(head, _)| head.starts_with("POST"));
        posts.count()
    }
}

impl LoraState {
    fn answer(&self, asked: &ReceivedRequest) -> Option<(u16, Value)> {
        let path = asked.path();
        if asked.head.starts_with("GET") {
            return Some(self.describe(path));
        }
        if asked.body.contains("/missing") {
            return Some((400, json!({"success": false})));
        }
        if path.ends_with("_lora_adapter") {
            self.has_adapter.store(!path.contains("unload"), Relaxed);
            return Some((200, json!({})));
        }
        if self.is_dying.load(Relaxed) {
            return None;
        }

        let Ok(body) = asked.body.parse::<Value>() else {
            return Some((400, json!({})));
        };
        Some(match self.weights_for(path, &body) {
            Some(weights) => (200, json!({"model": body["model"], "weights": weights})),
            None if self.kind == EngineKind::Vllm => (404, json!({})),
            None => (
                400,
                json!({"message": "Got LoRA adapter that has never been loaded: x"}),
            ),
        })
    }

    fn describe(&self, path: &str) -> (u16, Value) {
        let mut models = vec![json!({"id": "q", "owned_by": self.kind.to_string()})];
        if self.has_adapter.load(Relaxed) {
            models.push(json!({"id": "sql", "root": "/sql", "parent": "q"}));
        }

        match path {
            "/v1/models" => (200, json!({"data": models})),
            "/server_info" => (200, json!({"version": "1.0.1", "enable_lora": true})),
            _ => (404, json!({})),
        }
    }

    fn weights_for(&self, path: &str, body: &Value) -> Option<&'static str> {
        let model = body["model"].as_str()?;
        if self.kind == EngineKind::Vllm {
            return match model {
                "q" => Some("base"),
                "sql" if self.has_adapter.load(Relaxed) => Some("adapter"),
                _ => None,
            };
        }

        let reads_name = path.ends_with("/completions") || path == "/invocations";
        if (reads_name && model.ends_with(":sql")) || body["lora_path"] == "sql" {
            // SGLang loads an unloaded adapter again.
            self.has_adapter.store(true, Relaxed);
            return Some("adapter");
        }
        let names_other_adapter = reads_name && model.contains(':');
        (!names_other_adapter).then_some("base")
    }
}

async fn gateway_before(engines: &[&LoraEngine]) -> TestGateway {
    // Otherwise an adapter would stay at the engine of its first request.
    let mut picker = PickerSettings::default();
    picker.policy.adapter_load_ms = 0;

    let addresses = Vec::from_iter(engines.iter().map(|engine| engine.server.address));
    let pool = pool_of(&addresses, None, Vec::new());
    TestGateway::over(pool, picker, Keys::default(), GatewaySettings::default()).await
}

async fn mixed_pool() -> ([LoraEngine; 2], TestGateway) {
    let vllm = LoraEngine::start(EngineKind::Vllm).await;
    let sglang = LoraEngine::start(EngineKind::Sglang).await;
    let gateway = gateway_before(&[&vllm, &sglang]).await;
    ([vllm, sglang], gateway)
}

/// Chats that differ in their first message spread over the engines.
fn new_chat(model: &str, number: usize) -> String {
    let message = json!({"role": "user", "content": number.to_string()});
    json!({"model": model, "messages": [message]}).to_string()
}

#[track_caller]
fn assert_by_adapter(answer: &str, model: &str) {
    let expected = json!({"model": model, "weights": "adapter"}).to_string();
    assert!(answer.contains(&expected), "{answer}");
}

#[tokio::test]
async fn adapter_answers_at_both_kinds_of_engine_under_the_clients_name() {
    for model in ["sql", "q:sql"] {
        let (engines, gateway) = mixed_pool().await;

        for number in 0..CHATS {
            let body = new_chat(model, number);
            assert_by_adapter(&gateway.ask(CHAT, "", &body).await, model);
        }

        let requests = engines.each_ref().map(LoraEngine::requests);
        assert!(!requests.contains(&0), "{requests:?}");
        assert_eq!(requests.iter().sum::<usize>(), CHATS);
    }
}

#[tokio::test]
async fn adapter_name_follows_a_retry_to_the_other_kind_of_engine() {
    for dying in 0..2 {
        let (engines, gateway) = mixed_pool().await;
        engines[dying].state.is_dying.store(true, Relaxed);

        for number in 0..CHATS {
            let body = new_chat("sql", number);
            assert_by_adapter(&gateway.ask(CHAT, "", &body).await, "sql");
        }

        assert_ne!(engines[dying].requests(), 0);
    }
}

#[tokio::test]
async fn adapter_name_is_changed_in_the_compressed_body_of_a_retry() {
    let ([vllm, _sglang], gateway) = mixed_pool().await;
    vllm.state.is_dying.store(true, Relaxed);

    for number in 0..CHATS {
        let request = with_gzip(&new_chat("sql", number));
        let mut client = TcpStream::connect(gateway.address).await.unwrap();
        client.write_all(&request).await.unwrap();
        assert_by_adapter(&until_end(&mut client).await, "sql");
    }

    assert_ne!(vllm.requests(), 0);
}

/// The whole HTTP request.
fn with_gzip(chat: &str) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(chat.as_bytes()).unwrap();
    let body = encoder.finish().unwrap();

    let head = format!(
        "{CHAT} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-encoding: gzip\r\n\
         content-length: {}\r\n\r\n",
        body.len()
    );
    [head.as_bytes(), &body].concat()
}

#[tokio::test]
async fn adapter_requests_avoid_sglang_on_routes_where_it_would_use_the_base_model() {
    let ([_vllm, sglang], mixed) = mixed_pool().await;
    let only_sglang = gateway_before(&[&sglang]).await;

    for route in ["POST /v1/responses", "POST /generate", "POST /encode"] {
        for number in 0..CHATS {
            let body = new_chat("sql", number);
            assert_by_adapter(&mixed.ask(route, "", &body).await, "sql");
        }

        let refused = only_sglang.ask(route, "", SQL).await;
        assert!(refused.starts_with("HTTP/1.1 400"), "{refused}");
        assert!(refused.contains("instead of the adapter `sql`"));
    }
    for (route, body) in [
        ("POST /v1/responses", r#"{"model":"q:sql"}"#),
        ("POST /v1/audio/transcriptions", r#"{"model":"q:sql"}"#),
        ("POST /v1/rerank", r#"{"model":"sql","lora_path":"sql"}"#),
    ] {
        let refused = only_sglang.ask(route, "", body).await;
        assert!(refused.starts_with("HTTP/1.1 400"), "{route}: {refused}");
    }
    assert_eq!(sglang.requests(), 0);
}

#[tokio::test]
async fn sglang_keeps_its_default_name_and_its_own_ways_to_name_an_adapter() {
    let sglang = LoraEngine::start(EngineKind::Sglang).await;
    let gateway = gateway_before(&[&sglang]).await;

    for (route, body) in [
        (CHAT, r#"{"model":"default"}"#),
        (CHAT, r#"{"model":"q:sql"}"#),
        (CHAT, r#"{"model":"default:sql"}"#),
        ("POST /generate", r#"{"model":"sql","lora_path":"sql"}"#),
        ("POST /invocations", r#"{"model":"sql","lora_path":"sql"}"#),
        ("POST /invocations", r#"{"model":"q:sql"}"#),
        ("POST /v1/tokenize", SQL),
        ("POST /api/show", SQL),
        ("POST /v1/responses/input_tokens", SQL),
        ("POST /api/chat", r#"{"model":"q:latest"}"#),
    ] {
        let answer = gateway.ask(route, "", body).await;

        assert!(answer.starts_with("HTTP/1.1 200"), "{route}: {answer}");
        let asked = sglang.server.asked.lock().unwrap();
        let (_, sent) = asked
            .iter()
            .rfind(|(head, _)| head.starts_with("POST"))
            .unwrap();
        assert_eq!(sent, body);
    }
}

#[tokio::test]
async fn adapter_that_sglang_has_evicted_answers_at_a_gateway_that_has_never_seen_it() {
    let sglang = LoraEngine::start(EngineKind::Sglang).await;
    sglang.state.has_adapter.store(false, Relaxed);
    let gateway = gateway_before(&[&sglang]).await;
    assert!(gateway.engines.listing("sql").is_empty());

    assert_by_adapter(&gateway.ask(CHAT, "", SQL).await, "sql");
}

#[tokio::test]
async fn unknown_name_gets_404_at_sglang_and_503_while_an_engine_has_not_listed_its_models() {
    let sglang = LoraEngine::start(EngineKind::Sglang).await;
    let listed = gateway_before(&[&sglang]).await;
    let with_one_down = TestGateway::without_scorer(&[sglang.server.address, nobody()]).await;

    for route in [CHAT, "POST /v1/responses", "POST /v1/audio/speech"] {
        let refused = listed.ask(route, "", r#"{"model":"code"}"#).await;
        assert!(refused.starts_with("HTTP/1.1 404"), "{route}: {refused}");
        assert!(refused.contains("models[].aliases"), "{route}: {refused}");

        let refused = with_one_down.ask(route, "", r#"{"model":"code"}"#).await;
        assert!(refused.starts_with("HTTP/1.1 503"), "{route}: {refused}");
    }
}

#[tokio::test]
async fn engine_that_lists_only_for_its_key_serves_a_client_that_has_it() {
    async fn respond(mut asked: ReceivedRequest) {
        let status = if asked.head.contains("sk-engine") {
            200
        } else {
            401
        };
        let list = r#"{"data":[{"id":"q","owned_by":"sglang"}]}"#;
        asked.answer(status, CLOSE, list).await;
    }
    let sglang = TestEngine::start("", respond).await;
    let gateway = TestGateway::without_scorer(&[sglang.address]).await;

    let refused = gateway.chat().await;
    let key = "authorization: Bearer sk-engine\r\n";
    let answer = gateway.ask(CHAT, key, r#"{"model":"q"}"#).await;

    assert!(refused.starts_with("HTTP/1.1 503"), "{refused}");
    assert!(refused.contains("epp.scrape.key_file"), "{refused}");
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

#[tokio::test]
async fn adapter_that_a_trainer_has_just_loaded_at_sglang_answers() {
    let sglang = LoraEngine::start(EngineKind::Sglang).await;
    sglang.state.has_adapter.store(false, Relaxed);
    let gateway = gateway_before(&[&sglang]).await;

    sglang.state.has_adapter.store(true, Relaxed);

    assert_by_adapter(&gateway.ask(CHAT, "", SQL).await, "sql");
}

#[tokio::test]
async fn adapter_whose_load_has_failed_does_not_get_the_base_model() {
    let sglang = LoraEngine::start(EngineKind::Sglang).await;
    let gateway = gateway_before(&[&sglang]).await;
    let load = json!({"lora_name": "broken", "lora_path": "/missing"}).to_string();
    let request = |_: &Engine| {
        Ok(Request::post("/load_lora_adapter")
            .body(load.clone().into())
            .unwrap())
    };
    let selection = gateway.engines.select("all", |_| true).unwrap();
    let outcomes = gateway
        .engines
        .administer(selection, request, PATIENCE)
        .await;
    assert!(!outcomes.is_ok());

    let refused = gateway.ask(CHAT, "", r#"{"model":"broken"}"#).await;

    assert!(refused.starts_with("HTTP/1.1 404"), "{refused}");
}

async fn unload_adapter(gateway: &TestGateway) {
    let unload = Action::UnloadAdapter {
        name: "sql".to_owned(),
    };
    let request = |engine: &Engine| {
        let (path, body) = unload.request(engine.kind().unwrap()).unwrap();
        Ok(Request::post(path).body(body.to_string().into()).unwrap())
    };

    let engines = &gateway.engines;
    let selection = engines.select("all", |_| true).unwrap();
    engines.administer(selection, request, PATIENCE).await;
    eventually(async || engines.listing("sql").is_empty()).await;
}

#[tokio::test]
async fn unloaded_adapter_is_not_expected_back_with_an_engine_that_has_left() {
    let staying = LoraEngine::start(EngineKind::Vllm).await;
    let leaving = LoraEngine::start(EngineKind::Sglang).await;
    let addresses = [staying.server.address, leaving.server.address];
    let site = Site::start().await;
    site.list(&addresses, &[]).await;
    site.list(&addresses[..1], &[]).await;

    unload_adapter(&site.gateway).await;
    let refused = site.gateway.ask(CHAT, "", SQL).await;

    assert!(refused.starts_with("HTTP/1.1 404"), "{refused}");
}

#[tokio::test]
async fn unloaded_adapter_is_refused_and_stays_unloaded_at_sglang() {
    let sglang = LoraEngine::start(EngineKind::Sglang).await;
    let gateway = gateway_before(&[&sglang]).await;

    unload_adapter(&gateway).await;

    for body in [SQL, r#"{"model":"q:sql"}"#] {
        let refused = gateway.ask(CHAT, "", body).await;
        assert!(refused.starts_with("HTTP/1.1 404"), "{refused}");
    }
    assert!(!sglang.state.has_adapter.load(Relaxed));
}

#[tokio::test]
async fn sglang_with_new_weights_gets_their_path_on_the_route_that_checks_it() {
    async fn respond(mut asked: ReceivedRequest) {
        let body = asked.body.clone();
        let status = if body.contains("/new") { 200 } else { 404 };
        asked.answer(status, CLOSE, &body).await;
    }
    let sglang = TestEngine::start("q", respond).await;
    sglang.route(
        "/v1/models",
        200,
        r#"{"data":[{"id":"/new","owned_by":"sglang"}]}"#,
    );
    sglang.route(
        "/server_info",
        200,
        r#"{"version":"1.0.1","served_model_name":"q"}"#,
    );
    sglang.route("/ready", 200, "");
    let gateway = TestGateway::without_scorer(&[sglang.address]).await;

    let answer = gateway
        .ask("POST /v1/responses", "", r#"{"model":"q"}"#)
        .await;

    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    assert!(answer.contains(r#"{"model":"q"}"#), "{answer}");
}

#[tokio::test]
async fn peer_gets_the_clients_name_for_an_adapter() {
    let sglang = LoraEngine::start(EngineKind::Sglang).await;
    let peer = Site::start().await;
    peer.list(&[sglang.server.address], &[]).await;
    let site = Site::start().await;
    site.list(&[], &[("ohio", peer.address())]).await;

    assert_by_adapter(&site.gateway.ask(CHAT, "", SQL).await, "sql");

    let snapshot = site.gateway.engines.current();
    assert_eq!(snapshot.peers[0].kind(), Some(EngineKind::Sglang));
    assert_eq!(
        snapshot.peers[0].resolve_name("sql"),
        NameAtEngine::Unchanged
    );
}
