//! Values of one type each, under limits. A nil is `None` where a field may be nil.

use proto_model::processor::{equal_bytes, high_bits};
use proto_model::{EngineHash, FIRST_MEDIA_TOKEN, TokenId};
use rmp::Marker;

use super::FieldError;
use super::error::BatchOrEventError;
use super::reader::{MsgpackReader, name};

/// Markers of unsigned numbers.
const U8: u8 = 0xcc;
const U16: u8 = 0xcd;
const U32: u8 = 0xce;
const U64: u8 = 0xcf;

/// Bytes of token ids that are read at a time: a bit for each is a `u64`.
const WINDOW: usize = 64;

/// The bytes of the longest token id, after its marker.
const TOKEN_BYTES: usize = size_of::<TokenId>();

/// The ids of the greatest width that a window holds.
const WIDE_TOKENS: usize = WINDOW / (1 + TOKEN_BYTES);

/// A bit for the marker of each of these ids.
const WIDE_MARKERS: u64 = 0x0084_2108_4210_8421;

pub(super) fn wrong_type(field: &'static str, expected: &'static str, found: Marker) -> FieldError {
    FieldError::WrongType {
        field,
        expected,
        found: name(found),
    }
}

/// The bytes of a map's key; `None` if the key is not a string.
pub(super) fn key<'a>(
    reader: &mut MsgpackReader<'a>,
) -> Result<Option<&'a [u8]>, BatchOrEventError> {
    if let Some(name) = reader.short_text() {
        return Ok(Some(name));
    }

    let start = reader.position();
    let marker = reader.marker()?;
    match reader.text_length(marker)? {
        Some(length) => Ok(Some(reader.take(length)?)),
        None => {
            reader.rewind(start);
            reader.skip()?;
            Ok(None)
        }
    }
}

pub(super) fn text<'a>(
    reader: &mut MsgpackReader<'a>,
    field: &'static str,
) -> Result<Option<&'a str>, BatchOrEventError> {
    let marker = reader.marker()?;
    if marker == Marker::Null {
        return Ok(None);
    }
    let Some(length) = reader.text_length(marker)? else {
        return Err(wrong_type(field, "text", marker).into());
    };
    utf8(bytes_of(reader, field, length)?, field).map(Some)
}

pub(super) fn utf8<'a>(bytes: &'a [u8], field: &'static str) -> Result<&'a str, BatchOrEventError> {
    std::str::from_utf8(bytes).map_err(|_| FieldError::NotUtf8 { field }.into())
}

/// A text or byte string whose length has been read.
fn bytes_of<'a>(
    reader: &mut MsgpackReader<'a>,
    field: &'static str,
    length: usize,
) -> Result<&'a [u8], BatchOrEventError> {
    let bytes = reader.take(length)?;
    let limit = reader.limits.text_bytes;
    if length > limit {
        return Err(FieldError::TooLong {
            field,
            found: length,
            limit,
        }
        .into());
    }
    Ok(bytes)
}

pub(super) fn owned_text(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
) -> Result<Option<String>, BatchOrEventError> {
    let Some(text) = text(reader, field)? else {
        return Ok(None);
    };
    reader.charge(text.len())?;
    Ok(Some(text.to_owned()))
}

/// An integer whose marker has been read.
pub(super) fn integer<T: TryFrom<i128>>(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
    expected: &'static str,
    marker: Marker,
    limit: u64,
) -> Result<T, BatchOrEventError> {
    let Some(found) = reader.integer(marker)? else {
        return Err(wrong_type(field, expected, marker).into());
    };
    T::try_from(found).map_err(|_| {
        FieldError::OutOfRange {
            field,
            found,
            limit,
        }
        .into()
    })
}

fn optional<T: TryFrom<i128> + From<u8>>(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
    limit: u64,
) -> Result<Option<T>, BatchOrEventError> {
    if let Some(number) = reader.small_number() {
        return Ok(Some(number.into()));
    }
    let marker = reader.marker()?;
    if marker == Marker::Null {
        return Ok(None);
    }
    integer(reader, field, "integer", marker, limit).map(Some)
}

pub(super) fn optional_u16(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
) -> Result<Option<u16>, BatchOrEventError> {
    optional(reader, field, u16::MAX.into())
}

pub(super) fn optional_u32(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
) -> Result<Option<u32>, BatchOrEventError> {
    optional(reader, field, u32::MAX.into())
}

pub(super) fn optional_i64(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
) -> Result<Option<i64>, BatchOrEventError> {
    optional(reader, field, i64::MAX.unsigned_abs())
}

/// The length of an array of at most `limit` elements.
pub(super) fn bounded_array(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
    marker: Marker,
    limit: usize,
) -> Result<usize, BatchOrEventError> {
    match reader.array_length(marker)? {
        Some(found) if found > limit => Err(FieldError::TooMany {
            field,
            found,
            limit,
        }
        .into()),
        Some(found) => Ok(found),
        None => Err(wrong_type(field, "array", marker).into()),
    }
}

