//! Extra keys: what blocks depend on besides their tokens.
//!
//! Clients choose salts and items' identifiers, so these may be as long as a payload. A block's
//! key holds only their hash.

use proto_model::ExtraKey;
use rmp::Marker;

use super::FieldError;
use super::error::BatchOrEventError;
use super::reader::{MsgpackReader, name};
use super::value::{bounded_array, integer, utf8, wrong_type};

const FIELD: &str = "extra_keys";

/// One list per block, or an empty list if no block has any, as in nearly every event.
pub(super) fn read_extra_keys(
    reader: &mut MsgpackReader<'_>,
) -> Result<Option<Vec<Vec<ExtraKey>>>, BatchOrEventError> {
    let marker = reader.marker()?;
    if marker == Marker::Null {
        return Ok(None);
    }

    let blocks = bounded_array(reader, FIELD, marker, reader.limits.hashes)?;
    let mut lists = Vec::new();
    for block in 0..blocks {
        if reader.skip_exactly(&[Marker::Null.to_u8()]) {
            continue;
        }

        let keys = read_block(reader)?;
        if keys.is_empty() {
            continue;
        }
        if lists.is_empty() {
            reader.charge(blocks.saturating_mul(size_of::<Vec<ExtraKey>>()))?;
            lists = vec![Vec::new(); blocks];
        }
        lists[block] = keys;
    }
    Ok(Some(lists))
}

/// A salt in a field of its own (SGLang).
pub(super) fn read_salt(
    reader: &mut MsgpackReader<'_>,
) -> Result<Option<String>, BatchOrEventError> {
    const FIELD: &str = "cache_salt";
    let marker = reader.marker()?;
    if marker == Marker::Null {
        return Ok(None);
    }
    match reader.text_length(marker)? {
        Some(length) => owned(reader, FIELD, length).map(Some),
        None => Err(wrong_type(FIELD, "text", marker).into()),
    }
}

fn read_block(reader: &mut MsgpackReader<'_>) -> Result<Vec<ExtraKey>, BatchOrEventError> {
    let marker = reader.marker()?;
    let length = bounded_array(reader, FIELD, marker, reader.limits.extra_keys)?;
    reader.charge(length.saturating_mul(size_of::<ExtraKey>()))?;
    let mut keys = Vec::with_capacity(length);
    for _ in 0..length {
        keys.push(read_key(reader)?);
    }
    Ok(keys)
}

fn read_key(reader: &mut MsgpackReader<'_>) -> Result<ExtraKey, BatchOrEventError> {
    let marker = reader.marker()?;
    if let Some(length) = reader.text_length(marker)? {
        return Ok(ExtraKey::Text(owned(reader, FIELD, length)?));
    }
    if let Some(length) = reader.bytes_length(marker)? {
        return read_bytes(reader, length);
    }
    match reader.array_length(marker)? {
        Some(length) => read_list(reader, length),
        None => Err(FieldError::ExtraKey {
            found: name(marker),
        }
        .into()),
    }
}

/// `[identifier, offset]`, or one of the tagged forms that vLLM 0.31 and later
/// hashes (and so might publish): `["lora", name, path]`, `["mm", identifier,
/// offset]`, `["cache_salt", salt]`, `["prompt_embeds", bytes]`.
fn read_list(reader: &mut MsgpackReader<'_>, length: usize) -> Result<ExtraKey, BatchOrEventError> {
    if !(2..=3).contains(&length) {
        return Err(FieldError::ExtraKey {
            found: "list that has not 2 or 3 elements",
        }
        .into());
    }

    let head = read_text(reader)?;
    match (length, head, name(reader.peek()?)) {
        (2, identifier, "integer") => {
            reader.charge(identifier.len())?;
            let identifier = identifier.to_owned();
            Ok(ExtraKey::Item {
                identifier,
                offset: read_offset(reader)?,
            })
        }
        (2, "cache_salt", "text") => read_key(reader),
        (2, "prompt_embeds", "byte string") => read_key(reader),
        (3, "mm", "text") => {
            let marker = reader.marker()?;
            let length = reader.text_length(marker)?.unwrap_or(0);
            let identifier = owned(reader, FIELD, length)?;
            Ok(ExtraKey::Item {
                identifier,
                offset: read_offset(reader)?,
            })
        }
        (3, "lora", "text") => {
            let name = read_key(reader)?;
            // Skips the path, which the name determines.
            reader.skip()?;
            Ok(name)
        }
        _ => Err(FieldError::ExtraKey {
            found: "list with an unknown tag",
        }
        .into()),
    }
}

fn read_text<'a>(reader: &mut MsgpackReader<'a>) -> Result<&'a str, BatchOrEventError> {
    let marker = reader.marker()?;
    match reader.text_length(marker)? {
        Some(length) => utf8(reader.take(length)?, FIELD),
        None => Err(FieldError::ExtraKey {
            found: name(marker),
        }
        .into()),
    }
}

fn owned(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
    length: usize,
) -> Result<String, BatchOrEventError> {
    let text = utf8(reader.take(length)?, field)?;
    reader.charge(text.len())?;
    Ok(text.to_owned())
}

fn read_bytes(
    reader: &mut MsgpackReader<'_>,
    length: usize,
) -> Result<ExtraKey, BatchOrEventError> {
    let bytes = reader.take(length)?;
    reader.charge(bytes.len())?;
    Ok(ExtraKey::Bytes(bytes.to_vec()))
}

fn read_offset(reader: &mut MsgpackReader<'_>) -> Result<i64, BatchOrEventError> {
    let marker = reader.marker()?;
    let limit = i64::MAX.unsigned_abs();
    integer(reader, FIELD, "integer offset", marker, limit)
}
