//! A body's cost follows its size. The tests count allocations and a template's fuel, and no time.

mod bodies;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use allocation_counter::{AllocationInfo, measure};
use scorer_prompt::{
    Body, BodyError, Budget, ChatApiKind, ChatRequest, Model, ModelFiles, PartlyParsedChatBody,
    PromptError, RenderError, RenderLimits, RequestLimits, ServingSettings,
};
use serde_json::{Value, json};

use bodies::{INFLATING, USUAL, draw};

const RECORDINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/vllm");

const SMALL: usize = 100;
const LARGE: usize = 10 * SMALL;

/// As Gemma 4's does, searches a slice before and after each message, without `break`.
const SEARCHING: &str = "{%- set messages = messages[0:] -%}
{%- for message in messages -%}
    {%- set earlier = namespace(found=false, role='') -%}
    {%- for index in range(loop.index0 - 1, -1, -1) -%}
        {%- if not earlier.found -%}
            {%- set earlier.role = messages[index].role -%}{%- set earlier.found = true -%}
        {%- endif -%}
    {%- endfor -%}
    {%- set later = namespace(stopped=false) -%}
    {%- for index in range(loop.index0 + 1, messages | length) -%}
        {%- if later.stopped -%}
        {%- elif messages[index].role != 'tool' -%}{%- set later.stopped = true -%}
        {%- else -%}+{%- endif -%}
    {%- endfor -%}
    {{- earlier.role }}>{{ message.role }};
{%- endfor -%}";

const INDENTING: &str = "{{ tools | tojson(indent=4) }}{{ messages | tojson(indent=4) }}";

fn files() -> ModelFiles {
    ModelFiles::read(&Path::new(RECORDINGS).join("model")).unwrap()
}

fn with_template(template: &str, render: RenderLimits) -> Model {
    let options = ServingSettings {
        chat_template: Some(template.to_owned()),
        render,
        ..ServingSettings::default()
    };
    Model::from_files("m", files(), options).unwrap()
}

fn published_template(model: &str) -> String {
    let file = format!("{RECORDINGS}/prompts/{model}/tokenizer_config.json");
    let config: Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
    config["chat_template"].as_str().unwrap().to_owned()
}

