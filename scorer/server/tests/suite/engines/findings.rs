//! What operators learn when an engine gives no token ids, or other ones.

use std::sync::Arc;
use std::time::Duration;

use proto_api::{Input, ScoreQuery};
use proto_model::Medium;
use scorer_prompt::ModelLocation;
use scorer_server::{EngineSettings, InstanceNames, http_routes};
use serde_json::{Value, json};

use super::{Engine, chat, model, settings};
use crate::common::http::get;
use crate::common::{World, publisher, space, stored, tokens};

/// A world whose model is left to its engines: its directory has no tokenizer.
async fn without_tokenizer() -> World {
    let mut model = model();
    let source = model.source.as_mut().unwrap();
    source.location = ModelLocation::Directory(env!("CARGO_MANIFEST_DIR").into());
    World::with_engines(vec![model], settings()).await
}

async fn model_stats(world: &World, field: &str) -> Option<String> {
    let routes = http_routes(Arc::clone(&world.scorer), InstanceNames::default());
    let (_, stats) = get(&routes, "/v1/stats").await;
    stats["models"][0][field].as_str().map(str::to_owned)
}

fn failing_with(status: &str) -> ScoreQuery {
    let body = json!({"messages": [{"role": "user", "content": "hi"}], "fail_with": status});
    ScoreQuery::new("m", Input::Chat(body.to_string().into()))
}

#[tokio::test]
async fn refused_tokenization_request_does_not_pause_the_engine() {
    let engine = Engine::start("vllm 0.35.0", true, &[1], Value::Null).await;
    let world = without_tokenizer().await;
    engine.holds(&world, &tokens(1, 16)).await;
    for status in ["400", "422", "500"] {
        assert!(world.score(failing_with(status)).await.is_err());
        assert!(world.score(chat(status)).await.is_ok(), "{status}");
    }
}

#[tokio::test]
async fn engine_tokenization_failure_is_reported_with_the_reason() {
    for (version, query, reason) in [
        ("vllm 0.31.0", chat("hi"), "--enable-scale-out"),
        ("vllm 0.35.0", failing_with("400"), "answered 400"),
        ("vllm 0.35.0", failing_with("401"), "key_file"),
    ] {
        let engine = Engine::start(version, false, &[1], Value::Null).await;
        let world = without_tokenizer().await;
        engine.holds(&world, &tokens(1, 16)).await;
        assert!(world.score(query).await.is_err());
        let error = model_stats(&world, "tokenizer_error").await.unwrap();
        assert!(error.contains(reason), "{error}");
    }
}

#[tokio::test]
async fn engine_tokenization_reports_an_engine_without_an_ip_address() {
    let world = without_tokenizer().await;
    let space = space("m", None, 16);
    let blocks = stored(&space, &tokens(1, 16), Medium::Gpu);
    let at = publisher("engine.invalid:8000", 0);
    world.publish(&at, &space, vec![blocks]).await;
    assert!(world.score(chat("hi")).await.is_err());
    let error = model_stats(&world, "tokenizer_error").await.unwrap();
    assert!(error.contains("IP address"), "{error}");
}

#[tokio::test]
async fn token_difference_names_the_configured_chat_template() {
    let engine = Engine::start("vllm 0.35.0", true, &[1, 2, 3], Value::Null).await;
    let mut model = model();
    model.source.as_mut().unwrap().options.chat_template = Some("Hello".to_owned());
    let settings = EngineSettings {
        compared: 1.0,
        ..EngineSettings::default()
    };
    let world = World::with_engines(vec![model], settings).await;
    engine.holds(&world, &tokens(1, 16)).await;

    let found = loop {
        world.score(chat("hi")).await.unwrap();
        if let Some(found) = model_stats(&world, "token_difference").await {
            break found;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };

    assert!(found.contains("models[].chat_template"), "{found}");
}

#[tokio::test]
async fn empty_token_list_from_the_engine_is_a_failure() {
    let engine = Engine::start("vllm 0.35.0", true, &[], Value::Null).await;
    let world = without_tokenizer().await;
    engine.holds(&world, &tokens(1, 16)).await;

    let error = world.score(chat("hi")).await.unwrap_err();
    assert!(error.message.starts_with("no engine"), "{error:?}");
}
