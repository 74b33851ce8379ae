//! Templates that are designed to crash the process fail with an ordinary error.

use std::path::Path;

use scorer_prompt::{
    ChatRequest, Model, PromptError, RenderLimits, RequestLimits, ServingSettings, Template,
};
use serde_json::{Value, json};

fn compile(source: &str) -> Result<Template, String> {
    Template::compile(source, RenderLimits::default(), &ServingSettings::default())
        .map_err(|error| error.to_string())
}

#[test]
fn deeply_nested_templates_do_not_overflow_the_stack() {
    let many = 100_000;
    for source in [
        format!("{{{{ {}1 }}}}", "-".repeat(many)),
        format!("{{{{ a{} }}}}", ".a".repeat(many)),
        format!("{{{{ a{} }}}}", "~a".repeat(many)),
        format!("{{{{ {}{} }}}}", "[".repeat(many), "]".repeat(many)),
        format!("{{% if a %}}{}{{% endif %}}", "{% elif a %}".repeat(many)),
        "{% if a %}".repeat(many),
    ] {
        assert!(compile(&source).is_err());
    }
}

/// The deepest allowed template fits the compiler's stack, in debug builds too.
#[test]
fn templates_near_the_nesting_limits_compile() {
    let (ifs, ends) = ("{% if a %}".repeat(20), "{% endif %}".repeat(20));
    let branches = "{% elif a %}".repeat(500);

    for deep in [
        format!("{}1", "- ".repeat(390)),
        format!("a{}", ".a".repeat(190)),
        format!("a{}", " ~ a".repeat(190)),
        format!("{}{}", "[".repeat(60), "]".repeat(60)),
        format!("{}{}1{}", "-".repeat(300), "(".repeat(45), ")".repeat(45)),
    ] {
        let source = format!("{ifs}{branches}{{{{ {deep} }}}}{ends}");
        assert_eq!(compile(&source).map(|_| ()), Ok(()), "{deep}");
    }
}

fn model(template: Option<&str>) -> Model {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/vllm/model");
    let options = ServingSettings {
        chat_template: template.map(str::to_owned),
        ..ServingSettings::default()
    };
    Model::from_directory("m", Path::new(directory), options).unwrap()
}

fn render(model: &Model, own: Option<&str>) -> Result<String, PromptError> {
    let mut body = json!({"messages": [{"role": "user", "content": "a"}]});
    if let Some(own) = own {
        body["chat_template"] = own.into();
    }
    render_body(model, &body)
}

fn render_body(model: &Model, body: &Value) -> Result<String, PromptError> {
    let limits = RequestLimits {
        template_bytes: 1 << 20,
        ..RequestLimits::default()
    };
    model.render(ChatRequest::parse(body.to_string().as_bytes(), &limits).unwrap())
}

fn failure(template: &str) -> String {
    match render(&model(Some(template)), None) {
        Err(PromptError::Render(error)) => error.to_string(),
        other => format!("{:?}", other.map(|text| text.len())),
    }
}

#[test]
fn template_filters_refuse_to_build_oversized_values() {
    let long = "{% set s = 'x' * 10000000 %}";

    for (expression, named) in [
        ("[1] | batch(1000000000, 0)", "batch"),
        ("[1] | slice(1000000000)", "slice"),
        ("'a\nb' | indent(1000000000)", "indent"),
        ("'a\nb' | indent(width=1000000000)", "indent"),
        ("range(9999) | join(s)", "join"),
        ("('a' * 9999) | join(s)", "join"),
        ("('a' * 9999) | replace('a', s)", "replace"),
        ("('a' * 9999).replace('a', s)", "replace"),
        ("s.join(range(9999) | map('string'))", "join"),
        ("'a'.center(1000000000)", "padding"),
        ("'%1000000000d' | format(1)", "format"),
        ("'%(a)1000000000d' | format(a=1)", "format"),
        ("'%%%*d' | format(1000000000, 1)", "format"),
        ("'{:1000000000}'.format(1)", "format"),
        ("'{{{:}>1000000000}'.format(1)", "format"),
        ("range(1000000000) | list", "range"),
        ("'x' * 1000000000", "too large"),
    ] {
        let error = failure(&format!("{long}{{{{ ({expression}) | length }}}}"));
        assert!(error.contains(named), "{expression}: {error}");
    }
}

#[test]
fn template_refuses_to_print_deeply_nested_values() {
    let deep = "{% set ns = namespace(l=[]) %}{% for i in range(500) %}{% set ns.l = [ns.l] %}{% endfor %}";
    let own = "{% set ns = namespace() %}{% set ns.l = ns %}";
    for build in [deep, own] {
        for print in ["ns.l", "ns.l | tojson", "ns.l | string", "[ns.l] | join"] {
            let error = failure(&format!("{build}{{{{ {print} }}}}"));
            assert!(error.contains("nests"), "{print}: {error}");
        }
    }
}

#[test]
fn request_template_has_fuel_to_copy_a_long_chat_several_times() {
    let template = "{% set chat = 'a' * 1000000 %}\
        {% for _ in range(8) %}{% set copy = chat ~ '.' %}{% endfor %}done";
    assert_eq!(render(&model(None), Some(template)), Ok("done".to_owned()));
}

#[test]
fn request_template_renders_long_chats() {
    let printing = "{% for m in messages %}{{ '<' + m.role + '>' + m.content | trim + '</' + m.role + '>' }}{% endfor %}";
    let appending = "{% set ns = namespace(text='') %}{% for m in messages %}\
        {% set ns.text = ns.text ~ '<' ~ m.role ~ '>' ~ m.content ~ '</' ~ m.role ~ '>' %}{% endfor %}{{ ns.text }}";
    let model = model(None);

    for (template, messages, bytes) in [(printing, 1, 7 << 20), (appending, 400, 1_000)] {
        let content = "a".repeat(bytes);
        let expected = format!("<user>{content}</user>").repeat(messages);

        for content in [json!(content), json!([{"type": "text", "text": content}])] {
            let chat = vec![json!({"role": "user", "content": content}); messages];
            let body = json!({"messages": chat, "chat_template": template});
            let rendered = render_body(&model, &body).unwrap();
            assert!(rendered == expected, "{messages} messages");
        }
    }
}

/// Beside a short chat, a request's template has no fuel for values that overflow its stack when
/// they are compared and freed.
#[test]
fn request_template_survives_deep_values_and_obeys_fuel_and_size_limits() {
    let model = model(None);
    let nested = format!("{}ns.l{}", "[".repeat(60), "]".repeat(60));
    let build = |turns: usize| {
        format!(
            "{{% set ns = namespace(l=[], m=[]) %}}{{% for i in range({turns}) %}}{{% set ns.l = {nested} %}}{{% set ns.m = {} %}}{{% endfor %}}",
            nested.replace("ns.l", "ns.m")
        )
    };

    let compared = format!("{}{{{{ ns.l == ns.m }}}}", build(1_500));
    assert_eq!(render(&model, Some(&compared)), Ok("True".to_owned()));

    let error = render(&model, Some(&build(99_999))).unwrap_err();
    let expected = "Render(OutOfFuel { limit: 300000 })";
    assert_eq!(format!("{error:?}"), expected);

    let long = "a".repeat(RenderLimits::REQUEST_TEMPLATE_BYTES + 1);
    let error = render(&model, Some(&long)).unwrap_err();
    assert!(matches!(error, PromptError::Template(_)), "{error}");
}
