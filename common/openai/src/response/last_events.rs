//! Detects the final event of a streamed response, and writes one for the client if the engine cannot
//! finish the stream.

use std::sync::LazyLock;

use memchr::memmem::Finder;
use serde_json::json;

use super::end::{End, ResponseFault};
use super::first_events::{ChunkProgressSignal, progress_of};
use crate::{ApiPath, Refused};

/// The last events of messages and responses. The other APIs end with `[DONE]`.
const LAST_EVENTS: [&[u8]; 3] = [
    b"message_stop",
    b"response.completed",
    b"response.incomplete",
];

/// Only an event with one of these strings is parsed, because there is an event for each token.
static SIGNS_OF_FAILURE: LazyLock<[Finder<'static>; 2]> =
    LazyLock::new(|| [Finder::new(b"\"error\""), Finder::new(b"\"abort\"")]);

static FINISH_REASON: LazyLock<Finder<'static>> =
    LazyLock::new(|| Finder::new(b"\"finish_reason\":"));

/// What the events so far say about a stream's end.
pub(super) struct LastEvents {
    /// The API whose form the events have. `None` before the first event.
    api: Option<ApiPath>,
    events: u64,
    has_last_event: bool,
    /// The newest `finish_reason` was null.
    is_generating: bool,
    /// The name of an event shows a failure. Its data may be too long to be read.
    has_error_event: bool,
    error_status: Option<u16>,
    last_bytes: [u8; 4],
}

impl LastEvents {
    pub(super) fn new() -> Self {
        Self {
            api: None,
            events: 0,
            has_last_event: false,
            is_generating: false,
            has_error_event: false,
            error_status: None,
            last_bytes: *b"\n\n\n\n",
        }
    }

    pub(super) fn read_line(&mut self, line: &[u8]) {
        if let Some(data) = line.strip_prefix(b"data:") {
            self.read_data(data.trim_ascii());
        } else if let Some(name) = line.strip_prefix(b"event:") {
            self.read_name(name.trim_ascii());
        }
    }

    fn read_name(&mut self, name: &[u8]) {
        self.has_last_event |= LAST_EVENTS.contains(&name);
        self.has_error_event |= name == b"error" || name == b"response.failed";

        if name.starts_with(b"response.") {
            self.api = Some(ApiPath::Responses);
        } else if name == b"message_start" {
            self.api = Some(ApiPath::Messages);
        }
    }

    fn read_data(&mut self, data: &[u8]) {
        self.events += 1;
        self.api.get_or_insert(ApiPath::Chat);
        self.has_last_event |= data == b"[DONE]";

        let may_be_failure = SIGNS_OF_FAILURE
            .iter()
            .any(|sign| sign.find(data).is_some());
        if may_be_failure && let ChunkProgressSignal::Error(status) = progress_of("", data) {
            self.error_status.get_or_insert(status);
        }

        if let Some(start) = FINISH_REASON.find(data) {
            let value = &data[start + FINISH_REASON.needle().len()..];
            self.read_finish_reason(value.trim_ascii_start());
        }
    }

    /// `json` begins with the value. An engine aborts requests when it is paused or stopped.
    fn read_finish_reason(&mut self, json: &[u8]) {
        self.is_generating = json.starts_with(b"null");

        if json.starts_with(b"\"error\"") {
            self.error_status.get_or_insert(500);
        } else if json.starts_with(b"\"abort\"") {
            self.error_status.get_or_insert(503);
        }
    }

    /// Notes how a piece ends.
    pub(super) fn passed(&mut self, piece: &[u8]) {
        let kept = piece.len().min(self.last_bytes.len());
        self.last_bytes.rotate_left(kept);
        let from = self.last_bytes.len() - kept;
        self.last_bytes[from..].copy_from_slice(&piece[piece.len() - kept..]);
    }

    pub(super) fn is_between_events(&self) -> bool {
        self.last_bytes.ends_with(b"\n\n") || self.last_bytes == *b"\r\n\r\n"
    }

    /// Some servers omit `[DONE]` or the last line end, so their absence alone shows no failure.
    pub(super) fn lacks_last_event(&self) -> bool {
        let has_named_events = matches!(self.api, Some(ApiPath::Messages | ApiPath::Responses));
        let ends_within_data =
            self.events > 0 && !matches!(self.last_bytes[3], b'\n' | b'\r' | b'}' | b']');
        let needs_more = has_named_events || self.is_generating || ends_within_data;
        needs_more && !self.has_last_event && self.end().is_none()
    }

    /// An error comes first, because engines send their usual last event after it.
    pub(super) fn end(&self) -> Option<End> {
        if self.has_error_event || self.error_status.is_some() {
            let status = self.error_status.unwrap_or(500);
            return Some(End::Failed(ResponseFault::Error(status)));
        }
        (self.has_last_event && self.is_between_events()).then_some(End::Complete)
    }

    /// `None` if neither the request nor an event has shown the API.
    pub(super) fn error_event(&self, refused: &Refused, api: Option<ApiPath>) -> Option<String> {
        Some(match api.or(self.api)? {
            ApiPath::Messages => format!("event: error\ndata: {}\n\n", refused.anthropic_body()),
            ApiPath::Responses => {
                // The API has no member `error` here, but openai-python 3.76 raises only for that.
                let event = json!({
                    "type": "error",
                    "code": refused.kind.label(),
                    "message": refused.message,
                    "param": null,
                    "sequence_number": self.events,
                    "error": refused.openai_body()["error"],
                });
                format!("event: error\ndata: {event}\n\n")
            }
            _ => format!("data: {}\n\n", refused.openai_body()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::recorded;
    use crate::{RefusedKind, ResponseTap};

    const TOKEN: &str = "data: {\"choices\":[{\"delta\":{\"content\":\"error\"}}]}\n\n";
    const BROKEN_OFF: End = End::Failed(ResponseFault::BrokenOff);

    fn tap_after(stream: &str, piece_bytes: usize) -> ResponseTap {
        let header = |name: &str| (name == "content-type").then_some("text/event-stream");
        let mut tap = ResponseTap::for_response(header);
        for piece in stream.as_bytes().chunks(piece_bytes) {
            tap.feed(piece);
        }
        tap
    }

    /// `None` expects the end of the connection. Cuts and line ends must make no difference.
    fn assert_end(rest: &str, expected: Option<End>) {
        let stream = format!("{TOKEN}{rest}");
        for stream in [stream.replace('\n', "\r\n"), stream] {
            for piece_bytes in [1, 7, usize::MAX] {
                for seen in [End::Complete, End::Cancelled, BROKEN_OFF] {
                    let (end, _) = tap_after(&stream, piece_bytes).finish(seen);
                    assert_eq!(end, expected.unwrap_or(seen), "{rest}");
                }
            }
        }
    }

    #[test]
    fn a_stream_is_complete_once_its_last_event_has_passed() {
        for last in [
            "data: [DONE]\n\n",
            "event: message_stop\ndata: {}\n\n",
            "event: response.completed\ndata: {\"response\":{\"error\":null}}\n\n",
            "event: response.incomplete\ndata: {}\n\n",
        ] {
            assert_end(last, Some(End::Complete));

            let mut tap = tap_after(&last[..last.len() - 3], 7);
            assert_eq!(tap.finish(End::Cancelled).0, End::Cancelled);
        }
        assert_end("data: {\"text\":\"\\n\\ndata: [DONE]\\n\\n\"}\n\n", None);
    }

    #[test]
    fn an_error_after_a_token_fails_the_stream_on_every_api() {
        let failed = Some(End::Failed(ResponseFault::Error(500)));
        for api in ["chat", "generate", "messages", "responses"] {
            let name = format!("v1.0.2-no-bootstrap-{api}.sse");
            assert_end(&recorded("sglang", &name), failed);
        }
        for api in ["chat", "messages"] {
            let name = format!("v0.32.0-refused-handshake-{api}.sse");
            assert_end(&recorded("vllm", &name), failed);
        }
    }

    #[test]
    fn an_error_event_is_added_only_between_the_events_of_an_open_stream() {
        let refused = Refused::new(RefusedKind::EngineSilent, "lost");
        let event_after = |stream| tap_after(stream, 5).error_event(&refused, None);

        for (stream, part) in [
            (TOKEN, r#"data: {"error":{"message":"lost""#),
            ("event: message_start\ndata: {}\n\n", "timeout_error"),
            (
                "event: response.created\ndata: {}\n\n",
                r#""sequence_number":1"#,
            ),
        ] {
            let event = event_after(stream).unwrap();
            assert!(event.contains(part), "{event}");
            assert_end(&event, Some(End::Failed(ResponseFault::Error(500))));
        }
        for stream in ["", "data: {}\n\ndata: {", "data: [DONE]\n\n"] {
            assert_eq!(event_after(stream), None, "{stream}");
        }
    }

    #[test]
    fn messages_or_responses_stream_without_its_last_event_is_broken_off() {
        for name in ["message_start", "response.created"] {
            let mut tap = tap_after(&format!("event: {name}\n{TOKEN}"), 9);
            assert_eq!(tap.finish(End::Complete).0, BROKEN_OFF);
        }
    }

    #[test]
    fn a_chat_needs_a_regular_finish_reason() {
        let failed = |status| End::Failed(ResponseFault::Error(status));

        for (reason, rest, expected) in [
            ("\"stop\"", "", End::Complete),
            ("\"stop\"", "data: {\"usa", BROKEN_OFF),
            ("null", "", BROKEN_OFF),
            ("null", "data: [DONE]", End::Complete),
            ("\"error\"", "data: [DONE]\n\n", failed(500)),
            ("\"abort\"", "data: [DONE]\n\n", failed(503)),
        ] {
            let stream =
                format!("data: {{\"choices\":[{{\"finish_reason\": {reason}}}]}}\n\n{rest}");
            let (end, _) = tap_after(&stream, 7).finish(End::Complete);

            assert_eq!(end, expected, "{stream}");
        }
    }

    #[test]
    fn the_last_line_of_a_chat_needs_no_line_end() {
        let stream = "data: {\"choices\":[{\"finish_reason\":\"stop\"}]}\n\ndata: [DONE]";
        assert!(!tap_after(stream, 7).lacks_last_event());
    }

    #[test]
    fn a_comment_is_no_token() {
        let mut tap = tap_after(TOKEN, usize::MAX);
        assert_eq!(tap.feed(b": keep-alive\n\n"), ChunkProgressSignal::None);
        assert_eq!(
            tap.feed(b":\n\ndata: {\"text\""),
            ChunkProgressSignal::Token
        );
        assert_eq!(tap.feed(b":\"a\"}\n\n"), ChunkProgressSignal::Token);
    }
}
