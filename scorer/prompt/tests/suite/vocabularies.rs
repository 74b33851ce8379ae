//! Vocabularies other than `tokenizer.json`. The expected ids were made by
//! `golden/make_vocabulary.py`.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use scorer_prompt::{
    Budget, ChatRequest, Model, ModelFiles, PromptError, RequestLimits, ServingSettings,
    TokenizeOptions,
};
use serde_json::{Value, json};
use tempfile::TempDir;

const TOKENS: &str = include_str!("../golden/tiktoken.model");
const CASES: &str = include_str!("../golden/vocabulary.jsonl");

const OPTIONS: TokenizeOptions = TokenizeOptions {
    add_special_tokens: true,
    truncate: None,
    truncate_right: false,
};

fn load(files: &[(&str, &str)]) -> Result<Arc<Model>, String> {
    let directory = TempDir::new().unwrap();
    for (name, content) in files {
        fs::write(directory.path().join(name), content).unwrap();
    }
    let model = Model::from_directory("m", directory.path(), ServingSettings::default());
    model.map(Arc::new).map_err(|error| error.to_string())
}

fn kimi(template: &str) -> Arc<Model> {
    let config = json!({
        "tokenizer_class": "TikTokenTokenizer",
        "bos_token": "[BOS]",
        "chat_template": template,
        "added_tokens_decoder": {
            "2000": {"content": "[BOS]", "special": true},
            "2002": {"content": "<|im_end|>", "special": false},
            "2255": {"content": "[PAD]", "special": true},
        },
    });
    load(&[
        ("tiktoken.model", TOKENS),
        ("tokenizer_config.json", &config.to_string()),
    ])
    .unwrap()
}

fn tekken_file() -> String {
    let tokens: Value = TOKENS
        .lines()
        .enumerate()
        .map(|(rank, line)| json!({"rank": rank, "token_bytes": line.split(' ').next()}))
        .collect();
    let config = json!({
        "pattern": bitcannon::regexes::TEKKEN,
        "default_vocab_size": 2500,
        "default_num_special_tokens": 1000,
    });
    json!({"config": config, "vocab": tokens}).to_string()
}

fn tekken() -> Arc<Model> {
    load(&[("tekken.json", &tekken_file())]).unwrap()
}

fn cases() -> impl Iterator<Item = Value> {
    CASES
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
}

fn ids(model: &Model, text: &str) -> Vec<u32> {
    model.tokenize(text.to_owned(), OPTIONS, None).unwrap()
}

#[test]
fn kimi_and_tekken_token_ids_match_python_libraries() {
    for (name, model) in [("kimi", kimi("")), ("tekken", tekken())] {
        for case in cases() {
            let text = case["text"].as_str().unwrap();
            assert_eq!(json!(ids(&model, text)), case[name], "{name}: {text:?}");
        }
    }
}

#[test]
fn kimi_and_tekken_token_ids_survive_incremental_and_cached_tokenization() {
    let texts: Vec<_> = cases()
        .map(|case| case["text"].as_str().unwrap().repeat(40))
        .collect();
    let text = texts.concat();

    for (model, fresh) in [(kimi(""), kimi("")), (tekken(), tekken())] {
        // Each padding moves the ends of the steps.
        for padding in 0..20 {
            let text = "x".repeat(padding) + &text;
            let whole = ids(&fresh, &text);

            let mut prompt = model.begin(text.clone(), OPTIONS, None).unwrap();
            let mut steps = 0;
            while !prompt.is_complete() {
                let wanted = prompt.ids().len() + 1;
                model.read(&mut prompt, wanted, &Budget::Unlimited).unwrap();
                steps += 1;
            }
            assert!(steps > 10, "{steps}");
            assert_eq!(prompt.ids(), whole);

            let mut cached = model.begin(text, OPTIONS, None).unwrap();
            model.read(&mut cached, 0, &Budget::Unlimited).unwrap();
            assert_eq!(cached.ids(), whole);
        }
    }
}