pub(super) fn hashes(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
) -> Result<Vec<EngineHash>, BatchOrEventError> {
    let marker = reader.marker()?;
    let length = bounded_array(reader, field, marker, reader.limits.hashes)?;
    reader.charge(length.saturating_mul(size_of::<EngineHash>()))?;

    let mut hashes = reader.spare.hashes(length);
    let read = plain_hashes(reader.rest(), length, &mut hashes);
    reader.take(read)?;

    for _ in hashes.len()..length {
        let marker = reader.marker()?;
        hashes.push(hash_of(reader, field, marker)?);
    }
    Ok(hashes)
}

/// The fast path: reads the leading 64-bit numbers, usually all. Returns the bytes consumed.
fn plain_hashes(bytes: &[u8], most: usize, hashes: &mut Vec<EngineHash>) -> usize {
    let mut read = 0;
    for value in bytes.as_chunks::<9>().0.iter().take(most) {
        let &[U64, number @ ..] = value else { break };
        hashes.push(EngineHash(u64::from_be_bytes(number)));
        read += 9;
    }
    read
}

pub(super) fn optional_hash(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
) -> Result<Option<EngineHash>, BatchOrEventError> {
    let marker = reader.marker()?;
    if marker == Marker::Null {
        return Ok(None);
    }
    hash_of(reader, field, marker).map(Some)
}

/// A hash whose marker has been read: an integer of either sign, or a digest.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "two's complement"
)]
fn hash_of(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
    marker: Marker,
) -> Result<EngineHash, BatchOrEventError> {
    if marker == Marker::U64 {
        return Ok(EngineHash(reader.u64()?));
    }
    if let Some(integer) = reader.integer(marker)? {
        return Ok(EngineHash(integer as u64));
    }
    match reader.bytes_length(marker)? {
        Some(length) => Ok(EngineHash::from_digest(bytes_of(reader, field, length)?)),
        None => Err(wrong_type(field, "integer or byte string", marker).into()),
    }
}

/// A list of token ids; nil counts as empty. With EAGLE speculative decoding, SGLang sends pairs of
/// a token and its successor. Then the successor of the last token is returned too.
pub(super) fn tokens(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
) -> Result<(Vec<TokenId>, Option<TokenId>), BatchOrEventError> {
    let marker = reader.marker()?;
    if marker == Marker::Null {
        return Ok((Vec::new(), None));
    }

    let length = bounded_array(reader, field, marker, reader.limits.tokens)?;
    reader.charge(length.saturating_mul(size_of::<TokenId>()))?;

    let mut tokens = reader.spare.tokens(length);
    let mut next = None;
    if length > 0 && name(reader.peek()?) == "array" {
        for _ in 0..length {
            let marker = reader.marker()?;
            if reader.array_length(marker)? != Some(2) {
                return Err(wrong_type(field, "pair of integers", marker).into());
            }
            read_tokens(reader, field, 2, &mut tokens)?;
            next = tokens.pop();
        }
    } else {
        read_tokens(reader, field, length, &mut tokens)?;
    }
    Ok((tokens, next))
}

/// Reads a given number of token ids and appends them.
pub(super) fn read_tokens(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
    count: usize,
    tokens: &mut Vec<TokenId>,
) -> Result<(), BatchOrEventError> {
    let end = tokens.len() + count;
    while tokens.len() < end {
        let missing = end - tokens.len();
        let window = reader.window(TOKEN_BYTES);
        let read = window.map_or(0, |window| plain_tokens(window, missing, tokens));
        reader.take(read)?;

        // Near the payload's ends, and for other encodings, one number is read at a time.
        if read == 0 {
            let marker = reader.marker()?;
            let id = integer(reader, field, "integer", marker, u64::MAX)?;
            tokens.push(narrowed(id));
        }
    }
    Ok(())
}

/// Folds a wider id into those from [`FIRST_MEDIA_TOKEN`] on.
#[expect(clippy::cast_possible_truncation, reason = "both halves are used")]
fn narrowed(id: u64) -> TokenId {
    TokenId::try_from(id).unwrap_or((id ^ (id >> 32)) as TokenId | FIRST_MEDIA_TOKEN)
}

