//! Every recorded request gives the prompt that the engine made of it.

use std::fs;
use std::path::{Path, PathBuf};

use scorer_prompt::{
    ChatApiKind, Clock, CompletionRequest, Model, ModelFiles, PartlyParsedChatBody, RequestLimits,
    ServingSettings, json_text, parse_json,
};
use serde_json::Value;

const RECORDINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/vllm");

const SGLANG_PROMPTS: &str = "../sglang/prompts";

/// The lines of a folder's recordings, with their files' names.
fn records(folder: &str, ending: &str) -> Vec<(String, Vec<Value>)> {
    let entries = fs::read_dir(Path::new(RECORDINGS).join(folder)).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let name = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().into_owned();
    let found = paths.filter(|path| name(path).starts_with('v') && name(path).ends_with(ending));
    let parse = |line: &str| parse_json(line.as_bytes()).unwrap();
    let read = |path: PathBuf| {
        let lines = fs::read_to_string(&path).unwrap();
        (name(&path), lines.lines().map(parse).collect())
    };
    found.map(read).collect()
}

/// A model as the engine of a recording served it.
fn model(engine: &str, recording: &str, files: ModelFiles) -> Model {
    model_at(engine, recording, files, 0)
}

/// The start of the day that a recorded prompt of gpt-oss names, in seconds.
fn recorded_day(request: &Value) -> Option<i64> {
    let (_, rest) = request["text"].as_str()?.split_once("Current date: ")?;
    let day: jiff::civil::Date = rest.lines().next()?.parse().ok()?;
    let midnight = day.to_zoned_datetime(jiff::tz::TimeZone::UTC).ok()?;
    Some(midnight.timestamp().as_second())
}

fn model_at(engine: &str, recording: &str, files: ModelFiles, seconds: i64) -> Model {
    let version = recording.trim_start_matches('v').split('-').next().unwrap();
    let options = ServingSettings {
        engine: format!("{engine} {version}").parse().unwrap(),
        clock: Clock::from_fn(move || seconds),
        ..ServingSettings::default()
    };
    Model::from_files("recorded", files, options).unwrap()
}

fn recorded_files() -> ModelFiles {
    ModelFiles::read(&Path::new(RECORDINGS).join("model")).unwrap()
}

fn chat(path: &str, body: &Value) -> Option<PartlyParsedChatBody> {
    let interface = match path {
        "/v1/chat/completions" => ChatApiKind::Completions,
        "/v1/responses" => ChatApiKind::Responses,
        "/v1/messages" => ChatApiKind::Messages,
        _ => return None,
    };
    let body = json_text(body);
    Some(PartlyParsedChatBody::read(interface, body.as_bytes(), &RequestLimits::default()).unwrap())
}

#[test]
fn every_recorded_prompt_has_the_engines_token_ids() {
    let mut checked = 0;
    for (name, requests) in records("traces", ".requests.jsonl") {
        let model = model("vllm", &name, recorded_files());
        for request in requests {
            let (path, body) = (request["kind"].as_str().unwrap(), &request["body"]);
            let prompt = match chat(path, body) {
                Some(chat) => model.chat(chat.into_chat().unwrap()).unwrap(),
                None if path == "/v1/completions" => {
                    let body = body.to_string();
                    let limits = RequestLimits::default();
                    let request = CompletionRequest::parse(body.as_bytes(), &limits).unwrap();
                    model.completion(request).unwrap().remove(0)
                }
                None => continue,
            };

            for told in ["prompt_token_ids", "tokenize_ids"] {
                if let Ok(ids) = serde_json::from_value::<Vec<u32>>(request[told].clone()) {
                    assert_eq!(prompt.token_ids, ids, "{name}, {told}: {body}");
                    checked += 1;
                }
            }

            assert_eq!(Some(prompt.model.as_str()), body["model"].as_str());
            let salt = prompt.salt.as_ref().map(|salt| salt.expose());
            assert_eq!(salt, body["cache_salt"].as_str());
        }
    }

    assert!(checked > 1_000, "{checked} prompts found");
}

#[test]
fn rendered_prompts_match_vllm_recordings() {
    compare_texts("vllm", "prompts");
}

#[test]
fn rendered_prompts_match_sglang_recordings() {
    compare_texts("sglang", SGLANG_PROMPTS);
}

fn compare_texts(engine: &str, folder: &str) {
    let recordings = records(folder, ".jsonl");
    assert!(!recordings.is_empty());
    for (name, requests) in recordings {
        let (_, published) = name.trim_end_matches(".jsonl").split_once('-').unwrap();
        let folder = Path::new(RECORDINGS).join("prompts").join(published);
        let files = ModelFiles {
            tokenizer_config: fs::read(folder.join("tokenizer_config.json")).ok(),
            config: fs::read(folder.join("config.json")).ok(),
            ..recorded_files()
        };
        let day = recorded_day(&requests[0]).unwrap_or_default();
        let model = model_at(engine, &name, files, day);
        for request in requests {
            let chat = chat(request["path"].as_str().unwrap(), &request["body"]).unwrap();
            let chat = model.read_chat(chat).unwrap();
            if let Some(ids) = request["body"].get("input_ids") {
                assert_eq!(&Value::from(model.chat(chat).unwrap().token_ids), ids);
                continue;
            }
            let mut text = model.render(chat).unwrap();
            if engine == "sglang" {
                // These texts are decoded token ids, and Qwen's tokenizer composes accents.
                text = text.replace("e\u{301}", "\u{e9}");
            }
            let case = &request["case"];
            assert_eq!(text, request["text"].as_str().unwrap(), "{name}, {case}");
        }
    }
}

#[test]
fn recorded_agent_turn_is_a_prefix_of_the_next_turn() {
    let recorded = records("prompts", "0.35.0-qwen3.jsonl").remove(0).1;
    let plain = |case: String| {
        let mut requests = recorded.iter();
        let request = requests.find(|request| request["case"] == case).unwrap();
        let body = chat(request["path"].as_str().unwrap(), &request["body"]).unwrap();
        body.into_plain(usize::MAX).unwrap()
    };

    for agent in ["r-codex", "m-claude-code"] {
        let [first, next] = [1, 2].map(|turn| plain(format!("{agent}-{turn}")));
        assert!(next.bytes().starts_with(first.bytes()), "{agent}");
    }
}

#[test]
fn deepseek_v4_completion_suffix_uses_fill_in_the_middle_tokens() {
    let config = br#"{"architectures": ["DeepseekV4ForCausalLM"]}"#.to_vec();
    let files = ModelFiles {
        config: Some(config),
        ..recorded_files()
    };
    let model = model("vllm", "v0.35.0", files);
    let ids = |body: &str| {
        let request = CompletionRequest::parse(body.as_bytes(), &RequestLimits::default());
        model.completion(request.unwrap()).unwrap().remove(0)
    };

    let filled = ids(r#"{"prompt": "a", "suffix": "b"}"#);
    let written = ids(r#"{"prompt": "<｜fim▁begin｜>a<｜fim▁hole｜>b<｜fim▁end｜>"}"#);

    assert_eq!(filled, written);
}
