//! Fields that engines read differently, and the date that they print.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use scorer_prompt::{
    ChatApiKind, ChatRequest, CompletionRequest, Engine, Model, PartlyParsedChatBody,
    RequestLimits, ServingSettings,
};
use serde_json::{Value, json};

fn model(engine: &str, template: &str) -> Model {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testdata/vllm/model");
    let options = ServingSettings {
        engine: engine.parse().unwrap(),
        chat_template: Some(template.to_owned()),
        ..ServingSettings::default()
    };
    Model::from_directory("m", &directory, options).unwrap()
}

fn chat(mut body: Value, content: Value) -> ChatRequest {
    body["messages"] = json!([{"role": "user"}]);
    body["messages"][0]["content"] = content;
    ChatRequest::parse(body.to_string().as_bytes(), &RequestLimits::default()).unwrap()
}

fn completion(mut body: Value) -> CompletionRequest {
    body["prompt"] = "a".into();
    CompletionRequest::parse(body.to_string().as_bytes(), &RequestLimits::default()).unwrap()
}

#[test]
fn prompt_logprobs_bypass_the_prefix_cache() {
    let engines = [Engine::Vllm(None), Engine::Sglang(None)];
    let (neither, vllm, both) = ([false, false], [true, false], [true, true]);

    for (body, in_chat, in_completion) in [
        (json!({}), neither, neither),
        (json!({"logprobs": 1}), neither, neither),
        (json!({"prompt_logprobs": null}), neither, neither),
        (json!({"prompt_logprobs": 0}), vllm, vllm),
        (json!({"echo": true}), vllm, neither),
        (
            json!({"echo": true, "top_logprobs": null}),
            neither,
            neither,
        ),
        (json!({"echo": true, "logprobs": 0}), vllm, vllm),
        (json!({"echo": true, "logprobs": 1}), vllm, both),
    ] {
        let asked = [
            chat(body.clone(), "a".into()).prompt_logprobs(),
            completion(body.clone()).prompt_logprobs(),
        ];

        let found = asked.map(|asked| engines.map(|engine| asked.reuse_limit(engine) == Some(0)));
        assert_eq!(found, [in_chat, in_completion], "{body}");
    }
}

#[test]
fn lora_path_names_the_adapter_of_chats_and_completions() {
    for (given, name) in [
        (json!("sql"), Some("sql")),
        (json!(["sql", "law"]), Some("sql")),
        (json!([null, "law"]), None),
        (json!(""), None),
        (json!(7), None),
    ] {
        let body = json!({"lora_path": given});
        let read = |interface| {
            let limits = RequestLimits::default();
            PartlyParsedChatBody::read(interface, body.to_string().as_bytes(), &limits).unwrap()
        };

        assert_eq!(completion(body.clone()).lora_path(), name, "{body}");
        assert_eq!(read(ChatApiKind::Completions).lora_path(), name, "{body}");
        assert_eq!(read(ChatApiKind::Messages).lora_path(), None, "{body}");
        assert_eq!(read(ChatApiKind::Responses).lora_path(), None, "{body}");
    }
}

#[test]
fn sglang_1_session_with_multimodal_items_has_no_shareable_prefix() {
    let picture = json!([{"type": "image_url", "image_url": {"url": "x"}}]);
    let session = json!({"session_id": "s"});

    for (engine, body, content, is_shared) in [
        ("sglang 1.0.1", &session, &picture, false),
        ("sglang 1.0.1", &session, &json!("a"), true),
        ("sglang 1.0.1", &json!({}), &picture, true),
        ("sglang 0.5.23", &session, &picture, true),
        ("vllm", &session, &picture, true),
    ] {
        let model = model(
            engine,
            "<|im_start|>Name the tree. {{ messages[0].content }}",
        );
        let prompt = model.chat(chat(body.clone(), content.clone())).unwrap();

        assert_eq!(prompt.until_multimodal, content.is_array());
        assert_eq!(
            !prompt.token_ids.is_empty(),
            is_shared,
            "{engine} {body} {content}"
        );
    }
}

fn read(model: &Model, interface: ChatApiKind, body: &Value) -> ChatRequest {
    let body = PartlyParsedChatBody::read(
        interface,
        body.to_string().as_bytes(),
        &RequestLimits::default(),
    );
    model.read_chat(body.unwrap()).unwrap()
}

#[test]
fn vllm_takes_forwarded_token_ids_in_place_of_the_messages() {
    use ChatApiKind::{Completions, Messages, Responses};

    let picture = json!([{"role": "user", "content": [{"type": "image_url"}]}]);
    let malformed = json!({"prompt_token_ids": [5, 6, -7]});
    let model = Arc::new(model("vllm", "{{ messages[0].content }}"));

    for (engine, interface, field, value, takes_ids) in [
        (
            "vllm",
            Completions,
            "truncate_prompt_tokens",
            json!(1),
            true,
        ),
        ("vllm", Messages, "max_tokens", json!(1), true),
        ("vllm", Responses, "input", json!("a"), true),
        ("vllm 0.27.0", Completions, "echo", json!(false), true),
        ("vllm 0.26.0", Completions, "echo", json!(false), false),
        ("sglang", Completions, "echo", json!(false), false),
        ("vllm", Completions, "echo", json!(true), false),
        (
            "vllm",
            Completions,
            "return_prompt_text",
            json!(true),
            false,
        ),
        ("vllm", Completions, "messages", picture, false),
        ("vllm", Completions, "kv_transfer_params", malformed, false),
    ] {
        let mut body = json!({
            "messages": [{"role": "user", "content": "a"}],
            "kv_transfer_params": {"prompt_token_ids": [5, 6, 7]},
        });
        body[field] = value;

        let model = Arc::clone(&model)
            .rendered_by(engine.parse().unwrap())
            .unwrap();
        let ids = model
            .chat(read(&model, interface, &body))
            .unwrap()
            .token_ids;
        assert_eq!(ids == [5, 6, 7], takes_ids, "{engine} {body}");
    }
}