/// The fast path for most of a payload: reads the leading unsigned numbers of at most 32 bits in a
/// window, which `bytes` has after [`TOKEN_BYTES`] others. Returns the bytes consumed.
///
/// The widths of a text's token ids cannot be predicted, so no branch depends on a single one.
#[inline]
fn plain_tokens(
    bytes: &[u8; TOKEN_BYTES + WINDOW],
    most: usize,
    tokens: &mut Vec<TokenId>,
) -> usize {
    /// By width, the bits that belong to the number among the four bytes that end with it.
    const BITS: [u32; 8] = [0, 0xff, 0xff, 0xffff, 0, u32::MAX, 0, 0];

    // Each mask has a bit for each byte of the window: whether the byte equals the marker of a
    // number of one, two or four bytes, and whether its high bit is set.
    let mut one = 0;
    let mut two = 0;
    let mut four = 0;
    let mut high = 0;
    for (index, part) in bytes[TOKEN_BYTES..].as_chunks().0.iter().enumerate() {
        let part = u128::from_le_bytes(*part);
        let placed = |bits: u16| u64::from(bits) << (16 * index);
        one |= placed(equal_bytes(part, U8));
        two |= placed(equal_bytes(part, U16));
        four |= placed(equal_bytes(part, U32));
        high |= placed(high_bits(part));
    }

    // Large vocabularies give most scripts but Latin only ids of four bytes, whose places are known.
    if four & WIDE_MARKERS == WIDE_MARKERS && most >= WIDE_TOKENS {
        let (wide, _) = bytes[TOKEN_BYTES..].as_chunks::<{ 1 + TOKEN_BYTES }>();
        tokens.extend(wide.iter().map(|[_, id @ ..]| u32::from_be_bytes(*id)));
        return size_of_val(wide);
    }

    // A number starts at each byte that no marker at another start covers. A number's own bytes
    // may look like markers, so this is repeated; every round settles at least one more number.
    let uncovered = |starts: u64| {
        let one = one & starts;
        let two = two & starts;
        let four = four & starts;
        !((one | two | four) << 1 | (two | four) << 2 | four << 3 | four << 4)
    };
    let mut starts = uncovered(uncovered(u64::MAX));
    while uncovered(starts) != starts {
        starts = uncovered(starts);
    }

    // Each start ends the number before it, up to the first value of another type.
    let others = starts & high & !(one | two | four);
    let mut ends = starts & !1 & (others ^ others.wrapping_sub(1));

    let mut read = 0;
    let count = most.min(ends.count_ones() as usize);
    tokens.extend((0..count).map(|_| {
        let end = ends.trailing_zeros() as usize % WINDOW;
        ends &= ends.wrapping_sub(1);
        let width = end.wrapping_sub(read);
        read = end;
        let last = bytes[end..].first_chunk().copied();
        last.map_or(0, u32::from_be_bytes) & BITS[width % BITS.len()]
    }));
    read
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::decode::{DecodeLimits, ScratchBuffers};

    /// Ids of every width, also with bytes that look like markers, and signed ones among them.
    fn encoded_id() -> impl Strategy<Value = (TokenId, Vec<u8>)> {
        let bytes = prop::array::uniform4(prop_oneof![any::<u8>(), U8..=U64]);
        (bytes, 0_u32..32, 0..40).prop_map(|(bytes, shift, form)| {
            let (id, mut out) = (u32::from_be_bytes(bytes) >> shift, Vec::new());
            match form {
                0 => rmp::encode::write_i64(&mut out, id.into()).unwrap(),
                1 => rmp::encode::write_u32(&mut out, id).unwrap(),
                _ => drop(rmp::encode::write_uint(&mut out, id.into()).unwrap()),
            }
            (id, out)
        })
    }

    #[test]
    fn token_id_reader_handles_a_16_bit_id_among_32_bit_ids_and_stops_at_the_count() {
        for narrow in 0..40 {
            let mut ids: Vec<TokenId> = (0..60).map(|id| 0xcece_ce00 + id).collect();
            ids[narrow] = 0xcece;
            let mut bytes = vec![0; TOKEN_BYTES];
            for id in &ids {
                rmp::encode::write_uint(&mut bytes, (*id).into()).unwrap();
            }

            let mut spare = ScratchBuffers::default();
            let mut reader = MsgpackReader::new(&bytes, &DecodeLimits::DEFAULT, &mut spare);
            reader.take(TOKEN_BYTES).unwrap();
            let mut tokens = Vec::new();
            read_tokens(&mut reader, "token_ids", 40, &mut tokens).unwrap();

            assert_eq!(tokens, ids[..40]);
            assert_eq!(reader.remaining(), 20 * (1 + TOKEN_BYTES));
        }
    }

    proptest! {
        #[test]
        fn token_ids_of_mixed_widths_are_read_up_to_their_last_byte(
            ids in prop::collection::vec(encoded_id(), 1..400),
            following in prop::collection::vec(any::<u8>(), 0..80),
        ) {
            let (ids, bytes): (Vec<_>, Vec<_>) = ids.into_iter().unzip();
            let bytes = bytes.concat();

            let read = |bytes: &[u8]| {
                let (mut spare, mut tokens) = (ScratchBuffers::default(), Vec::new());
                let mut reader = MsgpackReader::new(bytes, &DecodeLimits::DEFAULT, &mut spare);
                read_tokens(&mut reader, "token_ids", ids.len(), &mut tokens).ok()?;
                Some((tokens, reader.position()))
            };

            let followed = [bytes.clone(), following].concat();
            prop_assert_eq!(read(&followed), Some((ids.clone(), bytes.len())));
            prop_assert_eq!(read(&bytes[..bytes.len() - 1]), None);
        }
    }
}
