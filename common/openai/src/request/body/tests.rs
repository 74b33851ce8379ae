use serde_json::json;

use super::*;

fn model(text: &str) -> Result<String, BodyError> {
    BodyFields::read(text.as_bytes(), false).map(|fields| fields.model.unwrap_or_default())
}

#[test]
fn top_level_model_is_found_at_any_position() {
    for text in [
        r#"{"model":"m"}"#,
        r#" { "messages" : [ {"content":"\"model\":\"x\""} , {} , [] ], "model" : "m" } "#,
        r#"{"a":{"model":"x"},"model":"m","b":[{"model":"y"}]}"#,
        r#"{"mod\u0065l":"\u006d","n":-1.5e+3,"t":[true,false,null,0,0.5]}"#,
    ] {
        assert_eq!(model(text), Ok("m".to_owned()), "{text}");
    }
}

#[test]
fn body_with_a_lone_surrogate_yields_fields_but_no_document() {
    let body = br#"{ "prompt" : { "a" : "\ud800" } , "stream" : true } "#;
    let fields = BodyFields::read(body, true).unwrap();
    assert_eq!(
        &body[fields.at(BodyMemberName::Prompt).unwrap()],
        br#"{ "a" : "\ud800" }"#
    );
    assert_eq!(&body[fields.at(BodyMemberName::Stream).unwrap()], b"true");
    assert!(fields.document.take().is_none());
}

#[test]
fn body_of_many_values_yields_no_document() {
    let has_document = |lists: usize| {
        let body = json!({"documents": vec![json!([[]]); lists]}).to_string();
        let fields = BodyFields::read(body.as_bytes(), true).unwrap();
        fields.document.take().is_some()
    };

    assert!(has_document(1000));
    assert!(!has_document(2000));
}

#[test]
fn model_rewrite_changes_no_other_byte() {
    let body = br#"{ "messages":["\u00e9"],  "model" : "old" ,"x":1.50 }"#;
    let named = BodyFields::read(body, false).unwrap();
    let changed = named.with(body, vec![("model", json!("new \"one\""))]);
    let expected = br#"{ "messages":["\u00e9"],  "model" : "new \"one\"" ,"x":1.50 }"#;
    assert_eq!(changed, expected);
    let changed = str::from_utf8(&changed).unwrap();
    assert_eq!(model(changed).unwrap(), "new \"one\"");
}