#[test]
fn late_system_messages_stay_in_place_only_where_vllm_has_tested_the_template() {
    const TAKES: &str = "{% for message in messages %}{{ message.content }}{% endfor %}";
    const REFUSES: &str = "{{ raise_exception('a late system message') }}";
    let recorded = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testdata/vllm/model");
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name);
    std::fs::copy(recorded.join("tokenizer.json"), file("tokenizer.json")).unwrap();
    let turns = json!([{"role": "user", "content": "b"}, {"role": "system", "content": "c"}]);
    let body = json!({"system": "a", "messages": turns});

    for (engine, configured, for_tools, expected) in [
        ("vllm 0.23.0", Some(TAKES), TAKES, "acb"),
        ("vllm 0.24.0", Some(TAKES), TAKES, "abc"),
        ("vllm 0.30.0", None, TAKES, "acb"),
        ("vllm 0.31.0", None, TAKES, "abc"),
        ("vllm 0.31.0", None, REFUSES, "acb"),
    ] {
        let config = json!({"chat_template": [
            {"name": "default", "template": TAKES}, {"name": "tool_use", "template": for_tools},
        ]});
        std::fs::write(file("tokenizer_config.json"), config.to_string()).unwrap();
        let options = ServingSettings {
            engine: engine.parse().unwrap(),
            chat_template: configured.map(str::to_owned),
            ..ServingSettings::default()
        };
        let model = Model::from_directory("m", folder.path(), options).unwrap();

        let text = model.render(read(&model, ChatApiKind::Messages, &body));

        assert_eq!(text.unwrap(), expected, "{engine} {for_tools}");
    }
}

#[test]
fn custom_tools_render_differently_for_vllm_0_35_and_0_36() {
    let tool = json!({"type": "custom", "name": "patch", "defer_loading": true});
    let body = json!({
        "input": [{"type": "custom_tool_call", "name": "patch", "namespace": "files", "input": ""}],
        "tools": [tool, {"type": "namespace", "name": "files", "tools": [tool]}],
    });

    for (engine, is_newer) in [("vllm 0.35.0", false), ("vllm 0.36.0", true)] {
        let model = model(engine, "{{ tools }} {{ messages }}");
        let text = model
            .render(read(&model, ChatApiKind::Responses, &body))
            .unwrap();
        assert_eq!(text.contains("freeform"), !is_newer, "{text}");
        assert_eq!(text.contains("defer_loading"), is_newer, "{text}");
        assert_eq!(text.contains("files__patch"), is_newer, "{text}");
    }
}

#[test]
fn sglang_passes_reasoning_parts_and_empty_tool_calls_to_the_template() {
    let parts = json!([{"type": "reasoning", "text": "a"}, {"type": "thinking", "text": "b"}]);
    let body = json!({"messages": [{"role": "assistant", "content": parts, "tool_calls": []}]});

    let model = model(
        "sglang 1.0.1",
        "{{ messages[0].reasoning_content }} {{ messages[0].tool_calls }}",
    );
    let text = model.render(read(&model, ChatApiKind::Completions, &body));
    assert_eq!(text.unwrap(), "ab []");
}

#[test]
fn sglang_continues_a_prefix_and_keeps_large_integers_from_1_0_2_on() {
    let template = "{{ messages | length }} {{ n }};";
    let body = r#"{"chat_template_kwargs": {"n": 18446744073709551617}, "messages": [
        {"role": "user", "content": "a"}, {"role": "assistant", "content": "b", "prefix": true}]}"#;

    let texts = ["sglang 1.0.1", "sglang 1.0.2"].map(|engine| {
        let chat = ChatRequest::parse(body.as_bytes(), &RequestLimits::default()).unwrap();
        model(engine, template).render(chat).unwrap()
    });
    assert_eq!(
        texts,
        ["2 1.8446744073709552e+19;", "1 18446744073709551617;b"]
    );
}

#[test]
fn sglang_leaves_its_own_web_searches_out_of_the_history() {
    let reply = json!([
        {"type": "server_tool_use", "id": "s", "name": "web_search", "input": {}},
        {"type": "web_search_tool_result", "tool_use_id": "s", "content": []},
        {"type": "text", "text": "b"},
    ]);
    let body = json!({"messages": [{"role": "user", "content": "a"},
        {"role": "assistant", "content": reply}, {"role": "user", "content": "c"}]});

    let model = model("sglang", "{{ messages | join(attribute='content') }}");
    let text = model.render(read(&model, ChatApiKind::Messages, &body));
    assert_eq!(text.unwrap(), "abc");
}

/// A process has one time zone, so the test starts itself again in one.
#[test]
#[expect(clippy::disallowed_methods, reason = "the zone is the input")]
fn templates_print_the_local_time() {
    const ZONE: &str = "TEST-14";
    if std::env::var("TZ").as_deref() != Ok(ZONE) {
        let mut again = Command::new(std::env::current_exe().unwrap());
        let output = again
            .arg("the_local_time")
            .env("TZ", ZONE)
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains("ok. 1 passed"), "{printed}");
        return;
    }

    let model = model("vllm", "{{ strftime_now('%H') }}");
    let hour = || {
        format!(
            "{:02}",
            (jiff::Timestamp::now().as_second() / 3600 + 14) % 24
        )
    };

    let before = hour();
    let text = model.render(chat(json!({}), "a".into())).unwrap();
    assert!(text == before || text == hour(), "{text}, {before}");
}
