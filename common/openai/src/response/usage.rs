//! Reads the token counts in `usage` from a response while it streams through.

use std::sync::LazyLock;

use memchr::memmem::{self, Finder};
use serde::Deserialize;

/// Token counts from the response's `usage`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// All tokens of the prompt, including the cached ones.
    pub prompt_tokens: u64,
    /// Prompt tokens served from the cache; `None` if not reported.
    pub cached_tokens: Option<u64>,
    pub completion_tokens: u64,
}

/// The tail of a JSON response that is kept. Engines write `usage` after the generated text.
const TAIL_BYTES: usize = 64 * 1024;

/// The most occurrences of [`NEEDLE`] that are parsed, which bounds the cost of a body full of
/// them.
const TRIES_MAX: usize = 16;

const NEEDLE: &[u8] = b"\"usage\"";

/// A value of `content-type` without its parameters.
pub(super) fn media_type(kind: Option<&str>) -> &str {
    let kind = kind.and_then(|kind| kind.split(';').next());
    kind.unwrap_or_default().trim()
}

/// Whether a response is JSON or an event stream, without a content encoding.
pub(super) fn is_plain_json<'h>(header: impl Fn(&str) -> Option<&'h str>) -> bool {
    let kind = media_type(header("content-type"));
    let is_json = ["application/json", "text/event-stream"]
        .iter()
        .any(|known| kind.eq_ignore_ascii_case(known));

    let encoding = header("content-encoding").unwrap_or("identity");
    is_json && encoding.trim().eq_ignore_ascii_case("identity")
}

/// The end of a body.
#[derive(Default)]
pub(super) struct BodyTail {
    bytes: Vec<u8>,
    /// The start of the body was dropped.
    is_truncated: bool,
}

impl BodyTail {
    pub(super) fn feed(&mut self, bytes: &[u8]) {
        let kept = &bytes[bytes.len().saturating_sub(TAIL_BYTES)..];
        let total = self.bytes.len() + kept.len();
        self.is_truncated |= kept.len() < bytes.len();

        // Moving the rest down once per TAIL_BYTES keeps small pieces cheap.
        if total > 2 * TAIL_BYTES {
            self.bytes.drain(..total - TAIL_BYTES);
            self.is_truncated = true;
        }
        self.bytes.extend_from_slice(kept);
    }

    pub(super) fn usage(&self) -> Option<Usage> {
        if !self.is_truncated {
            return in_json(&self.bytes)?.usage();
        }

        // Quotes inside JSON strings are escaped, so the needle is a whole string. If a colon
        // follows, it is a key.
        let mut end = self.bytes.len();
        for _ in 0..TRIES_MAX {
            let start = memmem::rfind(&self.bytes[..end], NEEDLE)?;
            let after = self.bytes[start + NEEDLE.len()..].trim_ascii_start();
            let value = after.strip_prefix(b":").and_then(first_value);
            if let Some(usage) = value.and_then(TokenCounts::usage) {
                return Some(usage);
            }
            end = start;
        }
        None
    }
}

fn first_value(text: &[u8]) -> Option<TokenCounts> {
    serde_json::Deserializer::from_slice(text)
        .into_iter()
        .next()?
        .ok()
}

/// Updates `known` from one line. Anthropic's last event may count only the output tokens. The
/// prompt's tokens are in its first event.
pub(super) fn in_line(line: &[u8], known: Option<Usage>) -> Option<Usage> {
    let counts = line
        .strip_prefix(b"data:")
        .filter(|data| may_have_usage(data))
        .and_then(in_json);
    let Some(counts) = counts else {
        return known;
    };

    let generated = counts.generated();
    if let Some(usage) = counts.usage() {
        return Some(usage);
    }

    let mut usage = known?;
    usage.completion_tokens = generated.unwrap_or(usage.completion_tokens);
    Some(usage)
}

