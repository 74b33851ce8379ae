//! Models that engines treat specially. The expected values are those of vLLM 0.36 and SGLang 1.0.1.

use std::fs;
use std::path::Path;

use scorer_prompt::ChatApiKind::{self, Completions, Messages};
use scorer_prompt::{
    HybridLayerKind, LibrarySettings, Model, ModelFiles, ModelLibrary, ModelLocation, ModelSource,
    PartlyParsedChatBody, PromptError, RequestLimits, ServingSettings,
};
use serde_json::{Value, json};
use tempfile::TempDir;

fn model(engine: &str, config: &Value, template: &str) -> Model {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../testdata/vllm/model");
    let files = ModelFiles {
        config: Some(config.to_string().into()),
        chat_template: Some(template.into()),
        ..ModelFiles::read(&directory).unwrap()
    };
    let options = ServingSettings {
        engine: engine.parse().unwrap(),
        ..ServingSettings::default()
    };
    Model::from_files("m", files, options).unwrap()
}

fn at_sglang(model_type: &str, template: &str) -> Model {
    model("sglang 1.0.1", &json!({"model_type": model_type}), template)
}

fn render(model: &Model, interface: ChatApiKind, body: &Value) -> String {
    let body = PartlyParsedChatBody::read(
        interface,
        body.to_string().as_bytes(),
        &RequestLimits::default(),
    );
    model
        .render(model.read_chat(body.unwrap()).unwrap())
        .unwrap()
}

#[test]
fn chat_rendering_is_refused_if_the_engine_has_its_own_renderer() {
    let qwen4 = json!({"architectures": ["Qwen4MoeForConditionalGeneration"]});
    let ergo = json!({"architectures": ["ErgoForCausalLM"]});

    for (engine, config, has_encoder) in [
        ("vllm 0.36.0", &qwen4, true),
        ("vllm 0.35.0", &qwen4, false),
        ("vllm", &ergo, true),
        ("sglang", &qwen4, true),
        ("sglang", &json!({"model_type": "deepseek_v41"}), true),
        ("sglang", &json!({"model_type": "qwen4_exp"}), false),
    ] {
        let error = model(engine, config, "text").chat_error();
        let is_refused = matches!(error, Some(PromptError::OwnRenderer { .. }));
        assert_eq!(is_refused, has_encoder, "{engine} {config}");
    }
}

#[test]
fn sglang_adapts_reasoning_effort_to_the_model() {
    let mistral = at_sglang("", "{# [THINK] #}{{ reasoning_effort }}");
    let hunyuan = at_sglang(
        "",
        "{# reasoning_mode_token no_think #}{{ reasoning_effort }}",
    );
    let nemotron = at_sglang("", "{# truncate_history_thinking #}{{ low_effort }}");
    let minimax = at_sglang("minimax_m3_vl", "{{ thinking_mode }}{{ reasoning_effort }}");

    let effort = |effort: &str| json!({"reasoning_effort": effort});
    let thinking = |kind: &str| json!({"thinking": {"type": kind}, "output_config": {}});
    let both = json!({"thinking": {"type": "adaptive"}, "output_config": {"effort": "high"}});
    let contrary = json!({"thinking": {"type": "disabled"}, "reasoning_effort": "high"});

    for (model, interface, mut body, expected) in [
        (&mistral, Messages, thinking("enabled"), "medium"),
        (&mistral, Messages, thinking("disabled"), "none"),
        (&mistral, Messages, both, "high"),
        (&hunyuan, Completions, json!({}), "high"),
        (&hunyuan, Completions, effort("minimal"), "low"),
        (&hunyuan, Messages, thinking("disabled"), "no_think"),
        (&nemotron, Completions, effort("low"), "True"),
        (&nemotron, Completions, effort("high"), ""),
        (&minimax, Completions, effort("high"), "high"),
        (&minimax, Completions, effort("minimal"), ""),
        (&minimax, Completions, contrary, "disabled"),
    ] {
        body["messages"] = json!([{"role": "user", "content": "a"}]);
        assert_eq!(render(model, interface, &body), expected, "{body}");
    }
}

#[test]
fn sglang_sorts_tool_results_for_templates_that_pair_them_by_position() {
    let template = "{% for message in messages %}{{ message.tool_call_id }}{% endfor %}";
    let calls = ["a", "b", "c"].map(|id| json!({"id": id, "function": {"name": "f"}}));

    for (model_type, sent, expected) in [
        ("minimax_m3_vl", "cab", "abc"),
        ("minimax_m3_vl", "cax", "cax"),
        ("minimax_m3_vl", "caa", "caa"),
        ("gigachat4", "ca", "ac"),
        ("qwen3", "cab", "cab"),
    ] {
        let mut messages = vec![json!({"role": "assistant", "tool_calls": calls})];
        messages.extend(
            sent.chars()
                .map(|id| json!({"role": "tool", "tool_call_id": id})),
        );

        let body = json!({"messages": messages});
        assert_eq!(
            render(&at_sglang(model_type, template), Completions, &body),
            expected
        );
    }
}

#[test]
fn sglang_encloses_earlier_thinking_in_the_models_tags() {
    let body = json!({"messages": [
        {"role": "assistant", "content": [
            {"type": "thinking", "thinking": "Hm."},
            {"type": "tool_use", "id": "a", "name": "f", "input": {}},
        ]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a"}]},
    ]});

    for (sign, expected) in [
        ("<|channel|>", "<|channel|>analysis<|message|>Hm.\n<|end|>"),
        ("[THINK] reasoning_effort", "[THINK]Hm.\n[/THINK]"),
        ("</think>", "<think>Hm.\n</think>"),
        ("a model without reasoning", ""),
    ] {
        let template = "{# SIGN #}{{ messages[0].content }}".replace("SIGN", sign);
        assert_eq!(render(&at_sglang("", &template), Messages, &body), expected);
    }
}

#[test]
fn layer_types_stay_known_when_the_tokenizer_fails_to_load() {
    let directory = TempDir::new().unwrap();
    let layers =
        json!({"attention_chunk_size": 8192, "sliding_window": 128, "layer_types": ["mamba"]});
    let config = json!({"model_type": "deepseek_v41", "text_config": layers}).to_string();
    fs::write(directory.path().join("config.json"), config).unwrap();

    let source = ModelSource {
        location: ModelLocation::Directory(directory.path().to_owned()),
        options: ServingSettings::default(),
    };
    let library = ModelLibrary::new(LibrarySettings {
        models: ["m", "next"]
            .map(|name| (name.to_owned(), source.clone()))
            .into(),
        capacity: 1,
        ..LibrarySettings::default()
    });

    assert!(library.get("m").is_err());
    assert!(library.get("next").is_err());
    assert!(library.known("m").is_none(), "evicted");

    assert_eq!(library.hybrid_layers("m"), HybridLayerKind::States);
    assert_eq!(library.attention_chunk_size("m"), Some(8192));
    assert_eq!(library.attention_chunk_size("other"), None);
    assert_eq!(library.replayed_window("m"), Some(128));
}