#[test]
fn a_body_without_a_model_can_be_given_one() {
    for (body, expected) in [
        (r#"{}"#, r#"{"model":"m"}"#),
        (r#" { "x":1}"#, r#" {"model":"m", "x":1}"#),
        (r#"{"x":1,"model":null}"#, r#"{"x":1,"model":"m"}"#),
        (r#"{"model":""}"#, r#"{"model":"m"}"#),
    ] {
        let named = BodyFields::read(body.as_bytes(), false).unwrap();
        assert_eq!(named.model, None, "{body}");
        let changed = named.with(body.as_bytes(), vec![("model", json!("m"))]);
        assert_eq!(changed, expected.as_bytes());
    }
}

#[test]
fn several_members_are_set_at_once() {
    for (body, expected) in [
        (r#"{}"#, r#"{"priority":-3,"model":"new"}"#),
        (r#"{"model":"m"}"#, r#"{"priority":-3,"model":"new"}"#),
        (r#"{"priority":null}"#, r#"{"model":"new","priority":-3}"#),
        (
            r#"{"priority":1,"model":"m","priority":1000}"#,
            r#"{"priority":1,"model":"new","priority":-3}"#,
        ),
    ] {
        let fields = BodyFields::read(body.as_bytes(), false).unwrap();
        let members = vec![("model", json!("new")), ("priority", json!(-3))];
        assert_eq!(fields.with(body.as_bytes(), members), expected.as_bytes());
    }
}

#[test]
fn multimodal_data_is_found_in_nested_values_but_not_in_keys() {
    let picture = "iVBORw0K".repeat(1_000);
    let body = format!(r#"{{"a":[{{"{picture}":"{picture}"}},"{picture}"],"model":"m"}}"#);
    let multimodal_data = BodyFields::read(body.as_bytes(), false)
        .unwrap()
        .multimodal_data;
    let seen: Vec<_> = multimodal_data.into_iter().map(|at| &body[at]).collect();
    assert_eq!(seen, [&picture, &picture], "names are none");
}

#[test]
fn cache_control_is_excluded_together_with_one_comma() {
    for (marked, plain) in [
        (r#"{"a": 1, MARK}"#, r#"{"a": 1}"#),
        (r#"{"a":1,MARK,"b":2}"#, r#"{"a":1,"b":2}"#),
        (r#"{MARK, "b": 2}"#, r#"{"b": 2}"#),
        ("{\n  MARK,\n  \"b\": 2}", "{\n  \"b\": 2}"),
        ("{MARK}", "{}"),
    ] {
        let mut body = marked.replace("MARK", r#""cache_control": {"type": "ephemeral"}"#);
        let mut ignored = BodyFields::read(body.as_bytes(), false).unwrap().ignored;
        body.replace_range(ignored.remove(0), "");
        assert_eq!(body, plain);
    }
}

#[test]
fn invalid_model_field_gives_a_specific_error() {
    for text in [
        r#"{"model":1}"#,
        r#"{"model":["m"]}"#,
        r#"{"model":"\ud800"}"#,
    ] {
        assert_eq!(model(text), Err(BodyError::ModelNotText), "{text}");
    }

    let twice = r#"{"model":"a","mode\u006c":"b"}"#;
    assert_eq!(model(twice), Err(BodyError::ModelTwice));

    let long = format!(r#"{{"model":"{}"}}"#, "m".repeat(513));
    assert_eq!(model(&long), Err(BodyError::ModelTooLong(513)));

    assert_eq!(model("[]"), Err(BodyError::NotAnObject));
    assert_eq!(model("3"), Err(BodyError::NotAnObject));
}

#[test]
fn json_depth_is_bounded_without_stack_overflow() {
    let nested = |depth: usize| {
        let (open, close) = ("[".repeat(depth), "]".repeat(depth));
        format!(r#"{{"a":{open}{close},"model":"m"}}"#)
    };

    assert_eq!(model(&nested(127)), Ok("m".to_owned()));
    for depth in [128, 1_000_000] {
        assert!(matches!(model(&nested(depth)), Err(BodyError::TooDeep(_))));
    }

    let objects = r#"{"a":"#.repeat(1_000_000);
    assert!(matches!(model(&objects), Err(BodyError::TooDeep(_))));
}

#[test]
fn json_numbers_beyond_f64_are_refused() {
    let with = |number: &str| model(&format!(r#"{{"n":{number},"model":"m"}}"#));
    assert!(with("1.7976931348623157e308").is_ok());
    assert!(with(&"9".repeat(300)).is_ok());
    for number in ["1e309", "-1e400", &"9".repeat(400), &"9".repeat(100_000)] {
        assert!(
            matches!(with(number), Err(BodyError::NumberTooLarge(5 | 6))),
            "{number:.10}"
        );
    }
}

#[test]
fn invalid_json_error_gives_the_position() {
    for text in [
        "",
        "{",
        r#"{"a"}"#,
        r#"{"a":1,}"#,
        r#"{"a":[1,]}"#,
        r#"{"a":01}"#,
        r#"{"a":1.}"#,
        r#"{"a":tru}"#,
        r#"{"a":"\x"}"#,
        r#"{"a":"\u12g4"}"#,
        "{\"a\":\"\n\"}",
        r#"{"a":"b"#,
        r#"{"a":"b\"#,
        r#"{"a":}}}"#,
        r#"{"model":"m"} x"#,
    ] {
        let seen = model(text).unwrap_err();
        assert!(matches!(seen, BodyError::NotJson(_)), "{text}: {seen:?}");
        assert!(seen.to_string().contains(" at line "), "{text}: {seen}");
    }

    assert_eq!(
        BodyFields::read(b"{\"model\":\"\xff\"}", true).err(),
        Some(BodyError::NotUtf8(10))
    );
}

/// Differential test: both parsers must accept the same documents.
#[test]
fn random_documents_are_read_as_serde_json_reads_them() {
    let mut seed = 7_u64;
    let mut random = move |below: u64| {
        seed ^= seed << 13;
        seed ^= seed >> 7;
        seed ^= seed << 17;
        seed % below
    };
    let base = json!({
        "messages": [{"role": "user", "content": "a\"b\\c\u{1}\u{e9}"}, {"x": [[], {}, [1, -2.5e-7, true]]}],
        "model": "some/model",
        "stream": null,
    });
    let base = base.to_string().into_bytes();

    let mut agreed = 0;
    for round in 0..50_000 {
        let mut text = base.clone();
        for _ in 0..=random(2) {
            let at = random(text.len() as u64) as usize;
            match random(3) {
                0 => drop(text.remove(at)),
                1 => text[at] = b"{}[]\",:\\u0e-. \ntfn1"[random(19) as usize],
                _ => text.insert(at, b"{}[]\",:\\u0e-. \ntfn1"[random(19) as usize]),
            }
        }

        let theirs: Option<Value> = serde_json::from_slice(&text).ok();
        let read = BodyFields::read(&text, round % 2 == 0);

        let form = matches!(
            read,
            Err(BodyError::NotJson(_) | BodyError::NotUtf8(_) | BodyError::NumberTooLarge(_))
        );
        // Lone surrogates and duplicate names are valid JSON.
        let shown = String::from_utf8_lossy(&text);
        if theirs.is_some() {
            assert!(!form, "{shown}");
        } else if !shown.contains("\\u") {
            assert!(read.is_err(), "{shown}");
        }

        if let (Some(theirs), Ok(named)) = (theirs, read) {
            let model = theirs.get("model").and_then(Value::as_str);
            let model = model.filter(|model| !model.is_empty());
            assert_eq!(model, named.model.as_deref(), "{shown}");
            let prompt = named.at(BodyMemberName::Messages).unwrap_or_default();
            let prompt = serde_json::from_slice(&text[prompt]).ok();
            assert_eq!(prompt.as_ref(), theirs.get("messages"), "{shown}");
            let document = named.document.take().map(Value::Object);
            assert_eq!(document, (round % 2 == 0).then_some(theirs), "{shown}");
            agreed += 1;
        }
    }

    assert!(agreed > 1000, "{agreed}");
}
