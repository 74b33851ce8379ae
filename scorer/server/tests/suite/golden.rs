//! The released JSON answers, field by field.

use std::sync::Arc;

use axum::Router;
use proto_model::Medium;
use scorer_server::{InstanceNames, ModelSettings, ModelsSettings, ScorerSettings, http_routes};
use serde_json::{Value, json};

use crate::common::http::{get, post};
use crate::common::routes::Route;
use crate::common::several::Several;
use crate::common::{World, publisher, recorded_model, space, stored, tokens};

/// Replaces the values that depend on the clock or on the build.
fn steady(value: &mut Value) {
    match value {
        Value::Array(values) => values.iter_mut().for_each(steady),
        Value::Object(fields) => {
            for (name, value) in fields {
                match name.as_str() {
                    "age_ms" | "revision" | "bytes" if value.is_u64() => *value = 0.into(),
                    "version" if value.is_string() => *value = "".into(),
                    _ => steady(value),
                }
            }
        }
        _ => {}
    }
}

async fn answers(routes: &Router, requests: &[Value], paths: &[&str]) -> String {
    let mut answers = Vec::new();
    for request in requests {
        answers.push(post(routes, "/v1/score", request.clone()).await.1);
    }
    for path in paths {
        answers.push(get(routes, path).await.1);
    }
    answers.iter_mut().for_each(steady);
    answers.iter().map(|line| format!("{line}\n")).collect()
}

async fn of_one_store() -> String {
    let model = ModelSettings {
        name: "m".to_owned(),
        source: Some(recorded_model()),
        ..ModelSettings::default()
    };
    let models = vec![model];
    let world = World::with(ModelsSettings { models }, ScorerSettings::default()).await;
    let (base, adapter, prompt) = (space("m", None, 4), space("m", Some("a"), 4), tokens(1, 13));
    let (one, two) = (publisher("east/10.0.0.1:80", 1), publisher("10.0.0.2", 0));
    let tiers = vec![
        stored(&base, &prompt[..4], Medium::Gpu),
        stored(&base, &prompt, Medium::Disk),
    ];
    world.publish(&one, &base, tiers).await;
    let tuned = vec![stored(&adapter, &prompt, Medium::Cpu)];
    world.publish(&two, &adapter, tuned).await;
    let routes = http_routes(Arc::clone(&world.scorer), InstanceNames::default());
    let by_text = json!({"model": "m", "text": "some text", "estimation": {"block_bytes": 4},
        "include_route_keys": true});
    let listed = post(&routes, "/v1/score", by_text.clone()).await.1;
    let key = listed["route_keys"][0]["keys"][0].as_str().expect("a key");
    let key = u64::from_str_radix(&key[2..], 16).expect("hexadecimal");
    let routed = publisher("10.0.0.3", 0);
    world.record(&routed, Route::estimated(vec![key])).await;
    let picture = json!([{"type": "image_url", "image_url": {"url": "http://a/b"}}]);
    let requests = [
        json!({"model": "m", "tokens": prompt}),
        json!({"model": "m", "tokens": prompt, "request_id": "7", "include_token_ids": true,
            "include_route_keys": true, "candidates": ["10.0.0.1", "10.0.0.2", "10.0.0.9"]}),
        json!({"model": "a", "tokens": prompt}),
        json!({"model": "m", "lora": "b", "tokens": [1]}),
        json!({"model": "m", "keys": {"values": [1], "form": "local"}}),
        json!({"model": "m", "keys": {"values": [1], "form": "local", "prompt_tokens": 5}}),
        json!({"model": "m", "text": "word ".repeat(2000), "held_prefix_only": true}),
        json!({"model": "m", "chat": {"messages": [{"role": "user", "content": picture}]}}),
        json!({"model": "m", "completion": {"prompt": ["a", "b"]}}),
        json!({"model": "m", "completion": {"prompt": "a", "truncate_prompt_tokens": 0}}),
        by_text,
        json!({"model": "m", "text": "short", "estimation": {}}),
        json!({"model": "nobody", "tokens": [1]}),
    ];
    let paths = ["/v1/endpoints", "/v1/endpoints?page_size=1", "/v1/stats"];
    answers(&routes, &requests, &paths).await
}

async fn of_two_stores() -> String {
    let several = Several::unfollowed([Some("east"), None]).await;
    several.follow(0);
    let (engine, prompt) = (publisher("10.0.0.1", 0), tokens(1, 9));
    several.publish(0, &engine, &prompt).await;
    let routes = http_routes(Arc::clone(&several.scorer), InstanceNames::default());
    let requests = [json!({"model": "m", "tokens": prompt})];
    answers(&routes, &requests, &["/v1/endpoints", "/v1/stats"]).await
}

#[tokio::test]
async fn json_responses_match_golden_file() {
    let answers = of_one_store().await + &of_two_stores().await;
    let seen = concat!(env!("CARGO_TARGET_TMPDIR"), "/answers.jsonl");
    std::fs::write(seen, &answers).expect("written");
    let golden = include_str!("../golden/answers.jsonl");
    for (answer, golden) in answers.lines().zip(golden.lines()) {
        let read = |line| serde_json::from_str::<Value>(line).expect("JSON");
        assert_eq!(read(answer), read(golden), "all answers are in {seen}");
    }
    assert_eq!(answers.lines().count(), golden.lines().count());
}
