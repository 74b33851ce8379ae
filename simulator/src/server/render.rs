//! Responses as vLLM writes them.

use std::ops::Range;

use serde_json::{Value, json};

use super::body::Api;
use super::ongoing::OngoingRequest;
use super::{messages, responses};
use crate::unix_time;

/// A response in one piece.
pub(crate) fn whole(ongoing: &OngoingRequest) -> Value {
    match ongoing.api {
        Api::Chat | Api::Completion => whole_choice(ongoing),
        Api::Messages => messages::whole(ongoing),
        Api::Responses => responses::whole(ongoing),
    }
}

/// The events that are sent before the prompt is computed.
pub(crate) fn opening(ongoing: &OngoingRequest) -> Option<String> {
    (ongoing.api == Api::Responses).then(|| named(&responses::opening(ongoing)))
}

/// One server-sent event per token, plus the events that come with the first and the last one.
pub(crate) fn chunks(ongoing: &OngoingRequest, tokens: Range<usize>) -> String {
    type Events = fn(&OngoingRequest) -> Vec<Value>;
    let (first, delta, last): (Events, fn(&str) -> Value, Events) = match ongoing.api {
        Api::Chat | Api::Completion => return choices(ongoing, tokens),
        Api::Messages => (messages::first, messages::delta, messages::last),
        Api::Responses => (|_| Vec::new(), responses::delta, responses::last),
    };
    let mut events: Vec<Value> = Vec::new();
    if tokens.start == 0 {
        events.extend(first(ongoing));
    }
    let texts = tokens.clone().map(|at| ongoing.reply.text(at..at + 1));
    events.extend(texts.map(|text| delta(&text)));
    if tokens.end == ongoing.reply.length() {
        events.extend(last(ongoing));
    }
    named(&events)
}

fn named(events: &[Value]) -> String {
    let mut out = String::new();
    for value in events {
        let name = value["type"].as_str().unwrap_or_default();
        out.extend(["event: ", name, "\n"]);
        event(&mut out, value);
    }
    out
}

fn whole_choice(ongoing: &OngoingRequest) -> Value {
    let all = 0..ongoing.reply.length();
    let text = ongoing.reply.text(all.clone());
    let mut choice = match ongoing.api {
        Api::Chat => json!({
            "index": 0, "message": {"role": "assistant", "content": text}, "logprobs": null,
        }),
        _ => json!({"index": 0, "text": text, "logprobs": null}),
    };
    choice["finish_reason"] = json!(ongoing.reply.finish_reason());
    if ongoing.prompt_ids.is_some() {
        choice["token_ids"] = json!(ongoing.reply.ids(all));
    }
    let object = match ongoing.api {
        Api::Chat => "chat.completion",
        _ => "text_completion",
    };
    let mut response = envelope(ongoing, object, json!([choice]));
    response["usage"] = usage(ongoing);
    if let Some(prompt) = &ongoing.prompt_ids {
        response["prompt_token_ids"] = json!(prompt);
    }
    response
}

/// Events of OpenAI's older interfaces.
fn choices(ongoing: &OngoingRequest, tokens: Range<usize>) -> String {
    let mut out = String::new();
    if tokens.start == 0 && ongoing.api == Api::Chat {
        event(&mut out, &first_chunk(ongoing));
    }
    for index in tokens.clone() {
        event(&mut out, &chunk(ongoing, index));
    }
    if tokens.end == ongoing.reply.length() {
        if ongoing
            .params
            .stream_options
            .is_some_and(|options| options.include_usage)
        {
            let mut last = envelope(ongoing, chunk_object(ongoing), json!([]));
            last["usage"] = usage(ongoing);
            event(&mut out, &last);
        }
        out.push_str("data: [DONE]\n\n");
    }
    out
}

fn first_chunk(ongoing: &OngoingRequest) -> Value {
    let choice = json!({
        "index": 0, "delta": {"role": "assistant", "content": ""}, "logprobs": null,
        "finish_reason": null,
    });
    let mut first = envelope(ongoing, chunk_object(ongoing), json!([choice]));
    if let Some(prompt) = &ongoing.prompt_ids {
        first["prompt_token_ids"] = json!(prompt);
    }
    first
}

fn chunk(ongoing: &OngoingRequest, index: usize) -> Value {
    let text = ongoing.reply.text(index..index + 1);
    let mut choice = match ongoing.api {
        Api::Chat => json!({"index": 0, "delta": {"content": text}, "logprobs": null}),
        _ => json!({"index": 0, "text": text, "logprobs": null}),
    };
    let last = index + 1 == ongoing.reply.length();
    choice["finish_reason"] = json!(last.then(|| ongoing.reply.finish_reason()));
    if ongoing.prompt_ids.is_some() {
        choice["token_ids"] = json!(ongoing.reply.ids(index..index + 1));
    }
    envelope(ongoing, chunk_object(ongoing), json!([choice]))
}

fn chunk_object(ongoing: &OngoingRequest) -> &'static str {
    match ongoing.api {
        Api::Chat => "chat.completion.chunk",
        _ => "text_completion",
    }
}

/// The fields of every response and event. The fingerprint is the engine's name.
fn envelope(ongoing: &OngoingRequest, object: &str, choices: Value) -> Value {
    let mut value = json!({
        "id": ongoing.id, "object": object, "created": unix_time().as_secs(),
        "model": ongoing.model(), "system_fingerprint": ongoing.shared.config.name,
    });
    value["choices"] = choices;
    value
}

fn usage(ongoing: &OngoingRequest) -> Value {
    let (prompt, reply) = (ongoing.prompt_tokens, ongoing.reply.length());
    json!({
        "prompt_tokens": prompt, "total_tokens": prompt + reply, "completion_tokens": reply,
        "prompt_tokens_details": {"cached_tokens": ongoing.cached_tokens()},
    })
}

fn event(out: &mut String, value: &Value) {
    out.extend(["data: ", &value.to_string(), "\n\n"]);
}
