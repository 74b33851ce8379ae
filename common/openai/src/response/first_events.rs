//! Detects the first token of a streamed response. Each server-sent event until then is classified as a
//! token, an error or neither, on every API of vLLM and SGLang.

use serde::Deserialize;
use serde_json::{Map, Value};

/// Responses and messages begin with these events, also if the request then fails.
const OPENING_EVENTS: [&str; 5] = [
    "message_start",
    "ping",
    "response.created",
    "response.in_progress",
    "response.queued",
];

/// SGLang's `response.failed` calls every failure `server_error`, so only its message has the cause.
const STATUS_BY_MESSAGE: [(&str, u16); 5] = [
    ("The request queue is full", 503),
    ("aborted by a higher priority request", 503),
    ("Request waiting timeout reached", 503),
    ("maximum context length", 400),
    ("exceeds the maximum allowed length", 400),
];

/// What a piece of a response's body says about the engine's work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkProgressSignal {
    /// Only comments, events that also precede a failure, or an unfinished event.
    None,
    /// The engine has generated something.
    Token,
    /// A stream has begun with status 200, and has an error with this status before any token.
    Error(u16),
}

/// The members that tell a failure from a token. The others can be long, and are skipped.
#[derive(Default, Deserialize)]
#[serde(default)]
struct EventData {
    #[serde(rename = "type")]
    kind: Option<String>,
    object: Option<String>,
    error: Value,
    response: Option<NestedResponseError>,
    meta_info: Option<SglangMetaInfo>,
    choices: Option<Vec<ChunkChoice>>,
}

#[derive(Deserialize)]
struct NestedResponseError {
    error: Option<Value>,
}

#[derive(Deserialize)]
struct SglangMetaInfo {
    finish_reason: Option<Value>,
}

#[derive(Deserialize)]
struct ChunkChoice {
    delta: Option<Map<String, Value>>,
    finish_reason: Option<String>,
}

/// `name` is from the event's line `event:`, and empty without one.
pub(super) fn progress_of(name: &str, data: &[u8]) -> ChunkProgressSignal {
    if data.is_empty() || OPENING_EVENTS.contains(&name) {
        return ChunkProgressSignal::None;
    }

    let event: EventData = serde_json::from_slice(data).unwrap_or_default();
    let kind = event.kind.as_deref().unwrap_or(name);

    if !event.error.is_null() {
        return failure(&event.error);
    }
    if kind == "error" || event.object.as_deref() == Some("error") {
        return failure(&serde_json::from_slice(data).unwrap_or_default());
    }
    if kind == "response.failed" {
        let error = event.response.and_then(|response| response.error);
        return failure(&error.unwrap_or_default());
    }

    // An abort without a status was asked for, as by `/abort_request`. It must not be tried again.
    if let Some(reason) = event.meta_info.and_then(|info| info.finish_reason)
        && reason["type"] == "abort"
        && !reason["status_code"].is_null()
    {
        return failure(&reason);
    }

    let choices = event.choices.unwrap_or_default();
    let has_only_roles = !choices.is_empty() && choices.iter().all(ChunkChoice::has_only_role);
    if has_only_roles || OPENING_EVENTS.contains(&kind) {
        ChunkProgressSignal::None
    } else {
        ChunkProgressSignal::Token
    }
}

/// Whether a completion was aborted before its first token. `opening` is its body, or the start of its stream.
#[must_use]
pub fn is_abort_without_output(opening: &[u8]) -> bool {
    let mut lines = opening.split(|byte| *byte == b'\n');
    let first_event = lines.find_map(|line| line.strip_prefix(b"data:"));
    let json = first_event.unwrap_or(opening).trim_ascii();
    let completion: Value = serde_json::from_slice(json).unwrap_or_default();

    // vLLM's stream has no chunk for the abort. It has only its end, and the usage if that was asked for.
    let Some(choices) = completion["choices"].as_array() else {
        return json == b"[DONE]";
    };
    if choices.is_empty() {
        return completion["usage"]["completion_tokens"] == 0;
    }

    let is_empty_abort = |choice: &Value| {
        choice["finish_reason"] == "abort"
            && choice["text"].as_str().is_none_or(str::is_empty)
            && choice["token_ids"].as_array().is_none_or(Vec::is_empty)
    };
    choices.iter().all(is_empty_abort)
}

impl ChunkChoice {
    fn has_only_role(&self) -> bool {
        let Some(delta) = &self.delta else {
            return false;
        };

        let has_role = delta.get("role").is_some_and(Value::is_string);
        let has_output = delta
            .iter()
            .any(|(name, value)| name != "role" && !value.is_null() && value != "");
        has_role && !has_output && self.finish_reason.is_none()
    }
}

fn failure(error: &Value) -> ChunkProgressSignal {
    let status = ["code", "status_code", "type"]
        .into_iter()
        .find_map(|name| status_in(&error[name]))
        .or_else(|| status_in_message(error["message"].as_str()?));
    ChunkProgressSignal::Error(status.unwrap_or(500))
}

/// Reads a number, or a name that OpenAI or Anthropic has for a status.
fn status_in(code: &Value) -> Option<u16> {
    let status = match code.as_str() {
        Some("overloaded_error") => 503,
        Some("rate_limit_error" | "rate_limit_exceeded") => 429,
        Some("invalid_request_error" | "invalid_prompt" | "context_length_exceeded") => 400,
        Some("BadRequestError") => 400,
        Some("not_found_error") => 404,
        Some(digits) => digits.parse().ok()?,
        None => u16::try_from(code.as_u64()?).ok()?,
    };
    (400..600).contains(&status).then_some(status)
}