/// Many streams have `"usage":null` in every event, which is not worth parsing.
fn may_have_usage(mut data: &[u8]) -> bool {
    static FINDER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(NEEDLE));

    while let Some(start) = FINDER.find(data) {
        data = &data[start + NEEDLE.len()..];
        if !data.starts_with(b":null") {
            return true;
        }
    }
    false
}

/// From a chat completion, a completion, an embedding, a response of the Responses
/// API, a message of Anthropic's, or the event of one.
fn in_json(text: &[u8]) -> Option<TokenCounts> {
    let body: BodyWithUsage = serde_json::from_slice(text).ok()?;
    body.usage.or_else(|| body.response?.usage)
}

#[derive(Deserialize)]
struct BodyWithUsage {
    usage: Option<TokenCounts>,
    #[serde(alias = "message")]
    response: Option<NestedUsage>,
}

#[derive(Deserialize)]
struct NestedUsage {
    usage: Option<TokenCounts>,
}

#[derive(Deserialize)]
struct TokenCounts {
    prompt_tokens: Option<u64>,
    completion_tokens: Option<u64>,
    prompt_tokens_details: Option<PromptTokenDetails>,
    // The Responses API's names.
    input_tokens: Option<u64>,
    output_tokens: Option<u64>,
    input_tokens_details: Option<PromptTokenDetails>,
    // Anthropic's, which `input_tokens` does not include.
    cache_read_input_tokens: Option<u64>,
    cache_creation_input_tokens: Option<u64>,
}

#[derive(Deserialize)]
struct PromptTokenDetails {
    cached_tokens: Option<u64>,
}

impl TokenCounts {
    fn generated(&self) -> Option<u64> {
        self.completion_tokens.or(self.output_tokens)
    }

