//! One event: a tagged array (vLLM up to 0.23, SGLang) or a tagged map (vLLM from 0.24 on,
//! Mooncake).
//!
//! | engine | fields of a store, of a removal | adds |
//! |---|---|---|
//! | vLLM 0.9 to 0.10.1.1 | 6, 2 | |
//! | 0.10.2 to 0.13 | 7, 3 | `medium` |
//! | 0.14.1 to 0.16 | 8, 3 | `lora_name` |
//! | 0.17.1 to 0.19 | 9, 3 | `extra_keys` |
//! | 0.20 to 0.21 | 10, 4 | `group_idx` |
//! | 0.22 to 0.23 | 12, 4 | `kv_cache_spec_kind`, `kv_cache_spec_sliding_window` |
//! | from 0.24 | map | `lookahead_token_ids` (0.33) |
//! | SGLang 0.5.6 to 0.5.17 | 7, 3 | |
//! | 0.5.18 and 0.5.19 | 8 if salted | a map `{cache_salt}` where vLLM has `lora_name` |
//! | from 0.5.20 | map | `cache_salt`; `lora_name` (0.5.22) |
//! | llm-d's storage backend 0.22 | 7, 3 | each event packed into a byte string |
//! | Mooncake, by its documentation | map | `event_type` for `type`, `seq_hashes` for `block_hashes` |

use proto_model::Medium;
use rmp::Marker;

use super::error::BatchOrEventError;
use super::fields::EventFields;
use super::reader::{MsgpackReader, name};
use super::{BlockRemoved, BlockStored, EventErrorKind, UnknownFields, value};

