//! What keeps the tenants of API keys apart: salts here, and stored objects in [`objects`].

mod objects;

use std::io::Write;

use common_engine::EngineKind;
use pool_discovery::Discovery;
use pool_monitor::{Engines, MonitorSettings};
use router_decision::PickerSettings;
use router_gateway::{GatewaySettings, Keys};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::busy;
use crate::guard::{keys, lasting_file, status};
use crate::peers::{CHAT, cluster, peer};
use crate::world::{ReceivedRequest, TestEngine, TestGateway, until_end, view_of};

pub(crate) const KEYS: &str = "\
    sk-ann1 tenant=lab\n\
    sk-amy1 name=amy tenant=lab\n\
    sk-bob1 tenant=shop\n\
    sk-eve1 name=lab\n\
    sk-pat1\n\
    sk-far1 peer=far";
pub(crate) const ANN: &str = "x-api-key: sk-ann1\r\n";
/// Of the same tenant as [`ANN`].
const AMY: &str = "x-api-key: sk-amy1\r\n";
const BOB: &str = "x-api-key: sk-bob1\r\n";
/// Has the name of that tenant, but no tenant.
const EVE: &str = "x-api-key: sk-eve1\r\n";
const PLAIN: &str = "x-api-key: sk-pat1\r\n";
const PEER_KEY: &str = "sk-far1";

const SALT_PREFIX: &str = "kvatlas-tenant-";

async fn works(asked: ReceivedRequest) {
    asked.answer_json("{}").await;
}

async fn gateway_and_engine() -> (TestGateway, TestEngine) {
    let engine = TestEngine::start("q", works).await;
    let gateway = TestGateway::deciding(&[engine.address], keys(KEYS)).await;
    (gateway, engine)
}

/// A cluster without engines, whose peer is `far`.
async fn entry_before(far: &TestGateway, clients: Keys) -> TestGateway {
    let key = lasting_file(PEER_KEY);
    let peers = vec![peer("far", far.address, None, Some(&key))];
    cluster(None, &[], peers, clients).await
}

/// Of a name that stands twice the last counts, as in engines.
fn last_body(engine: &TestEngine) -> Value {
    let (_, body) = engine.asked.lock().unwrap().pop().unwrap();
    serde_json::from_str(&body).unwrap()
}

/// The salt with which a chat reaches the engine.
async fn salt_at(engine: &TestEngine, gateway: &TestGateway, key: &str, sent: &Value) -> Value {
    let body = json!({"model": "q", "cache_salt": sent}).to_string();
    let answer = gateway.ask(CHAT, key, &body).await;
    assert_eq!(status(&answer), "200", "{answer}");
    last_body(engine)["cache_salt"].take()
}

