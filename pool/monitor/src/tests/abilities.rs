//! What engines report of their role, their version and their connector.

use std::sync::Arc;
use std::time::Duration;

use common_engine::{Bytes, EngineApiKey, KvConnector, TransferRole};
use http::{HeaderValue, Request};
use loadtest_scripted_engine::{Answer, TestEngine};
use pool_discovery::{PoolEndpoint, PoolView};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::engine::{until, vllm};
use super::polls::{Pool, quick};
use super::recordings::recorded;
use crate::{Engine, Engines, MonitorSettings, UnusableMetricsReason};

const SGLANG: &str = "sglang:num_running_reqs 0\nsglang:num_queue_reqs 0\n";
const PREFILL: (&str, &str) = ("llm-d.ai/role", "prefill");

/// The record of `server` after its first check, and the task that polls it.
async fn checked(
    server: &TestEngine,
    labels: &[(&str, &str)],
) -> (Arc<Engine>, AbortOnDropHandle<()>) {
    let mut endpoint = PoolEndpoint::new("engine".to_owned(), server.address);
    for (name, value) in labels {
        endpoint
            .labels
            .insert((*name).to_owned(), (*value).to_owned());
    }
    let view = PoolView {
        synced: true,
        endpoints: vec![Arc::new(endpoint)],
        ..PoolView::default()
    };

    let (_, views) = watch::channel(Arc::new(view));
    let engines = Arc::new(Engines::new(MonitorSettings::default(), views).unwrap());
    let task = AbortOnDropHandle::new(tokio::spawn(Arc::clone(&engines).run()));
    engines.asked().await;
    (Arc::clone(&engines.current().engines[0]), task)
}

async fn sglang(server_info: &'static str) -> TestEngine {
    let server = TestEngine::with_metrics(Answer::Text(SGLANG.to_owned())).await;
    server.route("/ready", 200, "");
    server.route("/server_info", 200, server_info);
    server
}

#[tokio::test]
async fn the_reported_bootstrap_port_holds_unless_the_operator_names_one() {
    let server = sglang(recorded("sglang/answers/v1.0.2-prefill-server-info.json").leak()).await;

    let (engine, _task) = checked(&server, &[PREFILL]).await;
    assert_eq!(engine.reported_role(), Some(TransferRole::Prefill));
    assert_eq!(engine.bootstrap_port(), 8999);

    let (engine, _task) = checked(&server, &[PREFILL, ("sglang.ai/bootstrap-port", "8998")]).await;
    assert_eq!(engine.bootstrap_port(), 8998);
    assert_eq!(Engine::at(server.address).bootstrap_port(), 8998);
}

