//! Texts, hashes, token ids and extra keys of the tree.

use indexer_ingest::decode::{DecodeLimits, FieldError};
use proto_model::{EngineHash, ExtraKey, TokenId};
use rmpv::ValueRef;

use super::{integer, is_nil, kind, wrong_type};

const EXTRA_KEYS: &str = "extra_keys";

fn bounded<'v, 'a>(
    value: &'v ValueRef<'a>,
    field: &'static str,
    limit: usize,
) -> Result<&'v [ValueRef<'a>], FieldError> {
    match value {
        ValueRef::Array(values) if values.len() > limit => Err(FieldError::TooMany {
            field,
            found: values.len(),
            limit,
        }),
        ValueRef::Array(values) => Ok(values),
        _ => Err(wrong_type(value, field, "array")),
    }
}

fn short<'a>(
    bytes: &'a [u8],
    field: &'static str,
    limits: &DecodeLimits,
) -> Result<&'a [u8], FieldError> {
    if bytes.len() > limits.text_bytes {
        return Err(FieldError::TooLong {
            field,
            found: bytes.len(),
            limit: limits.text_bytes,
        });
    }
    Ok(bytes)
}

/// A salt or identifier, however long, or nil.
pub(super) fn whole_text(
    value: &ValueRef<'_>,
    field: &'static str,
) -> Result<Option<String>, FieldError> {
    let no_limits = DecodeLimits {
        text_bytes: usize::MAX,
        ..DecodeLimits::DEFAULT
    };
    text(value, field, &no_limits)
}

/// A text of a field that may be nil.
pub(super) fn text(
    value: &ValueRef<'_>,
    field: &'static str,
    limits: &DecodeLimits,
) -> Result<Option<String>, FieldError> {
    let ValueRef::String(text) = value else {
        return match value {
            ValueRef::Nil => Ok(None),
            _ => Err(wrong_type(value, field, "text")),
        };
    };
    let bytes = short(text.as_bytes(), field, limits)?;
    let text = String::from_utf8(bytes.to_vec());
    text.map(Some).map_err(|_| FieldError::NotUtf8 { field })
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "two's complement"
)]
pub(super) fn hash(
    value: &ValueRef<'_>,
    field: &'static str,
    limits: &DecodeLimits,
) -> Result<EngineHash, FieldError> {
    if let Some(integer) = integer(value) {
        return Ok(EngineHash(integer as u64));
    }
    let ValueRef::Binary(digest) = value else {
        return Err(wrong_type(value, field, "integer or byte string"));
    };
    let last = short(digest, field, limits)?.iter().rev().take(8);
    let number = last
        .rev()
        .fold(0, |number, byte| number << 8 | u64::from(*byte));
    Ok(EngineHash(number))
}

pub(super) fn hashes(
    value: &ValueRef<'_>,
    limits: &DecodeLimits,
) -> Result<Vec<EngineHash>, FieldError> {
    let values = bounded(value, "block_hashes", limits.hashes)?;
    let hashes = values
        .iter()
        .map(|value| hash(value, "block_hashes", limits));
    hashes.collect()
}

fn token(value: &ValueRef<'_>, field: &'static str) -> Result<TokenId, FieldError> {
    let found = integer(value).ok_or_else(|| wrong_type(value, field, "integer"))?;
    let id = u64::try_from(found).map_err(|_| FieldError::OutOfRange {
        field,
        found,
        limit: u64::MAX,
    })?;

    let [high, low] = [id >> 32, id & 0xffff_ffff].map(|half| TokenId::try_from(half).unwrap());
    Ok(if high == 0 {
        low
    } else {
        (high ^ low) | 1 << 31
    })
}

/// Tokens; or the first of each pair, and the second of the last one.
pub(super) fn tokens_or_pairs(
    value: &ValueRef<'_>,
    limits: &DecodeLimits,
) -> Result<(Vec<TokenId>, Option<TokenId>), FieldError> {
    const FIELD: &str = "token_ids";
    if is_nil(value) {
        return Ok((Vec::new(), None));
    }
    let values = bounded(value, FIELD, limits.tokens)?;
    if !matches!(values.first(), Some(ValueRef::Array(_))) {
        let tokens: Result<_, _> = values.iter().map(|value| token(value, FIELD)).collect();
        return Ok((tokens?, None));
    }
    let pairs = values.iter().map(|value| match value {
        ValueRef::Array(pair) if pair.len() == 2 => {
            Ok((token(&pair[0], FIELD)?, token(&pair[1], FIELD)?))
        }
        _ => Err(wrong_type(value, FIELD, "pair of integers")),
    });
    let (firsts, seconds): (Vec<_>, Vec<_>) =
        pairs.collect::<Result<Vec<_>, _>>()?.into_iter().unzip();
    Ok((firsts, seconds.last().copied()))
}

