//! Scans a body once, assuming valid JSON, to find multimodal items, the first chat messages and fields
//! that name a host. It also rejects nesting and numbers that JSON allows but engines' parsers do not.

use std::ops::Range;

use memchr::{memchr, memchr2, memmem};

use super::{BodyError, DEPTH_MAX};
use crate::request::connecting;
use crate::request::lenient::Key;
use crate::request::multimodal::{
    MULTIMODAL_ITEM_BYTES, MultimodalItemWithUuid, is_multimodal_data,
};

const NUMBER_BYTES_MAX: usize = 512;

/// The first allocation of an array or object has room for this many values.
const CONTAINER_VALUES: usize = 4;

/// A message is an object in a list in the body.
const MESSAGE_DEPTH: usize = 3;

/// A content part is an object in a list in a message.
const PART_DEPTH: usize = MESSAGE_DEPTH + 2;

/// The uuids and positions of later content parts are not kept.
const MULTIMODAL_PARTS_MAX: usize = 256;

/// Later turns are no part of a conversation's opening.
const TURNS_MAX: usize = 16;

/// Later tools and messages count as part of the last of these.
const ITEMS_MAX: usize = 16_384;

/// Begins a line that Claude Code changes in every request, and that engines drop.
const BILLING: &[u8] = b"x-anthropic-billing-header";

/// The most bytes of a `cache_control` member that are ignored.
const CACHE_CONTROL_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct BodyScanResult {
    pub(super) connecting: Option<&'static str>,
    pub(super) multimodal_data: Vec<Range<usize>>,
    pub(super) has_multimodal_parts: bool,
    pub(super) multimodal_types: Vec<usize>,
    pub(super) named_multimodal_items: Vec<MultimodalItemWithUuid>,
    pub(super) ignored: Vec<Range<usize>>,
    pub(super) turns: Vec<ChatMessageSpan>,
    pub(super) item_ends: Vec<usize>,
    /// The values that a parsed document would have room for.
    pub(super) values: usize,
}

/// A message of the user or the model.
pub struct ChatMessageSpan {
    /// The message's object in the body, with its braces.
    pub at: Range<usize>,
    /// The message is the user's, not the model's.
    pub is_from_user: bool,
}

/// The object or list that is open at [`MESSAGE_DEPTH`], such as a message or a tool.
#[derive(Default)]
struct OpenJsonItem {
    start: usize,
    /// `None` until a string has shown whose message it is.
    is_from_user: Option<bool>,
}

pub(super) fn scan(json: &[u8]) -> Result<BodyScanResult, BodyError> {
    let mut found = BodyScanResult::default();
    let mut item = OpenJsonItem::default();
    let mut part_start = 0;
    let mut part_uuid = None;
    let mut depth = 0_usize;
    let mut position = 0;

    while let Some(byte) = json.get(position) {
        match byte {
            b'"' => {
                let string = position + 1..string_end(json, position + 1);
                if depth <= connecting::DEPTH_MAX
                    && let Some(key) = Key::at(json, position, string.end, depth)
                {
                    found.connecting = found.connecting.or_else(|| key.connecting_field());
                }

                position = string.end;
                match &json[string.clone()] {
                    b"user" if depth == MESSAGE_DEPTH => {
                        item.is_from_user.get_or_insert(true);
                    }
                    // The answers of `/v1/responses` have a type, and some have no role.
                    b"assistant" | b"reasoning" | b"function_call" | b"custom_tool_call"
                        if depth == MESSAGE_DEPTH =>
                    {
                        item.is_from_user = Some(false);
                    }
                    // The types of content parts, and the fields of SGLang's and Ollama's own routes.
                    b"image" | b"images" | b"image_url" | b"image_data" | b"input_image"
                    | b"audio_url" | b"audio_data" | b"input_audio" | b"video_url"
                    | b"video_data" | b"input_video" => {
                        found.note_multimodal_part(json, string.start)
                    }
                    b"uuid" if depth == PART_DEPTH => {
                        part_uuid = string_after_key(json, string.end).or(part_uuid);
                    }
                    _ => found.note_string(json, string),
                }
            }
            b'{' | b'[' => {
                found.values += CONTAINER_VALUES;
                depth += 1;
                if depth == MESSAGE_DEPTH {
                    item = OpenJsonItem {
                        start: position,
                        is_from_user: None,
                    };
                } else if depth == PART_DEPTH {
                    part_start = position;
                } else if depth > DEPTH_MAX {
                    return Err(BodyError::TooDeep(position));
                }
            }
            b'}' | b']' => {
                if depth == MESSAGE_DEPTH {
                    found.note_item(&item, position + 1);
                } else if depth == PART_DEPTH
                    && let Some(uuid) = part_uuid.take()
                    && found.named_multimodal_items.len() < MULTIMODAL_PARTS_MAX
                {
                    let part = &json[part_start..=position];
                    found
                        .named_multimodal_items
                        .push(MultimodalItemWithUuid::new(uuid, part));
                }
                depth = depth.saturating_sub(1);
            }
            b',' => found.values += 1,
            b'0'..=b'9' => {
                let number = leading_number(&json[position..]);
                if !is_finite(number) {
                    return Err(BodyError::NumberTooLarge(position));
                }
                position += number.len() - 1;
            }
            _ => {}
        }
        position += 1;
    }
    Ok(found)
}