pub(super) enum Event {
    Stored(BlockStored),
    Removed {
        event: BlockRemoved,
        /// The position in the payload after the last hash.
        hashes_end: usize,
    },
    Cleared {
        medium: Option<Medium>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tag {
    Stored,
    Removed,
    Cleared,
}

impl Tag {
    /// The engines' names, and those of Mooncake's `event_type`.
    pub(super) fn from_text(text: &str) -> Result<Self, EventErrorKind> {
        match text {
            "BlockStored" | "stored" => Ok(Self::Stored),
            "BlockRemoved" | "removed" => Ok(Self::Removed),
            "AllBlocksCleared" | "cleared" => Ok(Self::Cleared),
            other => Err(EventErrorKind::UnknownTag {
                tag: other.chars().take(64).collect(),
            }),
        }
    }

    /// The leading fields of the array form.
    pub(super) fn fields(self) -> &'static [&'static [u8]] {
        match self {
            Self::Stored => STORED,
            Self::Removed => REMOVED,
            Self::Cleared => CLEARED,
        }
    }

    fn read(reader: &mut MsgpackReader<'_>) -> Result<Self, BatchOrEventError> {
        if reader.skip_exactly(b"\xacBlockRemoved") {
            return Ok(Self::Removed);
        }
        if reader.skip_exactly(b"\xabBlockStored") {
            return Ok(Self::Stored);
        }

        let text = value::text(reader, "type")?.ok_or(EventErrorKind::NoTag)?;
        Ok(Self::from_text(text)?)
    }
}

/// After [`BatchOrEventError::Event`] the position is somewhere within the event.
pub(super) fn read_event(
    reader: &mut MsgpackReader<'_>,
    unknown_fields: &mut UnknownFields,
) -> Result<Event, BatchOrEventError> {
    enter_packed(reader);
    let marker = reader.marker()?;
    if let Some(length) = reader.array_length(marker)? {
        return read_array(reader, length, unknown_fields);
    }
    match reader.map_length(marker)? {
        Some(pairs) => read_map(reader, pairs, unknown_fields),
        None => Err(EventErrorKind::NotAnEvent {
            found: name(marker),
        }
        .into()),
    }
}

/// If a byte string comes next that holds exactly one value, moves to that value.
#[inline]
pub(super) fn enter_packed(reader: &mut MsgpackReader<'_>) {
    if matches!(
        reader.peek(),
        Ok(Marker::Bin8 | Marker::Bin16 | Marker::Bin32)
    ) {
        let start = reader.position();
        let position = packed_position(reader).unwrap_or(start);
        reader.rewind(position);
    }
}

#[cold]
fn packed_position(reader: &mut MsgpackReader<'_>) -> Option<usize> {
    let marker = reader.marker().ok()?;
    let length = reader.bytes_length(marker).ok()??;
    let position = reader.position();

    let bytes = reader.take(length).ok()?;
    let mut packed = MsgpackReader::new(bytes, reader.limits, reader.spare);
    packed.skip().ok()?;
    (packed.remaining() == 0).then_some(position)
}

fn read_map(
    reader: &mut MsgpackReader<'_>,
    pairs: usize,
    unknown_fields: &mut UnknownFields,
) -> Result<Event, BatchOrEventError> {
    let mut tag = None;
    // In this form a field that is left out has its default: extra keys are
    // published, and there are none.
    let mut fields = EventFields::with_published_extra_keys();

    for _ in 0..pairs {
        match value::key(reader)? {
            // Mooncake sends both, meaning the same; the first one counts.
            Some(b"type" | b"event_type") => {
                let found = Tag::read(reader)?;
                tag = tag.or(Some(found));
            }
            Some(name) if fields.read(name, reader)? => {}
            name => {
                unknown_fields.note(name);
                reader.skip()?;
            }
        }
    }

    finish(reader, tag.ok_or(EventErrorKind::NoTag)?, fields)
}

fn finish(
    reader: &mut MsgpackReader<'_>,
    tag: Tag,
    fields: EventFields,
) -> Result<Event, BatchOrEventError> {
    Ok(match tag {
        Tag::Stored => Event::Stored(fields.into_stored(reader)?),
        Tag::Removed => Event::Removed {
            hashes_end: fields.hashes_end,
            event: fields.into_removed()?,
        },
        Tag::Cleared => Event::Cleared {
            medium: fields.medium,
        },
    })
}

const STORED: &[&[u8]] = &[
    b"block_hashes",
    b"parent_block_hash",
    b"token_ids",
    b"block_size",
    b"lora_id",
    b"medium",
    b"lora_name",
    b"extra_keys",
];
const REMOVED: &[&[u8]] = &[b"block_hashes", b"medium"];
const CLEARED: &[&[u8]] = &[b"medium"];

/// The trailing fields of both stores and removals.
const GROUP: &[&[u8]] = &[
    b"group_idx",
    b"kv_cache_spec_kind",
    b"kv_cache_spec_sliding_window",
];

/// Fields by position. Later versions only appended, so the length tells which fields there are.
fn read_array(
    reader: &mut MsgpackReader<'_>,
    length: usize,
    unknown_fields: &mut UnknownFields,
) -> Result<Event, BatchOrEventError> {
    if length == 0 {
        return Err(EventErrorKind::NoTag.into());
    }

    let tag = Tag::read(reader)?;
    let names = tag.fields();

    let mut fields = EventFields::default();
    let mut group = CacheGroupFieldCursor::default();
    for index in 0..length - 1 {
        let Some(&name) = names.get(index) else {
            // `length` includes the tag, and `index` does not.
            let more_follow = index + 2 < length;
            if tag == Tag::Cleared || !group.read(reader, more_follow, &mut fields)? {
                unknown_fields.note(None);
                reader.skip()?;
            }
            continue;
        };

        if name == b"lora_name" && is_map(reader.peek()?) {
            read_metadata(reader, &mut fields, unknown_fields)?;
        } else {
            fields.read(name, reader)?;
        }
    }

    finish(reader, tag, fields)
}

/// SGLang puts a map of metadata where vLLM has the LoRA name.
fn read_metadata(
    reader: &mut MsgpackReader<'_>,
    fields: &mut EventFields,
    unknown_fields: &mut UnknownFields,
) -> Result<(), BatchOrEventError> {
    let marker = reader.marker()?;
    match reader.map_length(marker)? {
        Some(pairs) => fields.read_metadata(reader, pairs, unknown_fields),
        None => Err(value::wrong_type("lora_name", "text, nil or map", marker).into()),
    }
}

/// Which of [`GROUP`] comes next.
///
/// Some publishers put the multimodal items of each block before these fields, and some omit the
/// group's number. The types of the values distinguish these cases.
#[derive(Default)]
struct CacheGroupFieldCursor {
    next: usize,
}

impl CacheGroupFieldCursor {
    /// Reads the next value; false, without moving, if it is none of [`GROUP`].
    fn read(
        &mut self,
        reader: &mut MsgpackReader<'_>,
        more_follow: bool,
        fields: &mut EventFields,
    ) -> Result<bool, BatchOrEventError> {
        let marker = reader.peek()?;
        if self.next == 0 && is_multimodal_items(reader, marker, more_follow)? {
            reader.skip()?;
            return Ok(true);
        }

        // A text in the first position is the group's kind, so the group's number is omitted.
        if self.next == 0 && name(marker) == "text" {
            self.next = 1;
        }

        let Some(field) = GROUP.get(self.next) else {
            return Ok(false);
        };
        self.next += 1;
        fields.read(field, reader)
    }
}

/// Whether the value is the list of multimodal items: a list, or a nil before the
/// group's number.
fn is_multimodal_items(
    reader: &mut MsgpackReader<'_>,
    marker: Marker,
    more_follow: bool,
) -> Result<bool, BatchOrEventError> {
    if name(marker) == "array" {
        return Ok(true);
    }
    if marker != Marker::Null || !more_follow {
        return Ok(false);
    }

    let position = reader.position();
    reader.marker()?;
    let next = reader.peek()?;
    reader.rewind(position);
    Ok(name(next) == "integer")
}

fn is_map(marker: Marker) -> bool {
    name(marker) == "map"
}