#[test]
fn kimi_tokenizer_splits_long_texts_where_each_engine_does() {
    let vllm = kimi("");
    let sglang = Arc::clone(&vllm)
        .rendered_by("sglang".parse().unwrap())
        .unwrap();

    // Only SGLang counts the five characters of the special token.
    for (word, limit) in [(" information", 400_000), ("information,", 25_000)] {
        let text = format!("[BOS]{}", word.repeat(limit / word.len() + 3));
        for (model, cut) in [(&vllm, limit + 5), (&sglang, limit)] {
            let (start, rest) = text.split_at(cut);
            let is_equal = ids(model, &text) == [ids(model, start), ids(model, rest)].concat();
            assert!(is_equal, "{}, {limit}", model.engine());
        }
    }
}

#[test]
fn kimi_tools_render_with_sorted_keys_or_need_the_engines_renderer() {
    let render = |model: &Model, tools: &Value| {
        let body = json!({"messages": [], "tools": tools}).to_string();
        model.render(ChatRequest::parse(body.as_bytes(), &RequestLimits::default()).unwrap())
    };
    let tools = json!([{"function": {"name": "f", "parameters": {"b": 1, "a": 2}}}]);

    let sorted = render(&kimi("{{ tools[0].function }}"), &tools).unwrap();
    assert_eq!(
        sorted,
        "{'description': None, 'name': 'f', 'parameters': {'a': 2, 'b': 1}}"
    );

    let newer = kimi("{{ tools_ts_str }}");
    assert!(matches!(
        render(&newer, &tools),
        Err(PromptError::OwnRenderer { .. })
    ));
    assert!(render(&newer, &Value::Null).is_ok());
}

#[test]
fn tekken_is_used_where_the_engine_uses_it() {
    let only_tekken = tekken();
    assert!(matches!(
        only_tekken.chat_error(),
        Some(PromptError::OwnRenderer { .. })
    ));

    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testdata/vllm/model");
    let file: &str = &tekken_file();
    for (engine, file, has_params, template, is_used) in [
        ("vllm", file, true, None, true),
        ("vllm", file, false, None, false),
        ("vllm", file, true, Some("configured"), false),
        ("sglang 1.0.1", file, false, None, true),
        ("sglang 0.5.23", file, true, None, false),
        ("sglang 1.0.1", "{}", true, None, false),
    ] {
        let files = ModelFiles {
            tekken: Some(file.into()),
            mistral_params: has_params.then(Vec::new),
            ..ModelFiles::read(&directory).unwrap()
        };
        let options = ServingSettings {
            engine: engine.parse().unwrap(),
            chat_template: template.map(str::to_owned),
            ..ServingSettings::default()
        };

        let model = Model::from_files("m", files, options).unwrap();
        assert_eq!(
            ids(&model, "a") == ids(&only_tekken, "a"),
            is_used,
            "{engine}"
        );
        assert_eq!(model.chat_error().is_some(), is_used, "{engine}");
    }
}

#[test]
fn invalid_vocabulary_error_names_the_fault() {
    for (content, reason) in [
        ("AA== 0\nAQ==", "line 2 is not a token and its rank"),
        ("AA== 0\nAQ== 2", "found rank 2, expected 1"),
        ("AA== 0\n? 1", "the token of rank 1 is not base64"),
        ("AA== 0\nAA== 1", "the token of rank 1 is listed twice"),
        ("AA== 0\n", "byte 1 has no token"),
    ] {
        let error = load(&[("tiktoken.model", content)]).unwrap_err();
        assert_eq!(error, format!("tiktoken.model: {reason}"));
    }

    let config = ("tokenizer_config.json", r#"{"tokenizer_class": "Other"}"#);
    let error = load(&[("tiktoken.model", TOKENS), config]).unwrap_err();
    assert!(error.contains("class is Other"), "{error}");

    let error = load(&[("tekken.json", &tekken_file().replace("2500", "9000"))]).unwrap_err();
    assert_eq!(error, "tekken.json: found 2000 tokens, expected 8000");
}
