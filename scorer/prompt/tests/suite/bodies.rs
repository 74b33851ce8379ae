//! What bodies are accepted, and how the others are refused.

use proptest::prelude::*;
use scorer_prompt::{
    Body, BodyError, ChatApiKind, ChatRequest, CompletionPrompt, CompletionRequest, Engine,
    PartlyParsedChatBody, RequestLimits, TruncationTarget, json_text,
};
use serde_json::{Value, json};

fn chat(body: &Value) -> Result<ChatRequest, BodyError> {
    ChatRequest::parse(body.to_string().as_bytes(), &RequestLimits::default())
}

fn completion(body: &Value) -> Result<CompletionRequest, BodyError> {
    CompletionRequest::parse(body.to_string().as_bytes(), &RequestLimits::default())
}

fn with_message(message: Value) -> Value {
    json!({"messages": [{"role": "user", "content": "hi"}, message]})
}

#[test]
fn completion_prompt_may_be_text_token_ids_or_a_list_of_either() {
    let text = |text: &str| CompletionPrompt::Text(text.to_owned());

    for (prompt, expected) in [
        (json!("a"), vec![text("a")]),
        (json!(["a", "b"]), vec![text("a"), text("b")]),
        (
            json!(["1", 2.0, true]),
            vec![CompletionPrompt::Tokens(vec![1, 2, 1])],
        ),
        (
            json!([["1", "2"]]),
            vec![CompletionPrompt::Tokens(vec![1, 2])],
        ),
        (json!([1, 2]), vec![CompletionPrompt::Tokens(vec![1, 2])]),
        (
            json!([[1], [2, 4294967295u32]]),
            vec![
                CompletionPrompt::Tokens(vec![1]),
                CompletionPrompt::Tokens(vec![2, u32::MAX]),
            ],
        ),
    ] {
        let body = json!({"model": "m", "prompt": prompt, "echo": true, "suffix": "ignored", "cache_salt": "s"});
        let request = completion(&body).unwrap();

        assert_eq!(request.prompts(), expected);
        assert_eq!(request.model(), Some("m"));
        assert_eq!(request.cache_salt().map(|salt| salt.expose()), Some("s"));
        assert!(request.tokenize_options().add_special_tokens);
    }
}

#[test]
fn cache_salt_may_be_empty_or_a_list_as_in_sglang() {
    for (given, expected) in [(json!(""), None), (json!(["s", "t"]), Some("s"))] {
        let request = completion(&json!({"prompt": ["a", "b"], "cache_salt": given})).unwrap();
        assert_eq!(request.cache_salt().map(|salt| salt.expose()), expected);
    }
}

#[test]
fn parsed_document_gets_its_wide_integers_from_the_bodys_bytes() {
    let bytes = br#"{"messages":[],"documents":[{"id":25000000000000000001}]}"#;
    let body = Body {
        document: serde_json::from_slice(bytes).unwrap(),
        ..Body::from(&bytes[..])
    };

    let read =
        PartlyParsedChatBody::of_body(ChatApiKind::Completions, body, &RequestLimits::default());
    let fields = read.unwrap().into_completions_body(Engine::default());

    assert_eq!(json_text(&fields.unwrap()).as_bytes(), bytes);
}

#[test]
fn packed_reasoning_of_sglang_counts_toward_the_body_limit() {
    // 1,000 times `x`, as SGLang packs it.
    let packed = "sglang-reasoning-v1.eJyrqBgFo2AUDHcAAKr01NA=";
    let item = json!({"type": "reasoning", "summary": [], "encrypted_content": packed});
    let limits = RequestLimits {
        body_bytes: 1_500,
        ..RequestLimits::default()
    };
    let read = |items: Value| {
        let body = json!({ "input": items }).to_string();
        let body = PartlyParsedChatBody::read(ChatApiKind::Responses, body.as_bytes(), &limits);
        body.unwrap().into_completions_body(Engine::Sglang(None))
    };

    assert!(read(json!([item])).is_ok());
    assert!(matches!(
        read(json!([item, item])),
        Err(BodyError::TooLarge { .. })
    ));
}