/// The tokens after each block, all lists of one length.
pub(super) fn lookahead(
    value: &ValueRef<'_>,
    limits: &DecodeLimits,
) -> Result<Option<Vec<Vec<TokenId>>>, FieldError> {
    const FIELD: &str = "lookahead_token_ids";
    if is_nil(value) {
        return Ok(None);
    }
    let mut lists: Vec<Vec<_>> = Vec::new();
    for list in bounded(value, FIELD, limits.hashes)? {
        let list = bounded(list, FIELD, 255)?;
        let expected = lists.first().map_or(list.len(), Vec::len);
        if list.len() != expected {
            return Err(FieldError::UnevenLists {
                field: FIELD,
                found: list.len(),
                expected,
            });
        }
        lists.push(
            list.iter()
                .map(|value| token(value, FIELD))
                .collect::<Result<_, _>>()?,
        );
    }
    Ok(Some(lists))
}

/// The extra keys of each block, or an empty list if no block has any.
pub(super) fn extra_keys(
    value: &ValueRef<'_>,
    limits: &DecodeLimits,
) -> Result<Vec<Vec<ExtraKey>>, FieldError> {
    if is_nil(value) {
        return Ok(Vec::new());
    }
    let blocks = bounded(value, EXTRA_KEYS, limits.hashes)?.iter();
    let lists = blocks.map(|block| {
        if is_nil(block) {
            return Ok(Vec::new());
        }
        let keys = bounded(block, EXTRA_KEYS, limits.extra_keys)?.iter();
        keys.map(extra_key).collect()
    });
    let lists: Vec<Vec<_>> = lists.collect::<Result<_, _>>()?;
    let any = lists.iter().any(|list| !list.is_empty());
    Ok(if any { lists } else { Vec::new() })
}

fn extra_key(value: &ValueRef<'_>) -> Result<ExtraKey, FieldError> {
    let unknown = |found| FieldError::ExtraKey { found };
    let words = |value| whole_text(value, EXTRA_KEYS).map(Option::unwrap_or_default);
    let list = match value {
        ValueRef::String(_) => return words(value).map(ExtraKey::Text),
        ValueRef::Binary(found) => return Ok(ExtraKey::Bytes(found.to_vec())),
        ValueRef::Array(list) => list,
        _ => return Err(unknown(kind(value))),
    };
    let (head, rest) = match &list[..] {
        [head, rest @ ..] if matches!(rest.len(), 1 | 2) => (head, rest),
        _ => return Err(unknown("list that has not 2 or 3 elements")),
    };
    if kind(head) != "text" {
        return Err(unknown(kind(head)));
    }
    let head = words(head)?;
    match (head.as_str(), rest) {
        (_, [number @ ValueRef::Integer(_)]) => Ok(ExtraKey::Item {
            identifier: head,
            offset: offset(number)?,
        }),
        ("cache_salt", [salt @ ValueRef::String(_)]) => words(salt).map(ExtraKey::Text),
        ("prompt_embeds", [ValueRef::Binary(digest)]) => Ok(ExtraKey::Bytes(digest.to_vec())),
        ("mm", [identifier @ ValueRef::String(_), number]) => Ok(ExtraKey::Item {
            identifier: words(identifier)?,
            offset: offset(number)?,
        }),
        ("lora", [name @ ValueRef::String(_), _]) => words(name).map(ExtraKey::Text),
        _ => Err(unknown("list with an unknown tag")),
    }
}

fn offset(value: &ValueRef<'_>) -> Result<i64, FieldError> {
    let found = integer(value).ok_or_else(|| wrong_type(value, EXTRA_KEYS, "integer offset"))?;
    i64::try_from(found).map_err(|_| FieldError::OutOfRange {
        field: EXTRA_KEYS,
        found,
        limit: i64::MAX.unsigned_abs(),
    })
}
