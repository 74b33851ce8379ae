//! Follows a response's body while it streams through: its first token, its usage, and its end.

use super::end::{End, ResponseFault};
use super::first_events::ChunkProgressSignal;
use super::last_events::LastEvents;
use super::sse::{FirstEventBuffer, LineAssembler, has_only_comments};
use super::usage::{BodyTail, Usage, in_line, media_type};
use crate::encoding::{Coding, Inflater};
use crate::{ApiPath, Refused};

/// The most that one piece of a compressed response may hold.
const INFLATED_BYTES: usize = 16 << 20;

/// Reads a response's body in bounded memory.
pub struct ResponseTap {
    format: ResponseFormatParser,
    compressed: Option<Box<Inflater>>,
    has_length: bool,
    found: Option<Usage>,
    /// `None` after the first token.
    opening: Option<FirstEventBuffer>,
}

enum ResponseFormatParser {
    /// An unknown content type or encoding.
    Off,
    Sse(LineAssembler, LastEvents),
    Json(BodyTail),
}

impl ResponseTap {
    /// A tap that finds no usage, and takes any piece for a token.
    pub fn off() -> Self {
        Self {
            format: ResponseFormatParser::Off,
            compressed: None,
            has_length: false,
            found: None,
            opening: Some(FirstEventBuffer::default()),
        }
    }

    /// `header` gives a header of the response by its name.
    pub fn for_response<'h>(header: impl Fn(&str) -> Option<&'h str>) -> Self {
        let encoding = header("content-encoding").unwrap_or("identity");
        let coding = Coding::named(encoding);
        if coding.is_none() && !encoding.trim().eq_ignore_ascii_case("identity") {
            return Self::off();
        }

        let kind = media_type(header("content-type"));
        let format = if kind.eq_ignore_ascii_case("text/event-stream") {
            ResponseFormatParser::Sse(LineAssembler::default(), LastEvents::new())
        } else if kind.eq_ignore_ascii_case("application/json") {
            ResponseFormatParser::Json(BodyTail::default())
        } else {
            ResponseFormatParser::Off
        };

        Self {
            format,
            compressed: coding
                .and_then(|coding| Inflater::new(coding, INFLATED_BYTES).ok())
                .map(Box::new),
            has_length: header("content-length").is_some(),
            found: None,
            opening: Some(FirstEventBuffer::default()),
        }
    }

    /// Reads the next piece of the body, and says whether the engine has begun to generate.
    pub fn feed(&mut self, bytes: &[u8]) -> ChunkProgressSignal {
        let progress = self.progress(bytes);

        match &mut self.compressed {
            None => self.read(bytes),
            Some(inflater) => match inflater.push(bytes) {
                Ok(text) => self.read(&text),
                Err(_) => *self = Self::off(),
            },
        }
        progress
    }

    /// Whether a comment or an event may be added at this point of the body.
    pub fn may_insert(&self) -> bool {
        let is_open = |events: &LastEvents| events.is_between_events() && events.end().is_none();
        !self.has_length && self.plain_events().is_some_and(is_open)
    }

    /// Whether an event has ended the stream, regularly or with an error.
    pub fn has_ended(&self) -> bool {
        self.plain_events().and_then(LastEvents::end).is_some()
    }

    /// Whether a body that ends here is known to be incomplete.
    pub fn lacks_last_event(&self) -> bool {
        self.plain_events()
            .is_some_and(LastEvents::lacks_last_event)
    }

    /// The event that tells a client why its stream ends here, if one may be added. Without `api`, the
    /// event takes the form of the earlier events.
    pub fn error_event(&self, refused: &Refused, api: Option<ApiPath>) -> Option<String> {
        let events = self.plain_events().filter(|_| self.may_insert())?;
        events.error_event(refused, api)
    }

    /// Judges the response. `seen` is what became of its connections, which counts unless an event has
    /// ended the stream: clients close at the last event, and engines end a failed body regularly.
    pub fn finish(&mut self, seen: End) -> (End, Option<Usage>) {
        match std::mem::replace(&mut self.format, ResponseFormatParser::Off) {
            ResponseFormatParser::Off => (seen, None),
            ResponseFormatParser::Json(tail) => (seen, tail.usage()),
            ResponseFormatParser::Sse(mut lines, mut events) => {
                lines.finish(|line| {
                    self.found = in_line(line, self.found);
                    events.read_line(line);
                });

                let end = match seen {
                    End::Complete if events.lacks_last_event() => {
                        End::Failed(ResponseFault::BrokenOff)
                    }
                    _ => events.end().unwrap_or(seen),
                };
                (end, self.found)
            }
        }
    }

    /// Only a plain event stream can show that a piece is no token.
    fn progress(&mut self, bytes: &[u8]) -> ChunkProgressSignal {
        let Some(events) = self.plain_events() else {
            return ChunkProgressSignal::Token;
        };
        if has_only_comments(bytes) && events.is_between_events() {
            return ChunkProgressSignal::None;
        }
        let Some(opening) = &mut self.opening else {
            return ChunkProgressSignal::Token;
        };

        let progress = opening.feed(bytes);
        if progress != ChunkProgressSignal::None {
            self.opening = None;
        }
        progress
    }

    fn read(&mut self, bytes: &[u8]) {
        match &mut self.format {
            ResponseFormatParser::Off => {}
            ResponseFormatParser::Json(tail) => tail.feed(bytes),
            ResponseFormatParser::Sse(lines, events) => {
                lines.feed(bytes, |line| {
                    // With usage in every event, the last one counts.
                    self.found = in_line(line, self.found);
                    events.read_line(line);
                });
                events.passed(bytes);
            }
        }
    }

    fn plain_events(&self) -> Option<&LastEvents> {
        match &self.format {
            ResponseFormatParser::Sse(_, events) if self.compressed.is_none() => Some(events),
            _ => None,
        }
    }
}