impl BodyScanResult {
    fn note_item(&mut self, item: &OpenJsonItem, end: usize) {
        if let Some(is_from_user) = item.is_from_user
            && self.turns.len() < TURNS_MAX
        {
            self.turns.push(ChatMessageSpan {
                at: item.start..end,
                is_from_user,
            });
        }

        self.item_ends.truncate(ITEMS_MAX - 1);
        self.item_ends.push(end);
    }

    /// The string at `start` may also be a tool's argument or a message, so only a type has its position kept.
    fn note_multimodal_part(&mut self, json: &[u8], start: usize) {
        self.has_multimodal_parts = true;

        let before_colon = json[..start - 1].trim_ascii_end().strip_suffix(b":");
        let is_type = before_colon.is_some_and(|key| key.trim_ascii_end().ends_with(br#""type""#));
        if is_type && self.multimodal_types.len() < MULTIMODAL_PARTS_MAX {
            self.multimodal_types.push(start);
        }
    }

    /// `string` is without its quotes.
    fn note_string(&mut self, json: &[u8], string: Range<usize>) {
        let text = &json[string.clone()];
        let value = || value_after_key(json, string.end);

        if text.starts_with(BILLING) {
            let line = memmem::find(text, br"\n").unwrap_or(text.len());
            self.ignored.push(string.start..string.start + line);
        } else if text == b"cache_control" && value().is_some_and(|value| value.starts_with(b"{")) {
            // Clients move this member to the newest message.
            self.ignored.extend(cache_control_member(json, string));
        } else if is_multimodal_data(text) && value().is_none() {
            self.ignored
                .push(string.start..string.end - MULTIMODAL_ITEM_BYTES);
            self.multimodal_data.push(string);
        }
    }
}

/// The whole member whose key is at `key`, with one of its commas. `None` if it is too long.
fn cache_control_member(json: &[u8], key: Range<usize>) -> Option<Range<usize>> {
    let start = key.start - 1;
    let after_key = &json[key.end + 1..];
    let brace = memchr(b'}', &after_key[..after_key.len().min(CACHE_CONTROL_BYTES)])?;
    let end = key.end + 1 + brace + 1;

    if let Some(before_comma) = json[..start].trim_ascii_end().strip_suffix(b",") {
        return Some(before_comma.len()..end);
    }
    if let Some(after_comma) = json[end..].trim_ascii_start().strip_prefix(b",") {
        return Some(start..json.len() - after_comma.trim_ascii_start().len());
    }
    Some(start..end)
}

/// If the string that ends at `closing_quote` is a key: its value, and the rest of the body.
pub(crate) fn value_after_key(json: &[u8], closing_quote: usize) -> Option<&[u8]> {
    let after = json.get(closing_quote + 1..)?.trim_ascii_start();
    Some(after.strip_prefix(b":")?.trim_ascii_start())
}

/// The same if that value is a string: where it is, without its quotes.
fn string_after_key(json: &[u8], closing_quote: usize) -> Option<Range<usize>> {
    let rest = value_after_key(json, closing_quote)?.strip_prefix(b"\"")?;
    let start = json.len() - rest.len();
    Some(start..string_end(json, start))
}

/// The position of a string's closing quote.
pub(crate) fn string_end(json: &[u8], mut position: usize) -> usize {
    while let Some(next) = memchr2(b'"', b'\\', json.get(position..).unwrap_or_default()) {
        position += next;
        if json[position] == b'"' {
            return position;
        }
        position += 2;
    }
    json.len()
}

fn leading_number(text: &[u8]) -> &[u8] {
    let is_in_number = |byte: &&u8| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-');
    let length = text.iter().take_while(is_in_number).count();
    &text[..length]
}

fn is_finite(number: &[u8]) -> bool {
    // Fewer than 300 digits without an exponent always fit.
    if number.len() < 300 && !number.iter().any(|byte| matches!(byte, b'e' | b'E')) {
        return true;
    }

    let text = str::from_utf8(number).unwrap_or_default();
    text.len() <= NUMBER_BYTES_MAX && text.parse::<f64>().is_ok_and(f64::is_finite)
}
