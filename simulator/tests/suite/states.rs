//! An engine whose server answers while its core does not compute.

use common_features::testing::eventually;
use http_body_util::BodyExt;
use hyper::StatusCode;
use serde_json::json;
use simulator::{EngineSim, SimConfig};

use crate::client::{cached, chat, get, newest, post, put_faults, send, text};

const PATH: &str = "/v1/chat/completions";

async fn health(engine: &EngineSim) -> StatusCode {
    send(engine.address(), "GET", "/health", "").await.status()
}

async fn metric(engine: &EngineSim, name: &str) -> f64 {
    let page = get(engine.address(), "/metrics").await;
    let mut samples = page.lines().filter(|line| !line.starts_with('#'));
    let line = samples.find(|line| line.contains(name)).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test]
async fn a_pause_and_sleep_hold_requests_and_clear_the_cache() {
    for (halt, go_on, awake) in [("/pause", "/resume", 1.0), ("/sleep", "/wake_up", 0.0)] {
        let engine = EngineSim::start(newest()).await.unwrap();
        let (at, body) = (engine.address(), chat(&"hi ".repeat(60), 1));
        post(at, PATH, &body).await;

        send(at, "POST", halt, "").await;
        let asked = tokio::spawn(async move { post(at, PATH, &body).await });
        eventually("the request arrives", || engine.stats().requests == 2).await;

        assert_eq!(get(at, "/is_paused").await, r#"{"is_paused":true}"#);
        assert_eq!(health(&engine).await, StatusCode::OK);
        assert_eq!(metric(&engine, "sleep_state=\"awake\"").await, awake);
        assert_eq!(metric(&engine, "num_requests_waiting").await, 0.0);
        assert!(!asked.is_finished());

        send(at, "POST", go_on, "").await;
        assert_eq!(cached(&asked.await.unwrap().1), 0);
        assert_eq!(get(at, "/is_sleeping").await, r#"{"is_sleeping":false}"#);
    }
}

#[tokio::test]
async fn stalled_engine_core_looks_idle_and_still_opens_a_responses_stream() {
    let engine = EngineSim::start(newest()).await.unwrap();
    let at = engine.address();
    put_faults(at, json!({"core": "stalled"})).await;

    let body = json!({"input": "hi", "max_output_tokens": 2, "stream": true});
    let mut response = send(at, "POST", "/v1/responses", body.to_string()).await;
    let opening = response.frame().await.unwrap().unwrap();
    let opening = opening.into_data().unwrap();
    assert!(opening.starts_with(b"event: response.created"));

    assert_eq!(health(&engine).await, StatusCode::OK);
    assert_eq!(metric(&engine, "num_requests_waiting").await, 0.0);
    assert_eq!(metric(&engine, "generation_tokens_total").await, 0.0);

    put_faults(at, json!({})).await;
    assert!(text(response).await.contains("response.completed"));
}

#[tokio::test]
async fn a_dead_core_fails_open_and_new_requests_until_a_restart() {
    let engine = EngineSim::start(newest()).await.unwrap();
    let at = engine.address();
    let started_at = metric(&engine, "process_start_time_seconds").await;
    put_faults(at, json!({"core": "stalled"})).await;
    let mut streaming = chat("hi", 2);
    streaming["stream"] = json!(true);
    let open = send(at, "POST", PATH, streaming.to_string()).await;

    put_faults(at, json!({"core": "dead"})).await;
    assert!(text(open).await.contains("InternalServerError"));
    assert_eq!(post(at, PATH, &streaming).await.0, 500);
    assert_eq!(health(&engine).await, StatusCode::SERVICE_UNAVAILABLE);

    send(at, "POST", "/debug/restart", "").await;
    assert_eq!(post(at, PATH, &chat("hi", 2)).await.0, StatusCode::OK);
    assert!(metric(&engine, "process_start_time_seconds").await > started_at);
}

#[tokio::test]
async fn fail_containing_fault_hits_only_matching_requests() {
    let engine = EngineSim::start(newest()).await.unwrap();
    let at = engine.address();
    put_faults(at, json!({"fail_containing": "poison"})).await;
    assert_eq!(post(at, PATH, &chat("a poison", 1)).await.0, 500);
    assert_eq!(post(at, PATH, &chat("hi", 1)).await.0, StatusCode::OK);
    assert_eq!(health(&engine).await, StatusCode::OK);
}

#[tokio::test]
async fn metrics_say_idle_until_the_first_step_has_ended() {
    let mut config = SimConfig {
        speed: 1.0,
        ..newest()
    };
    config.engine.calibration.step = 3_600.0;
    let engine = EngineSim::start(config).await.unwrap();
    let at = engine.address();

    let asked = tokio::spawn(async move { post(at, PATH, &chat("hi", 2)).await });
    eventually("the step begins", || engine.stats().running == 1).await;

    assert_eq!(metric(&engine, "num_requests_running").await, 0.0);
    assert_eq!(metric(&engine, "prompt_tokens_total").await, 0.0);
    asked.abort();
}

#[tokio::test]
async fn only_a_pause_sleep_and_an_external_reset_empty_the_cpu_tier() {
    for (path, keeps_tier) in [
        ("/reset_prefix_cache", true),
        ("/reset_prefix_cache?reset_external=true", false),
        ("/pause?clear_cache=false", true),
        ("/pause", false),
        ("/sleep", false),
    ] {
        let mut config = newest();
        config.engine.cpu_tokens = 10_000;
        let engine = EngineSim::start(config).await.unwrap();
        let (at, body) = (engine.address(), chat(&"hi ".repeat(60), 1));
        post(at, PATH, &body).await;

        send(at, "POST", path, "").await;
        send(at, "POST", "/resume", "").await;

        let (_, answer) = post(at, PATH, &body).await;
        assert_eq!(cached(&answer) > 0, keeps_tier, "{path}");
    }
}

#[tokio::test]
async fn running_request_prevents_a_reset_until_a_pause_aborts_it() {
    let config = SimConfig {
        speed: 1.0,
        ..newest()
    };
    let engine = EngineSim::start(config).await.unwrap();
    let at = engine.address();
    let mut body = chat("hi", 30_000);
    body["stream"] = json!(true);
    let mut running = send(at, "POST", PATH, body.to_string()).await;
    running.frame().await.unwrap().unwrap();
    let reset = async || text(send(at, "POST", "/reset_prefix_cache", "").await).await;

    assert_eq!(reset().await, r#"{"success":false}"#);

    send(at, "POST", "/pause", "").await;
    assert!(text(running).await.contains(r#""finish_reason":"abort""#));
    assert_eq!(reset().await, r#"{"success":true}"#);
}
