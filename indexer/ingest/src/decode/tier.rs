//! Finds the offload tier of an event that could not be decoded.

use proto_model::Medium;

use super::forms::{Tag, enter_packed};
use super::reader::MsgpackReader;
use super::value;

/// What is known of an invalid event that names another medium than the GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidTierEvent {
    /// `None` if the name is unknown.
    pub medium: Option<Medium>,
    /// Any other event may have removed blocks.
    pub is_store: bool,
}

/// Reads only the tag and the medium. `None` if the event may be the GPU's. Afterwards the position
/// is somewhere within the event.
pub(super) fn read_tier(reader: &mut MsgpackReader<'_>) -> Option<InvalidTierEvent> {
    enter_packed(reader);
    let marker = reader.marker().ok()?;
    let (tag, name) = if let Some(length) = reader.array_length(marker).ok()? {
        read_array(reader, length)?
    } else {
        let pairs = reader.map_length(marker).ok()??;
        read_map(reader, pairs)?
    };

    let medium = name.parse().ok();
    (medium != Some(Medium::Gpu)).then_some(InvalidTierEvent {
        medium,
        is_store: tag == Some(Tag::Stored),
    })
}

fn read_array<'a>(reader: &mut MsgpackReader<'a>, length: usize) -> Option<(Option<Tag>, &'a str)> {
    let fields = length.checked_sub(1)?;
    let tag = Tag::from_text(next_text(reader)?).ok()?;

    for name in tag.fields().iter().take(fields) {
        let text = next_text(reader);
        if *name == b"medium" {
            return Some((Some(tag), text?));
        }
    }
    None
}

fn read_map<'a>(reader: &mut MsgpackReader<'a>, pairs: usize) -> Option<(Option<Tag>, &'a str)> {
    let mut tag = None;
    let mut medium = None;
    for _ in 0..pairs {
        match (next_text(reader), next_text(reader)) {
            (Some("type" | "event_type"), text) => tag = tag.or(text),
            (Some("medium"), text) => medium = text,
            _ => {}
        }
    }

    let tag = tag.and_then(|text| Tag::from_text(text).ok());
    Some((tag, medium?))
}

/// Moves past the next value, whatever it is.
fn next_text<'a>(reader: &mut MsgpackReader<'a>) -> Option<&'a str> {
    std::str::from_utf8(value::key(reader).ok()??).ok()
}
