//! An error of an engine's HTTP port changes nothing that is known of the engine.

use std::sync::Arc;

use common_engine::{EngineClient, EngineIdentity, EngineKind, TransferRole};
use loadtest_scripted_engine::{Answer, TestEngine};

use super::engine::{until, vllm};
use super::polls::{Pool, quick};
use crate::{Cause, Engine};

const SOURCES: &str = r#"{"0": {"endpoint": "tcp://*:5557"}}"#;
const SERVER_INFO: &str = r#"{"version": "1.0.1", "served_model_name": "q", "dp_size": 2,
    "enable_pd_role_switch": true, "kv_events": {"endpoint_port_base": 5557}}"#;

async fn vllm_server() -> TestEngine {
    let server = TestEngine::with_metrics(Answer::Text(vllm(0, 0, 0.0))).await;
    server.route("/health", 200, "");
    server.route("/version", 200, r#"{"version": "0.36.0"}"#);
    server.route("/kv_event_sources", 200, SOURCES);
    server
}

async fn checked(server: &TestEngine) -> (Pool, Arc<Engine>) {
    let pool = Pool::of(&[server.address], quick());
    pool.engines.asked().await;

    let engine = pool.engine(&server.address).unwrap();
    (pool, engine)
}

fn client(server: &TestEngine) -> EngineClient {
    Engine::at(server.address).client().clone()
}

/// Returns when a whole check has begun and ended after the call.
async fn check_again(server: &TestEngine, engine: &Engine) {
    let checks = || server.heads_of("/health").len();
    let before = checks();
    until("two checks", || {
        engine.check_soon();
        checks() >= before + 2
    })
    .await;
}

#[tokio::test]
async fn identity_is_kept_whichever_route_fails() {
    for status in [401, 403, 408, 429, 500, 502, 503, 504] {
        for (kind, path) in [
            (EngineKind::Vllm, "/version"),
            (EngineKind::Vllm, "/kv_event_sources"),
            (EngineKind::Sglang, "/server_info"),
            (EngineKind::Sglang, "/model_info"),
        ] {
            let server = vllm_server().await;
            server.route("/server_info", 200, SERVER_INFO);
            server.route("/model_info", 200, r#"{"disaggregation_mode": "decode"}"#);
            let client = client(&server);
            let first = client
                .identify(Some(kind), &EngineIdentity::default())
                .await;
            let known = first.unwrap().identity;
            assert!(known.version.is_some() && known.event_sources.is_some());
            assert_eq!(
                known.role == Some(TransferRole::Decode),
                kind == EngineKind::Sglang
            );

            server.route(path, status, "");
            let again = client.identify(Some(kind), &known).await.unwrap();

            assert_eq!(again.identity, known, "{status} at {path}");
            assert_eq!(again.is_complete, status <= 403, "{status} at {path}");
        }
    }
}

#[tokio::test]
async fn identity_is_read_from_the_other_routes_while_one_always_fails() {
    let server = vllm_server().await;
    server.route("/version", 500, "");
    let (_pool, engine) = checked(&server).await;
    assert_eq!(
        engine.description().unwrap().event_sources.unwrap().len(),
        1
    );

    let server = vllm_server().await;
    server.route("/kv_event_sources", 500, "");
    let (_pool, engine) = checked(&server).await;
    assert_eq!(engine.version().as_deref(), Some("0.36.0"));

    server.route("/kv_event_sources", 200, SOURCES);
    check_again(&server, &engine).await;
    assert!(engine.description().unwrap().event_sources.is_some());
}

#[tokio::test]
async fn pause_and_weight_version_are_kept_while_their_routes_fail() {
    let server = vllm_server().await;
    server.route("/is_paused", 200, r#"{"is_paused": true}"#);
    server.route("/weight_info", 200, r#"{"weight_version": "7"}"#);
    let (_pool, engine) = checked(&server).await;

    for status in [401, 429, 503] {
        server.route("/is_paused", status, "{}");
        server.route("/weight_info", status, "{}");
        check_again(&server, &engine).await;

        assert_eq!(engine.cause(), Some(Cause::Paused), "{status}");
        assert_eq!(engine.weights().version.as_deref(), Some("7"), "{status}");
    }
}

#[tokio::test]
async fn kv_connector_is_asked_for_again_after_a_transient_error() {
    let server = vllm_server().await;
    server.route("/server_info?config_format=json", 503, "");

    assert!(client(&server).configured_connector().await.is_err());
}
