//! Engines without render endpoints, whose `/tokenize` takes chats and completions only.

use std::fs;
use std::path::Path;

use proto_api::{Input, ScoreQuery};
use scorer_prompt::{ChatRequest, Model, ModelFiles, RequestLimits, ServingSettings};
use serde_json::{Value, json};

use super::{Engine, settings};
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

/// vLLM answers 400 to other parts and arguments, and ignores `reasoning_content` there.
fn assert_is_chat(body: &Value) {
    for message in elements(&body["messages"]) {
        for part in elements(&message["content"]) {
            assert_eq!(part["type"], "text", "{message}");
        }
        for call in elements(&message["tool_calls"]) {
            assert!(call["function"]["arguments"].is_string(), "{message}");
        }
        assert!(message["reasoning_content"].is_null(), "{message}");
    }
}

#[tokio::test]
async fn responses_and_messages_are_sent_as_chats_with_the_recorded_prompt() {
    let recordings = Path::new(RECORDINGS);
    let files = ModelFiles {
        tokenizer_config: fs::read(recordings.join("prompts/qwen3/tokenizer_config.json")).ok(),
        ..ModelFiles::read(&recordings.join("model")).unwrap()
    };
    let model = Model::from_files("m", files, ServingSettings::default()).unwrap();
    let lines = fs::read_to_string(recordings.join("prompts/v0.35.0-qwen3.jsonl")).unwrap();
    let mut not_asked = Vec::new();
    for line in lines.lines() {
        let record: Value = serde_json::from_str(line).unwrap();
        let (case, body) = (record["case"].as_str().unwrap(), record["body"].to_string());
        let input = match record["path"].as_str() {
            Some("/v1/responses") => Input::Responses(body.into()),
            Some("/v1/messages") => Input::Messages(body.into()),
            _ => continue,
        };
        let Some(body) = Box::pin(sent("vllm 0.35.0", input)).await else {
            not_asked.push(case.to_owned());
            continue;
        };
        assert_is_chat(&body);
        let chat = ChatRequest::parse(body.to_string().as_bytes(), &RequestLimits::default());
        let text = model.render(chat.unwrap()).unwrap();
        assert_eq!(text, record["text"].as_str().unwrap(), "{case}");
    }
    assert_eq!(not_asked, ["m-thinking-disabled", "m-system-in-messages"]);
}

#[tokio::test]
async fn sglang_gets_system_texts_and_thinking_in_its_own_form() {
    let body = json!({
        "system": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}],
        "messages": [{"role": "assistant", "content": [{"type": "thinking", "thinking": "c"}]}],
    });
    let input = Input::Messages(body.to_string().into());
    let body = Box::pin(sent("sglang 0.5.23", input)).await.unwrap();
    let expected = json!([
        {"role": "system", "content": "a\nb"},
        {"role": "assistant", "reasoning_content": "c"},
    ]);
    assert_eq!(body["messages"], expected);
}