#[tokio::test]
async fn a_role_that_can_be_switched_is_not_taken_from_the_startup_flags() {
    let info =
        r#"{"version": "1.0.1", "disaggregation_mode": "prefill", "enable_pd_role_switch": true}"#;
    let server = sglang(info).await;
    server.route("/model_info", 200, r#"{"disaggregation_mode": "decode"}"#);

    let (engine, _task) = checked(&server, &[]).await;
    assert_eq!(engine.reported_role(), Some(TransferRole::Decode));
}

#[tokio::test]
async fn only_sglang_gets_the_admin_key_and_after_a_401_the_api_key() {
    let vllm = TestEngine::with_metrics(Answer::Text(vllm(0, 0, 0.0))).await;
    let sglang = sglang("{}").await;
    sglang.route("/for_admins", 200, "");
    sglang.route("/for_users", 401, "");
    let key = |key| EngineApiKey::Header(HeaderValue::from_static(key));
    let settings = MonitorSettings {
        key: key("Bearer user"),
        admin_key: key("Bearer admin"),
        ..quick()
    };
    let pool = Pool::of(&[vllm.address, sglang.address], settings);
    pool.engines.asked().await;

    for (path, is_administration, expected) in [
        ("/for_admins", true, &[true][..]),
        ("/for_users", true, &[true, false]),
        ("/v1/files", false, &[false]),
    ] {
        let mut selection = pool.engines.select("all", |_| true).unwrap();
        if !is_administration {
            selection.withhold_admin_key();
        }
        let request = |_: &Engine| Ok(Request::get(path).body(Bytes::new()).unwrap());
        pool.engines
            .administer(selection, request, Duration::from_secs(60))
            .await;

        let as_admin = |server: &TestEngine| {
            Vec::from_iter(
                server
                    .heads_of(path)
                    .iter()
                    .map(|head| head.contains("Bearer admin")),
            )
        };
        assert_eq!(as_admin(&sglang), expected, "{path}");
        assert_eq!(as_admin(&vllm), [false], "{path}");
    }
}

#[tokio::test]
async fn metrics_redirect_is_reported_as_the_scrape_error() {
    let redirect = b"HTTP/1.1 307 x\r\nlocation: /metrics/\r\ncontent-length: 0\r\n\r\n";
    let server = TestEngine::with_metrics(Answer::Raw(redirect.to_vec())).await;
    let (engine, _task) = checked(&server, &[]).await;
    assert_eq!(
        engine.scrape_fault(),
        Some(UnusableMetricsReason::Redirected)
    );
}

#[tokio::test]
async fn an_unknown_version_equals_every_other() {
    let older_server = sglang(r#"{"version": "0.5.23"}"#).await;
    let newer_server = sglang(r#"{"version": "1.0.1"}"#).await;
    let (older, _task) = checked(&older_server, &[]).await;
    let (newer, _task) = checked(&newer_server, &[]).await;
    let unknown = Engine::at(older_server.address);

    assert!(older.has_version_of(&older) && !older.has_version_of(&newer));
    assert!(older.has_version_of(&unknown) && unknown.has_version_of(&newer));
}

#[tokio::test]
async fn kv_connector_without_metrics_is_read_from_server_info() {
    let path = "/server_info?config_format=json";
    let info = r#"{"vllm_config": {"kv_transfer_config": {"kv_connector": "MoRIIOConnector"}}}"#;
    let server = TestEngine::with_metrics(Answer::Text(vllm(0, 0, 0.0))).await;
    server.route("/health", 200, "");
    server.route(path, 200, info);

    let (whole, _task) = checked(&server, &[]).await;
    let (prefill, _task) = checked(&server, &[PREFILL]).await;
    let expected = KvConnector::Incompatible("MoRIIOConnector");
    until("the connector", || prefill.connector() == expected).await;
    assert_eq!(whole.connector(), KvConnector::Unknown);
    assert_eq!(server.heads_of(path).len(), 1);

    let nixl = "vllm:nixl_num_failed_transfers_total{engine=\"0\"} 0.0\n";
    server.set_metrics(Answer::Text(vllm(0, 0, 0.0) + nixl));
    until("NIXL", || prefill.connector() == KvConnector::Nixl).await;
}

#[tokio::test]
async fn only_a_gauge_above_zero_shows_a_hybrid_cache() {
    for (value, expected) in [("0.0", None), ("0.1", Some(true))] {
        let metrics = format!("{SGLANG}sglang:mamba_usage{{tp_rank=\"0\"}} {value}\n");
        let server = TestEngine::with_metrics(Answer::Text(metrics)).await;
        server.route("/ready", 200, "");

        let (engine, _task) = checked(&server, &[]).await;
        let revision = engine.description().unwrap().revision;
        assert_eq!(revision.has_hybrid_cache, expected);
    }
}

#[tokio::test]
async fn weights_that_are_replaced_in_place_are_noticed() {
    let server = sglang(r#"{"version": "1.0.1"}"#).await;
    server.route(
        "/model_info",
        200,
        r#"{"model_path": "/a", "weight_version": "default"}"#,
    );
    let (engine, _task) = checked(&server, &[PREFILL]).await;
    assert_eq!(engine.weights().root.as_deref(), Some("/a"));
    assert_eq!(engine.weights().version, None);

    server.route(
        "/model_info",
        200,
        r#"{"model_path": "/a", "weight_version": "7"}"#,
    );
    engine.check_soon();
    until("the version", || {
        engine.weights().version.as_deref() == Some("7")
    })
    .await;
}

/// The answers are those of `vllm/entrypoints/rl/online/api_router.py` in vLLM 0.36.
#[tokio::test]
async fn vllm_is_asked_for_its_weight_version_only_in_development_mode() {
    let server = TestEngine::with_metrics(Answer::Text(vllm(0, 0, 0.0))).await;
    server.route("/health", 200, "");
    server.route(
        "/v1/models",
        200,
        r#"{"data": [{"id": "m", "root": "/a", "owned_by": "vllm"}]}"#,
    );

    server.route("/is_paused", 404, r#"{"detail": "Not Found"}"#);
    let (engine, _task) = checked(&server, &[]).await;
    until("the weights", || engine.has_known_weights()).await;
    assert!(server.heads_of("/weight_info").is_empty());

    server.route("/is_paused", 200, r#"{"is_paused": false}"#);
    for (answer, version) in [
        (r#"{"weight_version": "default"}"#, None),
        (r#"{"weight_version": "7"}"#, Some("7")),
    ] {
        server.route("/weight_info", 200, answer);
        let (engine, _task) = checked(&server, &[]).await;
        until("the weights", || engine.has_known_weights()).await;
        assert_eq!(engine.weights().version.as_deref(), version);
        assert_eq!(engine.weights().root.as_deref(), Some("/a"));
    }
}
