//! Tests of disaggregated prefill.

use std::time::Duration;

use hyper::StatusCode;
use serde_json::{Value, json};
use simulator::process::{free_port, loopback};
use simulator::{DisaggregationMode, EngineSim, SimConfig};

use crate::client::{cached, chat, get, newest, post};

const PATH: &str = "/v1/chat/completions";
const LONG: DisaggregationMode = DisaggregationMode::Nixl {
    lease: Duration::from_secs(3_600),
};

async fn start(disaggregation: DisaggregationMode) -> EngineSim {
    let config = SimConfig {
        listen: loopback(free_port().await.unwrap()),
        disaggregation: Some(disaggregation),
        ..newest()
    };
    EngineSim::start(config).await.unwrap()
}

fn plain() -> Value {
    chat(&"hi ".repeat(60), 8)
}

/// The decode engine's body.
async fn prefilled(engine: &EngineSim) -> Value {
    let (mut first, mut second) = (chat(&"hi ".repeat(60), 1), plain());
    first["kv_transfer_params"] = json!({"do_remote_decode": true});
    let (_, mut answer) = post(engine.address(), PATH, &first).await;
    second["kv_transfer_params"] = answer["kv_transfer_params"].take();
    second
}

async fn reply(engine: &EngineSim, body: &Value) -> Value {
    let (status, mut answer) = post(engine.address(), PATH, body).await;
    assert_eq!(status, StatusCode::OK);
    answer["choices"].take()
}

#[tokio::test]
async fn the_decode_engine_computes_nothing_and_reports_the_prefill_engines_hit() {
    let (prefill, decode) = (start(LONG).await, start(LONG).await);
    let (_, first) = post(decode.address(), PATH, &prefilled(&prefill).await).await;
    let (_, second) = post(decode.address(), PATH, &prefilled(&prefill).await).await;
    assert!(cached(&first) == 0 && cached(&second) > 0);
    assert_eq!(first["choices"], reply(&prefill, &plain()).await);
    let page = get(decode.address(), "/metrics").await;
    assert!(page.contains("source=\"local_compute\"} 0\n"), "{page}");
}

#[tokio::test]
async fn expired_or_reused_kv_transfer_corrupts_output_and_cache() {
    let lease = Duration::ZERO;
    for disaggregation in [DisaggregationMode::Nixl { lease }, LONG] {
        let (prefill, decode) = (start(disaggregation).await, start(disaggregation).await);
        let (body, right) = (prefilled(&prefill).await, reply(&prefill, &plain()).await);
        if disaggregation == LONG {
            assert_eq!(reply(&decode, &body).await, right);
        }
        assert_ne!(reply(&decode, &body).await, right);
        assert_ne!(reply(&decode, &plain()).await, right);
    }
}

#[tokio::test]
async fn kv_transfer_from_dead_prefill_engine_fails_but_plain_request_works() {
    let (prefill, decode) = (start(LONG).await, start(LONG).await);
    let (body, right) = (prefilled(&prefill).await, reply(&prefill, &plain()).await);
    prefill.stop().await;
    assert_eq!(post(decode.address(), PATH, &body).await.0, 500);
    assert_eq!(reply(&decode, &plain()).await, right);
}

#[tokio::test]
async fn sglang_disaggregation_needs_a_shared_bootstrap_room() {
    let prefill = start(DisaggregationMode::SglangPrefill { bootstrap_port: 0 }).await;
    let (decode, alone) = (
        start(DisaggregationMode::SglangDecode).await,
        start(LONG).await,
    );
    assert_eq!(post(decode.address(), PATH, &plain()).await.0, 400);
    let mut body = plain();
    (body["bootstrap_host"], body["bootstrap_room"]) = ("127.0.0.1".into(), 7.into());
    body["bootstrap_port"] = prefill.bootstrap_port().into();
    let (decoded, _) = tokio::join!(reply(&decode, &body), reply(&prefill, &body));
    assert_eq!(decoded, reply(&alone, &plain()).await);
}
