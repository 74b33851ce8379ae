//! One pass over a body's bytes, which assumes valid JSON: finds media and the first turns, and
//! rejects nesting and numbers that JSON allows but engines' parsers do not.

use std::ops::Range;

use memchr::{memchr, memchr2, memmem};

use super::{BodyError, DEPTH_MAX};
use crate::request::multimodal::{MEDIA_BYTES, is_media};

const NUMBER_BYTES_MAX: usize = 512;

/// A message is an object in a list in the body.
const MESSAGE_DEPTH: usize = 3;

/// Later turns are no part of a conversation's opening.
const TURNS_MAX: usize = 16;

/// Later tools and messages count as part of the last of these.
const ITEMS_MAX: usize = 16_384;

/// Begins a line that Claude Code changes in every request, and that engines drop.
const BILLING: &[u8] = b"x-anthropic-billing-header";

/// The most bytes of a `cache_control` member that are ignored.
const CACHE_CONTROL_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct Scanned {
    pub(super) media: Vec<Range<usize>>,
    pub(super) ignored: Vec<Range<usize>>,
    pub(super) turns: Vec<Turn>,
    pub(super) item_ends: Vec<usize>,
}

/// A message of the user or the model.
pub struct Turn {
    pub at: Range<usize>,
    pub is_question: bool,
}

pub(super) fn scan(json: &[u8]) -> Result<Scanned, BodyError> {
    let (mut found, mut depth, mut at) = (Scanned::default(), 0_usize, 0);
    let (mut message_start, mut is_question) = (0, None);
    while let Some(byte) = json.get(at) {
        match byte {
            b'"' => {
                let string = at + 1..string_end(json, at + 1);
                at = string.end;
                match &json[string.clone()] {
                    b"user" if depth == MESSAGE_DEPTH => _ = is_question.get_or_insert(true),
                    // The answers of `/v1/responses` have a type, and some have no role.
                    b"assistant" | b"reasoning" | b"function_call" | b"custom_tool_call"
                        if depth == MESSAGE_DEPTH =>
                    {
                        is_question = Some(false)
                    }
                    _ => found.note(json, string),
                }
            }
            b'{' | b'[' => {
                depth += 1;
                if depth == MESSAGE_DEPTH {
                    (message_start, is_question) = (at, None);
                } else if depth > DEPTH_MAX {
                    return Err(BodyError::TooDeep(at));
                }
            }
            b'}' | b']' => {
                if let (MESSAGE_DEPTH, Some(is_question), ..TURNS_MAX) =
                    (depth, is_question, found.turns.len())
                {
                    let at = message_start..at + 1;
                    found.turns.push(Turn { at, is_question });
                }
                if depth == MESSAGE_DEPTH {
                    found.item_ends.truncate(ITEMS_MAX - 1);
                    found.item_ends.push(at + 1);
                }
                depth = depth.saturating_sub(1);
            }
            b'0'..=b'9' => {
                let is_in_number =
                    |byte: &&u8| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-');
                let length = json[at..].iter().take_while(is_in_number).count();
                let number = &json[at..at + length];
                if !is_finite(number) {
                    return Err(BodyError::NumberTooLarge(at));
                }
                at += length - 1;
            }
            _ => {}
        }
        at += 1;
    }
    Ok(found)
}

impl Scanned {
    /// `string` is without its quotes.
    fn note(&mut self, json: &[u8], string: Range<usize>) {
        let text = &json[string.clone()];
        let after = json.get(string.end + 1..).unwrap_or_default();
        let value = || {
            Some(
                after
                    .trim_ascii_start()
                    .strip_prefix(b":")?
                    .trim_ascii_start(),
            )
        };
        if text.starts_with(BILLING) {
            let line = memmem::find(text, br"\n").unwrap_or(text.len());
            self.ignored.push(string.start..string.start + line);
        } else if text == b"cache_control" && value().is_some_and(|it| it.starts_with(b"{")) {
            // Clients move this member to the newest message.
            let after = &after[..after.len().min(CACHE_CONTROL_BYTES)];
            let Some(length) = memchr(b'}', after).map(|brace| brace + 1) else {
                return;
            };
            let end = string.end + 1 + length;
            let before = json[..string.start - 1].trim_ascii_end().strip_suffix(b",");
            let behind = json[end..].trim_ascii_start().strip_prefix(b",");
            // With one of its commas.
            self.ignored.push(match (before, behind) {
                (Some(before), _) => before.len()..end,
                (None, Some(rest)) => string.start - 1..json.len() - rest.trim_ascii_start().len(),
                (None, None) => string.start - 1..end,
            });
        } else if is_media(text) && value().is_none() {
            self.ignored.push(string.start..string.end - MEDIA_BYTES);
            self.media.push(string);
        }
    }
}

/// The position of a string's closing quote.
pub(crate) fn string_end(json: &[u8], mut at: usize) -> usize {
    while let Some(next) = memchr2(b'"', b'\\', json.get(at..).unwrap_or_default()) {
        at += next;
        if json[at] == b'"' {
            return at;
        }
        at += 2;
    }
    json.len()
}

fn is_finite(number: &[u8]) -> bool {
    // Fewer than 300 digits without an exponent always fit.
    if number.len() < 300 && !number.iter().any(|byte| matches!(byte, b'e' | b'E')) {
        return true;
    }
    let text = str::from_utf8(number).unwrap_or_default();
    text.len() <= NUMBER_BYTES_MAX && text.parse::<f64>().is_ok_and(f64::is_finite)
}