    fn usage(self) -> Option<Usage> {
        let prompt_tokens = self
            .prompt_tokens
            .or(self.input_tokens)?
            .saturating_add(self.cache_read_input_tokens.unwrap_or(0))
            .saturating_add(self.cache_creation_input_tokens.unwrap_or(0));
        let completion_tokens = self.generated().unwrap_or(0);

        let details = self.prompt_tokens_details.or(self.input_tokens_details);
        let cached = details.and_then(|details| details.cached_tokens);
        Some(Usage {
            prompt_tokens,
            cached_tokens: cached.or(self.cache_read_input_tokens),
            completion_tokens,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{End, ResponseTap};

    const EXPECTED: Usage = Usage {
        prompt_tokens: 100,
        cached_tokens: Some(64),
        completion_tokens: 7,
    };
    const COUNTS: &str = r#"{"prompt_tokens":100,"total_tokens":107,"completion_tokens":7,"prompt_tokens_details":{"cached_tokens":64}}"#;

    fn usage_of(kind: &str, body: &str, piece: usize) -> Option<Usage> {
        let mut tap = ResponseTap::for_response(|name| (name == "content-type").then_some(kind));
        body.as_bytes()
            .chunks(piece)
            .for_each(|part| _ = tap.feed(part));
        tap.finish(End::Complete).1
    }

    fn sse(body: &str) -> Option<Usage> {
        let whole = usage_of("text/event-stream; charset=utf-8", body, usize::MAX);
        for piece in [1, 2, 3, 7, 64] {
            assert_eq!(usage_of("text/event-stream", body, piece), whole);
        }
        whole
    }

    #[test]
    fn usage_is_read_from_an_event_split_anywhere() {
        let body = format!(
            "data: {{\"choices\":[],\"usage\":null}}\n\ndata: {{\"usage\":{COUNTS}}}\n\ndata: [DONE]\n\n"
        );
        assert_eq!(sse(&body), Some(EXPECTED));
    }

    #[test]
    fn usage_is_read_from_the_responses_api() {
        let body = "event: response.completed\ndata: {\"type\":\"response.completed\",\"response\":{\"usage\":\
            {\"input_tokens\":100,\"output_tokens\":7,\"input_tokens_details\":{\"cached_tokens\":64}}}}\n\n";
        assert_eq!(sse(body), Some(EXPECTED));
    }

    /// As vLLM streams it, and as Anthropic does.
    #[test]
    fn usage_is_read_from_anthropic_messages() {
        let start = r#"{"input_tokens":30,"cache_read_input_tokens":64,"cache_creation_input_tokens":6,"output_tokens":0}"#;
        let whole = start.replace("\"output_tokens\":0", "\"output_tokens\":7");
        for end in [whole.as_str(), r#"{"output_tokens":7}"#] {
            let body = format!(
                "event: message_start\ndata: {{\"type\":\"message_start\",\"message\":{{\"id\":\"a\",\"usage\":{start}}}}}\n\n\
                 event: message_delta\ndata: {{\"type\":\"message_delta\",\"delta\":{{\"stop_reason\":\"end_turn\"}},\"usage\":{end}}}\n\n\
                 event: message_stop\ndata: {{\"type\":\"message_stop\"}}\n\n"
            );
            assert_eq!(sse(&body), Some(EXPECTED));
        }

        let body = format!(r#"{{"id":"a","type":"message","usage":{whole}}}"#);
        assert_eq!(usage_of("application/json", &body, 10), Some(EXPECTED));
    }

    #[test]
    fn malformed_usage_is_ignored() {
        for value in [
            "1e400",
            "-1",
            "\"x\"",
            "[1]",
            "{\"prompt_tokens\":-5}",
            "{\"prompt_tokens\":99999999999999999999}",
            "{\"prompt_tokens\":1.5}",
            "{}",
        ] {
            assert_eq!(sse(&format!("data: {{\"usage\":{value}}}\n\n")), None);
        }

        let deep = format!("data: {{\"usage\":1,\"a\":{}\n\n", "[".repeat(100_000));
        assert_eq!(usage_of("text/event-stream", &deep, 1_000), None);
    }

    #[test]
    fn usage_is_read_from_the_top_level_of_a_short_json_body() {
        let body = format!(r#"{{"usage":{COUNTS},"kv":{{"usage":{{"prompt_tokens":1}}}}}}"#);
        assert_eq!(usage_of("application/json", &body, 10), Some(EXPECTED));
    }

    #[test]
    fn usage_is_read_from_the_tail_of_a_long_json_body_in_bounded_memory() {
        let generated = r#" \"usage\":{\"prompt_tokens\":5} "#.repeat(20_000);
        let body = format!(r#"{{"text":"{generated}","usage" : {COUNTS},"more":["usage"]}}"#);
        for piece in [100, 70_000, usize::MAX] {
            assert_eq!(usage_of("application/json", &body, piece), Some(EXPECTED));
        }

        let mut tail = BodyTail::default();
        for _ in 0..10_000 {
            tail.feed(&[b'x'; 1_000]);
            assert!(tail.bytes.capacity() <= 4 * TAIL_BYTES);
        }
        assert_eq!(tail.usage(), None);
    }

    #[test]
    fn usage_is_read_from_compressed_responses() {
        let body = format!("data: {{\"usage\":{COUNTS}}}\n\n");
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), Default::default());
        std::io::Write::write_all(&mut gzip, body.as_bytes()).unwrap();
        let zstd = zstd::encode_all(body.as_bytes(), 3).unwrap();

        for (coding, bytes, expected) in [
            ("gzip", gzip.finish().unwrap(), Some(EXPECTED)),
            ("zstd", zstd.clone(), Some(EXPECTED)),
            ("gzip", zstd, None),
            ("br", body.into_bytes(), None),
        ] {
            let mut tap = ResponseTap::for_response(|name| match name {
                "content-type" => Some("text/event-stream"),
                _ => Some(coding),
            });

            bytes.chunks(7).for_each(|piece| _ = tap.feed(piece));
            assert_eq!(tap.finish(End::Complete).1, expected, "{coding}");
        }
    }
}