#[test]
fn invalid_completion_error_names_the_field() {
    for (body, message) in [
        (
            json!({}),
            "prompt: missing; give a string, an array of strings, an array of token ids, or an array of such arrays",
        ),
        (json!({"prompt": null}), "prompt: missing;"),
        (
            json!({"prompt": 1}),
            "prompt: found a number, allowed is a string",
        ),
        (json!({"prompt": []}), "prompt: found an empty array"),
        (json!({"prompt": [[]]}), "prompt[0]: found an empty array"),
        (
            json!({"prompt": [1, "a"]}),
            "prompt[1]: found a string, allowed is a token id",
        ),
        (
            json!({"prompt": [1, -1]}),
            "prompt[1]: found -1, allowed is a token id",
        ),
        (json!({"prompt": [1.5]}), "prompt[0]: found 1.5"),
        (
            json!({"prompt": [4294967296u64]}),
            "prompt[0]: found 4294967296",
        ),
        (
            json!({"prompt": ["a", {}]}),
            "prompt[1]: found an object, allowed is a string or an array of token ids",
        ),
        (
            json!({"prompt": "a", "model": 1}),
            "model: found a number, allowed is a string",
        ),
    ] {
        let error = completion(&body).unwrap_err().to_string();
        assert!(error.starts_with(message), "{body}: {error}");
    }
}

#[test]
fn invalid_chat_error_names_the_field() {
    let call = |function: Value| {
        with_message(
            json!({"role": "assistant", "tool_calls": [{"id": "1", "type": "function", "function": function}]}),
        )
    };

    for (body, message) in [
        (json!({}), "messages: missing; give an array of messages"),
        (
            json!({"messages": {}}),
            "messages: found an object, allowed is an array",
        ),
        (
            json!({"messages": ["x"]}),
            "messages[0]: found a string, allowed is an object",
        ),
        (
            with_message(json!({"content": "x"})),
            "messages[1].role: missing",
        ),
        (
            with_message(json!({"role": 1})),
            "messages[1].role: found a number, allowed is a string",
        ),
        (
            with_message(json!({"role": "user", "content": 1})),
            "messages[1].content: found a number, allowed is a string, an array of content parts, or null",
        ),
        (
            with_message(json!({"role": "user", "content": [{"text": "x"}]})),
            "messages[1].content[0].type: missing",
        ),
        (
            with_message(json!({"role": "user", "content": [1]})),
            "messages[1].content[0]: found a number",
        ),
        (
            with_message(json!({"role": "user", "content": [{"type": "new"}]})),
            "messages[1].content[0].type: found \"new\", allowed is text,",
        ),
        (
            with_message(json!({"role": "user", "content": [{"type": "text", "text": {}}]})),
            "messages[1].content[0].text: found an object, allowed is a string",
        ),
        (
            call(json!(null)),
            "messages[1].tool_calls[0].function: missing",
        ),
        (
            call(json!({"arguments": "{}"})),
            "messages[1].tool_calls[0].function.name: missing",
        ),
        (
            call(json!({"name": "f", "arguments": 1})),
            "messages[1].tool_calls[0].function.arguments: found a number",
        ),
        (
            json!({"messages": [], "tools": [{"function": {}}]}),
            "tools[0].function.name: found null, allowed is a string",
        ),
        (
            json!({"messages": [], "tools": [{"function": {"name": "f", "parameters": []}}]}),
            "tools[0].function.parameters: found an array",
        ),
    ] {
        let error = chat(&body).unwrap_err().to_string();
        assert!(error.starts_with(message), "{body}: {error}");
    }
}

#[test]
fn malformed_json_bodies_are_refused() {
    let limits = RequestLimits::default();
    let deep = format!("{{\"messages\": {}", "[".repeat(1 << 20));

    for body in [
        b"".as_slice(),
        b"{",
        b"[]",
        b"\xff\xfe",
        b"{\"messages\": [{\"role\": \"user\", \"content\": \"\xc3\x28\"}]}",
        deep.as_bytes(),
    ] {
        let error = ChatRequest::parse(body, &limits).unwrap_err();
        assert!(
            matches!(error, BodyError::Json(_) | BodyError::WrongType { .. }),
            "{error:?}"
        );
    }
}

#[test]
fn request_size_and_count_limits_are_enforced() {
    let limits = RequestLimits {
        body_bytes: 512,
        messages: 2,
        items: 2,
        prompts: 2,
        token_ids: 3,
        ..RequestLimits::default()
    };

    let long = json!({"prompt": "x".repeat(600)}).to_string();
    assert!(matches!(
        CompletionRequest::parse(long.as_bytes(), &limits),
        Err(BodyError::TooLarge {
            bytes: 613,
            limit: 512
        })
    ));

    for (body, place) in [
        (json!({"prompt": ["a", "b", "c"]}), "prompt"),
        (json!({"prompt": [1, 2, 3, 4]}), "prompt"),
        (json!({"prompt": [[1, 2], [3, 4]]}), "prompt[1]"),
    ] {
        let error = CompletionRequest::parse(body.to_string().as_bytes(), &limits).unwrap_err();
        assert!(
            matches!(&error, BodyError::TooMany { path, .. } if path == place),
            "{error}"
        );
    }

    let message = json!({"role": "user", "content": ["a", "b", "c"]});
    for (body, place) in [
        (json!({"messages": [{}, {}, {}]}), "messages"),
        (json!({"messages": [message]}), "messages[0].content"),
        (json!({"messages": [], "tools": [{}, {}, {}]}), "tools"),
    ] {
        let error = ChatRequest::parse(body.to_string().as_bytes(), &limits).unwrap_err();
        assert!(
            matches!(&error, BodyError::TooMany { path, .. } if path == place),
            "{error}"
        );
    }
}

