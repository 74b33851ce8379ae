//! Data-parallel ranks behind one address.

use hyper::StatusCode;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use simulator::{EngineSim, EventsEndpoint, SimConfig};

use crate::client::{cached, chat, get, newest, send_with, text};
use crate::events::replay;

async fn two_ranks() -> EngineSim {
    let config = SimConfig {
        ranks: 2,
        events: Some(EventsEndpoint::Bind(([127, 0, 0, 1], 0).into())),
        replay: Some(([127, 0, 0, 1], 0).into()),
        has_topic: false,
        ..newest()
    };
    EngineSim::start(config).await.unwrap()
}

async fn ask(engine: &EngineSim, rank: &str, body: &Value) -> (StatusCode, String) {
    let (path, header) = ("/v1/chat/completions", ("x-data-parallel-rank", rank));
    let response = send_with(engine.address(), "POST", path, header, body.to_string()).await;
    (response.status(), text(response).await)
}

async fn hits(engine: &EngineSim, rank: &str) -> bool {
    let (_, answer) = ask(engine, rank, &chat(&"hi ".repeat(60), 1)).await;
    cached(&answer.parse().unwrap()) > 0
}

#[tokio::test]
async fn each_rank_has_its_own_cache_metrics_and_events() {
    let engine = two_ranks().await;

    assert!(!hits(&engine, "1").await);
    assert!(hits(&engine, "1").await);
    assert!(!hits(&engine, "0").await);

    let page = get(engine.address(), "/metrics").await;
    let sources = get(engine.address(), "/kv_event_sources").await;
    let sources: Value = sources.parse().unwrap();
    for (rank, tokens) in [(0, 1), (1, 2)] {
        let labels = format!("engine=\"{rank}\",model_name=\"Qwen3-32B\"");
        let line = format!("vllm:generation_tokens_total{{{labels}}} {tokens}");
        assert!(page.contains(&line), "{line} in {page}");

        let source = &sources[rank.to_string()];
        assert_eq!(source["topic"], "");
        let address = source["replay_endpoint"].as_str().unwrap();
        let messages = replay(address["tcp://".len()..].parse().unwrap(), 0).await;
        let batch: (f64, IgnoredAny, u32) = rmp_serde::from_slice(&messages[0].1).unwrap();
        assert_eq!(batch.2, rank);
    }

    assert_eq!(page.matches("# TYPE vllm:num_requests_running").count(), 1);
}

#[tokio::test]
async fn requests_that_name_no_rank_go_to_idle_ranks_in_turn() {
    let engine = two_ranks().await;
    for expected in [false, false, true] {
        assert_eq!(hits(&engine, "no number").await, expected);
    }
}

#[tokio::test]
async fn the_responses_api_ignores_the_rank() {
    let engine = two_ranks().await;
    let body = json!({"input": "hi ".repeat(60), "max_output_tokens": 1}).to_string();

    for expected in [false, false, true] {
        let header = ("x-data-parallel-rank", "1");
        let response = send_with(
            engine.address(),
            "POST",
            "/v1/responses",
            header,
            body.clone(),
        )
        .await;

        let answer: Value = text(response).await.parse().unwrap();
        let cached = &answer["usage"]["input_tokens_details"]["cached_tokens"];
        assert_eq!(cached.as_u64().unwrap() > 0, expected);
    }
}

#[tokio::test]
async fn unknown_rank_gets_400_or_an_error_event_in_a_stream() {
    let engine = two_ranks().await;
    let mut body = chat("hi", 1);
    for rank in ["2", "-1"] {
        assert_eq!(ask(&engine, rank, &body).await.0, StatusCode::BAD_REQUEST);
    }
    body["stream"] = json!(true);
    let (status, events) = ask(&engine, "2", &body).await;
    assert_eq!(status, StatusCode::OK);
    assert!(events.starts_with("data: {\"error\""), "{events}");
}
