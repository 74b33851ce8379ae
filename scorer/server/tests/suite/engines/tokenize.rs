//! Engines without render endpoints, whose `/tokenize` takes chats and completions only.

use std::fs;
use std::path::Path;

use common_engine::EngineKind;
use proto_api::v1::Trust;
use proto_api::{Input, ScoreQuery};
use scorer_prompt::{ChatRequest, Model, ModelFiles, RequestLimits, ServingSettings};
use serde_json::{Value, json};

use super::described::{described, difference, following, until};
use super::{Engine, model, settings};
use crate::common::{World, tokens};

const RECORDINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/vllm");

/// The body that the engine's `/tokenize` gets for an input, if it is asked.
async fn sent(version: &'static str, input: Input) -> Option<Value> {
    let engine = Engine::start(version, false, &[1], Value::Null).await;
    let world = World::with_engines(Vec::new(), settings()).await;
    engine.holds(&world, &tokens(1, 16)).await;
    world.score(ScoreQuery::new("m", input)).await.ok()?;
    let (_, body, _) = engine.asked.lock().pop()?;
    Some(body)
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Engines answer 400 to other parts and arguments. Each ignores one name for earlier thinking.
fn assert_is_chat(body: &Value, ignored: &str) {
    for message in elements(&body["messages"]) {
        for part in elements(&message["content"]) {
            let is_reference = part["type"] == "tool_reference" && message["role"] == "tool";
            assert!(part["type"] == "text" || is_reference, "{message}");
        }
        for call in elements(&message["tool_calls"]) {
            assert!(call["function"]["arguments"].is_string(), "{message}");
        }
        assert!(message[ignored].is_null(), "{message}");
    }
}

/// Checks that each recorded body is sent as a chat with the recorded prompt. Returns the cases
/// about which the engine is not asked.
async fn compare(version: &'static str, recording: &str, ignored: &str) -> Vec<String> {
    let recordings = Path::new(RECORDINGS);
    let files = ModelFiles {
        tokenizer_config: fs::read(recordings.join("prompts/qwen3/tokenizer_config.json")).ok(),
        ..ModelFiles::read(&recordings.join("model")).unwrap()
    };
    let options = ServingSettings {
        engine: version.parse().unwrap(),
        ..ServingSettings::default()
    };
    let model = Model::from_files("m", files, options).unwrap();
    let lines = fs::read_to_string(recordings.join(recording)).unwrap();
    let mut not_asked = Vec::new();
    for line in lines.lines() {
        let record: Value = serde_json::from_str(line).unwrap();
        let (case, body) = (record["case"].as_str().unwrap(), record["body"].to_string());
        let input = match record["path"].as_str() {
            Some("/v1/responses") => Input::Responses(body.into()),
            Some("/v1/messages") => Input::Messages(body.into()),
            _ => continue,
        };
        let Some(body) = Box::pin(sent(version, input)).await else {
            not_asked.push(case.to_owned());
            continue;
        };
        assert_is_chat(&body, ignored);
        let chat = ChatRequest::parse(body.to_string().as_bytes(), &RequestLimits::default());
        let text = model.render(chat.unwrap()).unwrap();
        assert_eq!(text, record["text"].as_str().unwrap(), "{case}");
    }
    not_asked
}

#[tokio::test]
async fn vllm_tokenize_gets_responses_and_messages_as_equivalent_chats() {
    let recording = "prompts/v0.35.0-qwen3.jsonl";
    let not_asked = compare("vllm 0.35.0", recording, "reasoning_content").await;
    assert_eq!(not_asked, ["m-thinking-disabled", "m-system-in-messages"]);
}

#[tokio::test]
async fn sglang_tokenize_gets_responses_and_messages_as_equivalent_chats() {
    let recording = "../sglang/prompts/v1.0.1-qwen3.jsonl";
    let not_asked = compare("sglang 1.0.1", recording, "reasoning").await;

    let expected = [
        "m-thinking-disabled",
        "m-system-in-messages",
        "m-system-parts-late",
        "m-system-cleared",
    ];
    assert_eq!(not_asked, expected);
}

#[tokio::test]
async fn older_sglang_gets_system_texts_and_thinking_in_its_own_form() {
    let body = json!({
        "system": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}],
        "messages": [{"role": "assistant", "content": [{"type": "thinking", "thinking": "c"}]}],
    });
    let input = Input::Messages(body.to_string().into());

    let body = Box::pin(sent("sglang 0.5.23", input)).await.unwrap();

    let texts: Vec<_> = elements(&body["messages"])
        .map(|message| &message["content"])
        .collect();
    assert_eq!(texts, ["a\nb", "<think>c\n</think>"]);
}

#[tokio::test]
async fn own_tokens_stand_for_a_tool_that_sglangs_tokenize_would_reorder() {
    let engine = Engine::start("sglang 1.0.1", false, &[1, 2, 3], Value::Null).await;
    let models = json!([{"id": "m"}]);
    let engines = described(engine.address, EngineKind::Sglang, Some("1.0.1"), &models);
    let (world, _pool) = following(vec![model()], engines).await;
    engine.holds(&world, &tokens(1, 16)).await;
    until(|| !difference(&world).is_empty()).await;

    for (fields, trust) in [
        (json!({"description": "d", "parameters": {}}), Trust::Exact),
        (json!({"parameters": {}}), Trust::Suspect),
        (json!({"description": "d"}), Trust::Suspect),
    ] {
        let mut tool = fields;
        tool["type"] = "function".into();
        tool["name"] = "f".into();
        let body = json!({"input": "hi", "tools": [tool]}).to_string();
        let query = ScoreQuery {
            include_unmatched: true,
            ..ScoreQuery::new("m", Input::Responses(body.into()))
        };

        let answer = world.score(query).await.unwrap();

        assert_eq!(answer.endpoints[0].trust(), trust, "{tool}");
        assert_eq!(answer.prompt_tokens == 3, trust == Trust::Exact, "{tool}");
    }
}

#[tokio::test]
async fn engine_renders_text_bodies_that_the_scorer_cannot_read() {
    let user = json!({"role": "user", "content": "hi"});
    let found = json!({"type": "tool_search_output", "call_id": "1", "tools": []});
    let image = json!({"role": "user", "content": [{"type": "input_image", "image_url": "x"}]});
    let chat = |body: Value| Input::Chat(body.to_string().into());
    let responses = |items: Value| Input::Responses(json!({"input": items}).to_string().into());

    for (input, is_asked) in [
        (
            chat(json!({"messages": [user], "chat_template_kwargs": {"tools": []}})),
            true,
        ),
        (responses(json!([user, found])), true),
        (responses(json!([found, image])), false),
        (
            chat(json!({"messages": [user], "chat_template_kwargs": {"chat_template": "x"}})),
            false,
        ),
        (
            chat(json!({"messages": [user], "chat_template": "x"})),
            false,
        ),
    ] {
        let engine = Engine::start("vllm 0.36.0", true, &[1], Value::Null).await;
        let world = World::with_engines(vec![model()], settings()).await;
        world.scorer.models().library().get("m").unwrap();
        engine.holds(&world, &tokens(1, 16)).await;

        let kind = input.kind();
        let answer = world.score(ScoreQuery::new("m", input)).await;

        assert_eq!(answer.is_ok(), is_asked, "{kind}: {answer:?}");
    }
}