async fn ask_with_bytes(gateway: &TestGateway, path: &str, headers: &str, body: &[u8]) -> String {
    let length = body.len();
    let head = format!(
        "POST {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n"
    );

    let mut client = TcpStream::connect(gateway.address).await.unwrap();
    let request = [head.as_bytes(), body].concat();
    client.write_all(&request).await.unwrap();
    until_end(&mut client).await
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

#[tokio::test]
async fn tenant_salt_is_shared_by_its_keys_and_cannot_be_sent_by_others() {
    let (gateway, engine) = gateway_and_engine().await;
    let salt = async |key, sent: &Value| salt_at(&engine, &gateway, key, sent).await;

    let of_lab = salt(ANN, &Value::Null).await;
    assert!(of_lab.as_str().unwrap().starts_with(SALT_PREFIX));
    for unset in [Value::Null, json!(""), json!([])] {
        assert_eq!(salt(AMY, &unset).await, of_lab);
    }
    assert_ne!(salt(AMY, &json!("own")).await, of_lab);

    for key in [BOB, EVE, PLAIN] {
        assert_ne!(salt(key, &Value::Null).await, of_lab);
        assert_ne!(salt(key, &of_lab).await, of_lab);
        assert_ne!(salt(key, &json!([of_lab])).await[0], of_lab);
    }
}

#[tokio::test]
async fn tenant_salt_is_set_for_each_prompt_of_a_batch() {
    let (gateway, engine) = gateway_and_engine().await;
    let salt = async |sent: Value| salt_at(&engine, &gateway, ANN, &sent).await;

    let expected = json!([salt(json!("a")).await, salt(Value::Null).await]);
    assert_eq!(salt(json!(["a", ""])).await, expected);
}

#[tokio::test]
async fn tenant_salt_is_set_on_every_route_that_may_cache_a_prompt() {
    let (gateway, engine) = gateway_and_engine().await;
    let of_lab = salt_at(&engine, &gateway, ANN, &Value::Null).await;
    let sent_to = async |path: &str, body: &str| {
        gateway.ask(&format!("POST {path}"), ANN, body).await;
        last_body(&engine)
    };

    for path in [
        "/v1/completions",
        "/v1/%63ompletions/",
        "/v1/chat/completions/batch",
        "/v1/responses",
        "/v1/messages",
        "/v1/embeddings",
        "/v2/rerank",
        "/v1/decisions",
        "/pooling",
        "/generate",
        "/inference/v1/generate",
        "/invocations",
        "/v1/a_route_of_next_year",
    ] {
        assert_eq!(sent_to(path, "{}").await["cache_salt"], of_lab, "{path}");
    }

    for body in ["{}", r#"{"parameters":null}"#, r#"{"parameters":{"n":1}}"#] {
        let sent = sent_to("/vertex_generate", body).await;
        assert_eq!(sent["parameters"]["cache_salt"], of_lab, "{body}");
    }
    for path in ["/tokenize", "/v1/messages/count_tokens", "/v1/videos"] {
        assert_eq!(sent_to(path, "{}").await, json!({}), "{path}");
    }
}

#[tokio::test]
async fn tenant_salt_cannot_be_forged_by_size_spelling_type_or_encoding() {
    let (gateway, engine) = gateway_and_engine().await;
    let of_lab = salt_at(&engine, &gateway, ANN, &Value::Null).await;

    let plain = format!(r#"{{"cache_salt":{of_lab}}}"#);
    let padding = "x".repeat(1100 << 10);
    let long = format!(r#"{{"prompt":"{padding}","cache_salt":{of_lab}}}"#);
    let escaped = plain.replace('_', r"\u005f").replace('k', r"\u006b");
    let utf16 = plain.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let forgeries: [(&str, Vec<u8>); 6] = [
        ("", long.into()),
        ("", escaped.into()),
        ("", utf16),
        ("", format!("\u{feff}{plain}").into()),
        ("content-encoding: gzip\r\n", gzip(&plain)),
        ("content-type: multipart/form-data\r\n", plain.into()),
    ];

    for key in [BOB, PLAIN] {
        for (headers, body) in &forgeries {
            let answer =
                ask_with_bytes(&gateway, "/generate", &format!("{key}{headers}"), body).await;
            assert_eq!(status(&answer), "200", "{answer}");

            let head = engine.asked.lock().unwrap()[0].0.clone();
            let salt = last_body(&engine)["cache_salt"].take();
            assert!(salt.as_str().unwrap().starts_with(SALT_PREFIX) && salt != of_lab);
            assert!(!head.contains("content-encoding"), "{head}");
        }
    }
}

#[tokio::test]
async fn tenant_isolation_refuses_a_body_whose_salt_cannot_be_checked() {
    let (gateway, engine) = gateway_and_engine().await;

    let plain = r#"{"cache_salt":"a"}"#;
    let utf32 = plain.chars().flat_map(|char| u32::from(char).to_le_bytes());
    let long_salt = format!(r#"{{"cache_salt":"{}"}}"#, "a".repeat(65 << 10));
    let unchecked: [(&str, Vec<u8>); 8] = [
        ("", r#"{"cache_salt":"a","cache\u005fsalt":"b"}"#.into()),
        ("", r#"{"n":NaN,"cache_salt":"a"}"#.into()),
        ("", r#"{"cache_salt":[["a"]]}"#.into()),
        ("", long_salt.into()),
        ("", utf32.collect()),
        ("", gzip(plain)),
        (
            "x-body-compressed: zstd\r\n",
            b"\x50\x2a\x4d\x18\0\0\0\0".into(),
        ),
        ("content-encoding: br\r\n", "?".into()),
    ];

    for key in [ANN, PLAIN] {
        for (headers, body) in &unchecked {
            let answer =
                ask_with_bytes(&gateway, "/generate", &format!("{key}{headers}"), body).await;
            assert_eq!(status(&answer), "400", "{answer}");
            assert!(answer.contains("`gateway.tenant_isolation`"), "{answer}");
        }
    }
    assert_eq!(engine.count(), 0);
}

#[tokio::test]
async fn tenant_isolation_leaves_uploads_and_other_clients_bodies_unchanged() {
    let (gateway, engine) = gateway_and_engine().await;
    let form =
        "--x\r\ncontent-disposition: form-data; name=\"file\"\r\n\r\ncache_salt\r\n--x--\r\n";

    for (key, line, body) in [
        (ANN, "POST /v1/audio/transcriptions", form),
        (PLAIN, "POST /v1/ocr", form),
        (PLAIN, CHAT, r#"{ "model": "q", "cache_salt": "own" }"#),
        (EVE, CHAT, r#"{ "model": "q", "user": "\u0041" }"#),
    ] {
        gateway.ask(line, key, body).await;
        assert_eq!(engine.asked.lock().unwrap().pop().unwrap().1, body);
    }
}

#[tokio::test]
async fn tenant_isolation_can_be_turned_off() {
    let engine = TestEngine::start("q", works).await;
    let settings = GatewaySettings {
        tenant_isolation: false,
        ..GatewaySettings::default()
    };
    let gateway = TestGateway::with(&[engine.address], keys(KEYS), settings).await;

    assert_eq!(salt_at(&engine, &gateway, ANN, &json!("a")).await, "a");
    assert_eq!(status(&gateway.ask("GET /v1/videos", ANN, "").await), "200");
}

#[tokio::test]
async fn tenant_salt_is_the_same_in_a_retry() {
    let fails = TestEngine::start("q", busy).await;
    let engine = TestEngine::start("q", works).await;
    let engines = [fails.address, engine.address];
    let gateway = TestGateway::with(&engines, keys(KEYS), GatewaySettings::default()).await;

    let salt = salt_at(&engine, &gateway, ANN, &Value::Null).await;

    assert!(salt.is_string());
    assert_eq!(last_body(&fails)["cache_salt"], salt);
}

#[tokio::test]
async fn tenant_salt_is_the_same_through_a_peer_and_cannot_be_forged_through_one() {
    let (far, engine) = gateway_and_engine().await;
    let of_lab = salt_at(&engine, &far, ANN, &Value::Null).await;

    let entry = entry_before(&far, keys(KEYS)).await;
    assert_eq!(salt_at(&engine, &entry, ANN, &Value::Null).await, of_lab);
    assert_ne!(salt_at(&engine, &entry, PLAIN, &of_lab).await, of_lab);

    let without_tenants = entry_before(&far, Keys::default()).await;
    for claim in ["", "x-kvatlas-isolation: tenant\r\n"] {
        assert_ne!(
            salt_at(&engine, &without_tenants, claim, &of_lab).await,
            of_lab
        );
    }
}

#[tokio::test]
async fn tenants_stay_apart_behind_a_chained_gateway() {
    let (second, engine) = gateway_and_engine().await;
    let keys = Keys::read(Some(lasting_file(KEYS)), Some(lasting_file("sk-pat1"))).unwrap();
    let first = TestGateway::with(&[second.address], keys, GatewaySettings::default()).await;
    let salt = async |key| salt_at(&engine, &first, key, &Value::Null).await;

    assert_eq!(salt(ANN).await, salt(AMY).await);
    assert_ne!(salt(ANN).await, salt(BOB).await);

    let sent_by_first = salt_at(&engine, &second, ANN, &Value::Null).await;
    let forged = salt_at(&engine, &second, EVE, &sent_by_first).await;
    assert_ne!(forged, salt(ANN).await);
}

#[tokio::test]
async fn tenant_salt_cannot_be_forged_at_a_peer_that_has_no_tenants() {
    let engine = TestEngine::start("q", works).await;
    let far = TestGateway::deciding(&[engine.address], keys("sk-far1 peer=far\nsk-pat1")).await;
    let entry = entry_before(&far, keys(KEYS)).await;
    let of_lab = salt_at(&engine, &entry, ANN, &Value::Null).await;

    let peer_that_has_not_checked = format!("x-api-key: {PEER_KEY}\r\n");
    for key in [PLAIN, &peer_that_has_not_checked] {
        assert_ne!(salt_at(&engine, &far, key, &of_lab).await, of_lab);
    }
    assert_eq!(status(&far.ask("GET /v1/videos", PLAIN, "").await), "200");
}

#[tokio::test]
async fn tenant_is_refused_a_route_on_which_its_engine_drops_the_salt() {
    for (kind, line, expected) in [
        (EngineKind::Sglang, "POST /api/chat", "403"),
        (EngineKind::Sglang, "POST /api/generate/", "403"),
        (EngineKind::Vllm, "POST /cohere/v2/chat", "403"),
        (EngineKind::Ollama, "POST /api/chat", "200"),
    ] {
        let engine = TestEngine::start("q", works).await;
        let views = Discovery::fixed(view_of(&[engine.address], Vec::new()));
        let monitor = MonitorSettings {
            kind: Some(kind),
            ..MonitorSettings::default()
        };
        let pool = Engines::new(monitor, views.views()).unwrap().into();
        let picker = PickerSettings::default();
        let far = TestGateway::over(pool, picker, keys(KEYS), GatewaySettings::default()).await;
        let entry = entry_before(&far, keys(KEYS)).await;

        for gateway in [&far, &entry] {
            let ask = async |key| gateway.ask(line, key, r#"{"model":"q"}"#).await;
            assert_eq!(status(&ask(ANN).await), expected, "{line}");
            assert_eq!(status(&ask(PLAIN).await), "200", "{line}");
        }
    }
}