fn gpt_oss() -> Model {
    let mut files = files();
    files.config = Some(br#"{"architectures": ["GptOssForCausalLM"]}"#.to_vec());
    files.tokenizer_config = Some(br#"{"additional_special_tokens": ["<|channel|>"]}"#.to_vec());

    let model = Model::from_files("m", files, ServingSettings::default()).unwrap();
    assert!(model.is_harmony());
    model
}

fn models() -> [(&'static str, Model); 3] {
    let of = |template: &str| with_template(template, RenderLimits::default());
    [
        ("Qwen3", of(&published_template("qwen3"))),
        ("indenting", of(INDENTING)),
        ("gpt-oss", gpt_oss()),
    ]
}

fn parse(body: &[u8]) -> Result<ChatRequest, BodyError> {
    ChatRequest::parse(body, &RequestLimits::default())
}

/// What it takes to make a body's tokens, and whether there are any.
fn cost(model: &Model, body: &[u8]) -> (AllocationInfo, bool) {
    let mut has_tokens = false;
    let allocations = measure(|| {
        has_tokens = parse(body).is_ok_and(|chat| model.chat(chat).is_ok());
    });
    (allocations, has_tokens)
}

/// The tokenizer's first call allocates its table of words.
fn warm_up(model: &Model) {
    assert!(
        cost(
            model,
            br#"{"messages": [{"role": "user", "content": "a"}]}"#
        )
        .1
    );
}

#[test]
fn ten_times_the_chat_allocates_at_most_twelve_times_as_often() {
    for (model_name, model) in models() {
        warm_up(&model);

        for (name, generator) in USUAL {
            let (small, has_small) = cost(&model, &draw(generator, 1, SMALL));
            let (large, has_large) = cost(&model, &draw(generator, 2, LARGE));

            let case = format!("{name} with {model_name}: {small:?}, {large:?}");
            assert!(has_small && has_large, "{case}");
            assert!(large.count_total <= 12 * small.count_total, "{case}");
        }
    }
}

#[test]
fn body_takes_at_most_fifty_times_its_size_or_is_refused_first() {
    for (model_name, model) in models() {
        warm_up(&model);

        for (seed, (name, generator)) in (0..).zip(USUAL.iter().chain(&INFLATING)) {
            for size in [SMALL, LARGE] {
                let body = draw(*generator, seed + size as u64, size);
                let (allocations, _) = cost(&model, &body);

                let (peak, bytes) = (allocations.bytes_max, body.len() as u64);
                let case = format!("{name} with {model_name}: {peak} for {bytes} bytes");
                assert!(peak <= 50 * bytes + (1 << 20), "{case}");
            }
        }
    }
}

#[test]
fn tokenizer_keeps_no_memory_for_a_long_word() {
    let model = with_template("{{ messages[0].content }}", RenderLimits::default());
    warm_up(&model);
    let body = json!({"messages": [{"role": "user", "content": "ing".repeat(200_000)}]});

    let (allocations, has_tokens) = cost(&model, body.to_string().as_bytes());

    assert!(has_tokens);
    assert!(allocations.bytes_current < 4 << 20, "{allocations:?}");
}

#[test]
fn ten_times_the_messages_need_at_most_twelve_times_the_fuel() {
    let (_, agent) = USUAL[0];
    let templates = [
        published_template("qwen3"),
        published_template("deepseek_v3"),
        SEARCHING.to_owned(),
    ];

    for template in templates {
        let render = |size, fuel| {
            let limits = RenderLimits {
                fuel,
                ..RenderLimits::default()
            };
            with_template(&template, limits).render(parse(&draw(agent, 3, size)).unwrap())
        };

        // At most a tenth more than the small chat needs.
        let mut fuels = std::iter::successors(Some(4_000), |fuel| Some(fuel + fuel / 10));
        let fuel = fuels.find(|fuel| render(SMALL, *fuel).is_ok()).unwrap();

        assert!(fuel > 4_000, "{template}");
        assert_eq!(render(LARGE, 12 * fuel).err(), None, "{template}");
    }
}

#[test]
fn loops_that_end_early_render_the_same_text() {
    let (_, agent) = USUAL[0];
    let model = with_template(SEARCHING, RenderLimits::default());

    let text = model.render(parse(&draw(agent, 4, 2)).unwrap()).unwrap();

    let step = "assistant;assistant>tool;";
    assert_eq!(text, format!(">user;+user>{step}+tool>{step}"));
}

#[test]
fn inflating_bodies_are_refused_with_their_limit() {
    let [_, (_, indenting), (_, gpt_oss)] = models();
    let [(_, nested_lists), _, _, (_, deep_schema), ..] = INFLATING;

    let too_dense = parse(&draw(nested_lists, 5, LARGE)).unwrap_err();
    assert!(too_dense.to_string().contains("36 times the body's size"));

    let body = draw(deep_schema, 5, LARGE);
    let limit = 4 * body.len() + (128 << 10);
    for model in [indenting, gpt_oss] {
        let too_long = model.render(parse(&body).unwrap()).unwrap_err();
        assert_eq!(
            too_long,
            PromptError::Render(RenderError::TooLong { limit })
        );
    }
}

/// The step at which the budget runs out.
fn stopped_step(model: &Model, bytes: &[u8], budget: &Budget) -> Option<&'static str> {
    let body = Body {
        budget,
        ..Body::from(bytes)
    };
    let limits = RequestLimits::default();
    let chat = match PartlyParsedChatBody::of_body(ChatApiKind::Completions, body, &limits) {
        Err(BodyError::OverBudget(_)) => return Some("parsing"),
        parsed => model.read_chat(parsed.unwrap()).unwrap(),
    };

    let mut prompt = match model.begin_chat(chat, None, budget) {
        Err(error) if error.is_over_budget() => return Some("rendering"),
        rendered => rendered.unwrap(),
    };
    match model.read(&mut prompt, usize::MAX, budget) {
        Err(error) if error.is_over_budget() => Some("tokenizing"),
        read => read.map(|()| None).unwrap(),
    }
}

#[test]
fn brief_budget_stops_long_parsing_and_tokenizing() {
    let model = with_template(&published_template("qwen3"), RenderLimits::default());
    let [(_, agent), (_, document), _, _, (_, wide_schema)] = USUAL;
    let used_up = Budget::Brief {
        tokenizing: Duration::ZERO,
    };

    for (generator, size, step) in [
        (agent, 10, None),
        (wide_schema, 700, Some("parsing")),
        (document, 200, Some("tokenizing")),
    ] {
        let body = draw(generator, 6, size);
        assert_eq!(stopped_step(&model, &body, &used_up), step);
        assert_eq!(stopped_step(&model, &body, &Budget::Unlimited), None);
    }
}

#[test]
fn brief_budget_stops_a_template_that_takes_long() {
    let looping = "{% for _ in range(1000) %}{% for _ in range(200) %}{% endfor %}{% endfor %}a";
    let model = with_template(looping, RenderLimits::default());
    let body = br#"{"messages": []}"#;

    assert_eq!(
        stopped_step(&model, body, &Budget::BRIEF),
        Some("rendering")
    );
    assert_eq!(stopped_step(&model, body, &Budget::Unlimited), None);
}

#[test]
fn rendering_and_tokenizing_end_when_the_caller_has_left() {
    let model = with_template(&published_template("qwen3"), RenderLimits::default());
    let (_, agent) = USUAL[0];
    let chat = || parse(&draw(agent, 7, 10)).unwrap();
    let caller = Arc::new(());
    let budget = Budget::while_awaited(&caller);
    let mut prompt = model.begin_chat(chat(), None, &budget).unwrap();

    drop(caller);

    let rendered = model.begin_chat(chat(), None, &budget);
    assert!(rendered.unwrap_err().is_over_budget());
    let read = model.read(&mut prompt, usize::MAX, &budget);
    assert!(read.unwrap_err().is_over_budget());
}

#[test]
fn appending_loop_without_output_ends_when_the_caller_has_left() {
    let appending = "{%- set ns = namespace(text='') -%}
        {%- for message in messages %}
            {% set ns.text = ns.text ~ message.role %}
        {% endfor -%}{{ raise_exception(ns.text) }}";
    let model = with_template(appending, RenderLimits::default());
    let (_, agent) = USUAL[0];
    let render = |budget| model.begin_chat(parse(&draw(agent, 8, 1)).unwrap(), None, &budget);
    let caller = Arc::new(());
    let budget = Budget::while_awaited(&caller);

    let awaited = render(budget.clone()).unwrap_err();
    drop(caller);
    let left = render(budget).unwrap_err();

    let message = "userassistanttool".to_owned();
    assert_eq!(
        awaited,
        PromptError::Render(RenderError::Refused { message })
    );
    assert!(left.is_over_budget(), "{left:?}");
}