fn status_in_message(message: &str) -> Option<u16> {
    // vLLM's `/v1/messages` calls every failure `internal_error`, and quotes the end of the chat's.
    if let Some((_, quoted)) = message.split_once("'code': ") {
        return status_in(&quoted.get(..3)?.into());
    }

    let (_, status) = STATUS_BY_MESSAGE
        .iter()
        .find(|(words, _)| message.contains(words))?;
    Some(*status)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::recorded;
    use crate::response::sse::FirstEventBuffer;

    /// The first verdict, which must depend neither on the cuts nor on the kind of line end.
    fn verdict(stream: &str) -> ChunkProgressSignal {
        let whole = ChunkProgressSignal::of_opening(stream.as_bytes());
        let is_verdict = |progress: &ChunkProgressSignal| *progress != ChunkProgressSignal::None;

        for stream in [stream.to_owned(), stream.replace('\n', "\r\n")] {
            let stream = stream.as_bytes();
            let mut growing =
                (0..=stream.len()).map(|end| ChunkProgressSignal::of_opening(&stream[..end]));
            assert_eq!(
                growing
                    .find(is_verdict)
                    .unwrap_or(ChunkProgressSignal::None),
                whole
            );

            for length in [1, 7, 300] {
                let mut opening = FirstEventBuffer::default();
                let mut fed = stream.chunks(length).map(|piece| opening.feed(piece));
                assert_eq!(
                    fed.find(is_verdict).unwrap_or(ChunkProgressSignal::None),
                    whole
                );
            }
        }
        whole
    }

    #[test]
    fn sglangs_failures_have_the_status_of_their_cause() {
        let too_long = "This model's maximum context length is 9 tokens on this server.";

        for (api, cause, full, invalid) in [
            ("chat", ": 500", ": 503", ": 400"),
            ("generate", ":500", ":503", ":400"),
            (
                "messages",
                "api_error",
                "overloaded_error",
                "invalid_request_error",
            ),
            (
                "responses",
                "Decode handshake failed",
                "The request queue is full.",
                too_long,
            ),
        ] {
            let stream = recorded("sglang", &format!("v1.0.2-no-bootstrap-{api}.sse"));

            for (other, status) in [(cause, 500), (full, 503), (invalid, 400)] {
                assert_eq!(
                    verdict(&stream.replace(cause, other)),
                    ChunkProgressSignal::Error(status),
                    "{api}"
                );
            }
        }
    }

    #[test]
    fn vllms_failures_are_found_behind_its_opening_events() {
        let stream = |api| recorded("vllm", &format!("v0.32.0-refused-handshake-{api}.sse"));
        for api in ["chat", "messages"] {
            for status in [500, 503, 429, 400] {
                let stream = stream(api).replace(": 500", &format!(": {status}"));
                assert_eq!(
                    verdict(&stream),
                    ChunkProgressSignal::Error(status),
                    "{api}"
                );
            }
        }

        // Only the broken connection shows this failure.
        assert_eq!(verdict(&stream("responses")), ChunkProgressSignal::None);
    }

    #[test]
    fn output_and_regular_ends_are_no_failure() {
        for name in ["v1.0.2-whole-echo.sse", "v1.0.2-whole-generate.sse"] {
            assert_eq!(
                verdict(&recorded("sglang", name)),
                ChunkProgressSignal::Token
            );
        }

        for data in [
            r#"{"choices":[{"delta":{"role":"assistant","content":"Hi"}}]}"#,
            r#"{"choices":[{"delta":{"role":"assistant","tool_calls":[{}]}}]}"#,
            r#"{"choices":[{"delta":{"role":"assistant"},"finish_reason":"stop"}]}"#,
            r#"{"choices":[{"delta":{"role":null,"content":""}}],"error":null}"#,
            r#"{"meta_info":{"finish_reason":{"type":"abort","status_code":null}}}"#,
            r#"{"text":"response.created"}"#,
            "[DONE]",
        ] {
            let stream = format!("event: ping\ndata: {{}}\n\ndata: {data}\n\n");
            assert_eq!(verdict(&stream), ChunkProgressSignal::Token, "{data}");
        }
    }

    #[test]
    fn abort_shows_as_a_stream_without_any_choice() {
        for (data, is_abort) in [
            ("[DONE]", true),
            (r#"{"choices":[],"usage":{"completion_tokens":0}}"#, true),
            (r#"{"choices":[{"text":"","finish_reason":"stop"}]}"#, false),
            (r#"{"choices":[]}"#, false),
        ] {
            let stream = format!("data: {data}\n\ndata: [DONE]\n\n");
            assert_eq!(
                is_abort_without_output(stream.as_bytes()),
                is_abort,
                "{data}"
            );
        }
    }

    #[test]
    fn an_error_needs_no_envelope() {
        for (event, status) in [
            (r#"data: {"object":"error","type":"503"}"#, 503),
            (
                r#"data: {"code":"rate_limit_exceeded","type":"error"}"#,
                429,
            ),
            (r#"data: {"error":"out of memory"}"#, 500),
            ("event: error\ndata: no JSON", 500),
        ] {
            assert_eq!(
                verdict(&format!("{event}\n\n")),
                ChunkProgressSignal::Error(status)
            );
        }
    }
}