#[test]
fn truncation_options_are_parsed() {
    let options = |body: Value| completion(&body).unwrap().tokenize_options();
    assert_eq!(options(json!({"prompt": "a"})).truncate, None);

    let to =
        options(json!({"prompt": "a", "truncate_prompt_tokens": 7, "truncation_side": "right"}));
    assert_eq!(
        (to.truncate, to.truncate_right),
        (Some(TruncationTarget::To(7)), true)
    );

    let context = options(
        json!({"prompt": "a", "truncate_prompt_tokens": -1, "max_tokens": 3, "max_completion_tokens": 5}),
    );
    assert_eq!(
        context.truncate,
        Some(TruncationTarget::ToContext {
            output_tokens: Some(5)
        })
    );
}

#[test]
fn cache_salt_never_appears_in_errors_or_debug_output() {
    let body = json!({"messages": [], "cache_salt": "very-secret"});
    assert!(!format!("{:?}", chat(&body).unwrap()).contains("very-secret"));
    for body in [
        json!({"messages": 1, "cache_salt": "very-secret"}),
        json!({"messages": [], "cache_salt": {"a": "very-secret"}}),
    ] {
        let error = chat(&body).unwrap_err();
        assert!(!format!("{error} {error:?}").contains("very-secret"));
    }
}

fn any_json() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        ".{0,8}".prop_map(Value::from),
    ];
    leaf.prop_recursive(3, 32, 4, |inner| {
        let names = "role content type text tool_calls function name arguments messages prompt";
        let keys = prop::sample::select(names.split(' ').collect::<Vec<_>>());
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::vec((keys, inner), 0..4).prop_map(|fields| Value::Object(
                fields
                    .into_iter()
                    .map(|(name, value)| (name.to_owned(), value))
                    .collect()
            )),
        ]
    })
}

proptest! {
    #[test]
    fn body_parsing_never_panics_on_arbitrary_field_values(value in any_json()) {
        let fields = ["messages", "tools", "documents", "chat_template_kwargs", "prompt", "model", "cache_salt", "truncate_prompt_tokens", "reasoning_effort"];
        for field in fields {
            let mut body = json!({"messages": [{"role": "assistant", "content": "x"}], "prompt": "x"});
            body[field] = value.clone();
            let _ = chat(&body);
            let _ = completion(&body);
        }

        let _ = chat(&with_message(value.clone()));
        let _ = chat(&with_message(json!({"role": "assistant", "content": [&value], "tool_calls": [&value]})));
        let _ = chat(&with_message(json!({"role": "assistant", "tool_calls": [{"function": value}]})));
    }

    #[test]
    fn body_parsing_never_panics_on_arbitrary_bytes(bytes in prop::collection::vec(any::<u8>(), 0..256)) {
        let _ = ChatRequest::parse(&bytes, &RequestLimits::default());
        let _ = CompletionRequest::parse(&bytes, &RequestLimits::default());
    }
}

#[test]
fn responses_and_messages_errors_name_fields_of_the_original_body() {
    use ChatApiKind::{Messages, Responses};
    let call = json!({"type": "function_call", "call_id": "c", "arguments": "{}"});
    let user = json!({"role": "user", "content": "hi"});
    let new = json!({"role": "user", "content": [{"type": "new"}]});

    for (interface, body, message) in [
        (
            Responses,
            json!({"instructions": "Be brief.", "input": [user, call]}),
            "input[1].name: missing; give the function's name",
        ),
        (
            Responses,
            json!({"instructions": "Be brief.", "input": [user, user, new]}),
            "input[2].content[0].type: found \"new\"",
        ),
        (
            Responses,
            json!({"input": "hi", "tools": [{"type": "function"}]}),
            "tools[].name: found null",
        ),
        (
            Messages,
            json!({"system": "Be brief.", "messages": [user, new]}),
            "messages[1].content[0].type: found \"new\"",
        ),
        (
            Messages,
            json!({"messages": [user], "tools": [{}]}),
            "tools[0].name: found null",
        ),
    ] {
        let body = body.to_string();
        let read =
            PartlyParsedChatBody::read(interface, body.as_bytes(), &RequestLimits::default());
        let error = read
            .and_then(PartlyParsedChatBody::into_chat)
            .expect_err("a mistake");
        assert!(error.to_string().starts_with(message), "{error}");
    }
}
