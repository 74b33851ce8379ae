//! Reads msgpack values in place, under limits.

use proto_model::{EngineHash, TokenId};
use rmp::Marker;

use super::error::BatchOrEventError;
use super::{BatchError, BlockRemoved, BlockStored, DecodeLimits};

/// Elements that a vector may keep between events. A larger vector is freed, so that one large
/// message does not pin its memory.
const SPARE_ELEMENTS: usize = 64 * 1024;

/// Vectors that are used again, so that reading an event allocates nothing.
#[derive(Debug, Default)]
pub struct ScratchBuffers {
    hashes: Vec<EngineHash>,
    tokens: Vec<TokenId>,
}

impl ScratchBuffers {
    pub(super) fn hashes(&mut self, length: usize) -> Vec<EngineHash> {
        let mut hashes = std::mem::take(&mut self.hashes);
        hashes.reserve(length);
        hashes
    }

    pub(super) fn tokens(&mut self, length: usize) -> Vec<TokenId> {
        let mut tokens = std::mem::take(&mut self.tokens);
        tokens.reserve(length);
        tokens
    }

    pub(super) fn take_stored(&mut self, event: BlockStored) {
        self.hashes = emptied(event.block_hashes);
        self.tokens = emptied(event.token_ids);
    }

    pub(super) fn take_removed(&mut self, event: BlockRemoved) {
        self.hashes = emptied(event.block_hashes);
    }
}

fn emptied<T>(mut list: Vec<T>) -> Vec<T> {
    if list.capacity() > SPARE_ELEMENTS {
        return Vec::new();
    }
    list.clear();
    list
}

/// A position in a payload, and how much memory its values may still take.
#[derive(Debug)]
pub(super) struct MsgpackReader<'a> {
    bytes: &'a [u8],
    position: usize,
    budget: usize,
    pub(super) limits: &'a DecodeLimits,
    pub(super) spare: &'a mut ScratchBuffers,
}

impl<'a> MsgpackReader<'a> {
    pub(super) fn new(
        bytes: &'a [u8],
        limits: &'a DecodeLimits,
        spare: &'a mut ScratchBuffers,
    ) -> Self {
        Self {
            bytes,
            position: 0,
            budget: limits.decoded_bytes,
            limits,
            spare,
        }
    }

    #[inline]
    pub(super) fn position(&self) -> usize {
        self.position
    }

    /// Goes back to a position that [`MsgpackReader::position`] gave.
    #[inline]
    pub(super) fn rewind(&mut self, position: usize) {
        self.position = position;
    }

    /// The bytes from a position that [`MsgpackReader::position`] gave up to here.
    #[inline]
    pub(super) fn since(&self, position: usize) -> &'a [u8] {
        &self.bytes[position..self.position]
    }

    pub(super) fn remaining(&self) -> usize {
        self.bytes.len() - self.position
    }

    /// The next value's marker, without moving.
    #[inline]
    pub(super) fn peek(&self) -> Result<Marker, BatchOrEventError> {
        match self.bytes.get(self.position) {
            Some(byte) => Ok(Marker::from_u8(*byte)),
            None => Err(self.truncated(1)),
        }
    }

    #[inline]
    pub(super) fn marker(&mut self) -> Result<Marker, BatchOrEventError> {
        let marker = self.peek()?;
        self.position += 1;
        Ok(marker)
    }

    #[inline]
    pub(super) fn take(&mut self, count: usize) -> Result<&'a [u8], BatchOrEventError> {
        let rest = &self.bytes[self.position..];
        let taken = rest.get(..count).ok_or_else(|| self.truncated(count))?;
        self.position += count;
        Ok(taken)
    }

    /// The bytes from here on. [`MsgpackReader::take`] skips what was read of them.
    #[inline]
    pub(super) fn rest(&self) -> &'a [u8] {
        &self.bytes[self.position..]
    }

    /// `N` bytes from `before` bytes before here, if the payload has them.
    #[inline]
    pub(super) fn window<const N: usize>(&self, before: usize) -> Option<&'a [u8; N]> {
        self.bytes[self.position.checked_sub(before)?..].first_chunk()
    }

    /// Skips `expected` if it comes next, and returns whether it did.
    #[inline]
    pub(super) fn skip_exactly(&mut self, expected: &[u8]) -> bool {
        let comes = self.rest().starts_with(expected);
        if comes {
            self.position += expected.len();
        }
        comes
    }

    /// The bytes of a text of at most 31 bytes, if one comes next.
    #[inline]
    pub(super) fn short_text(&mut self) -> Option<&'a [u8]> {
        let (marker, rest) = self.rest().split_first()?;
        if marker & 0xe0 != 0xa0 {
            return None;
        }
        let text = rest.get(..usize::from(marker & 0x1f))?;
        self.position += 1 + text.len();
        Some(text)
    }

    /// A number of at most 127, if one comes next.
    #[inline]
    pub(super) fn small_number(&mut self) -> Option<u8> {
        let number = self.rest().first().copied().filter(u8::is_ascii)?;
        self.position += 1;
        Some(number)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], BatchOrEventError> {
        match self.rest().first_chunk() {
            Some(bytes) => {
                self.position += N;
                Ok(*bytes)
            }
            None => Err(self.truncated(N)),
        }
    }

    pub(super) fn u8(&mut self) -> Result<u8, BatchOrEventError> {
        Ok(u8::from_be_bytes(self.array()?))
    }

    pub(super) fn u16(&mut self) -> Result<u16, BatchOrEventError> {
        Ok(u16::from_be_bytes(self.array()?))
    }

    pub(super) fn u32(&mut self) -> Result<u32, BatchOrEventError> {
        Ok(u32::from_be_bytes(self.array()?))
    }

    pub(super) fn u64(&mut self) -> Result<u64, BatchOrEventError> {
        Ok(u64::from_be_bytes(self.array()?))
    }

    fn length8(&mut self) -> Result<usize, BatchOrEventError> {
        Ok(usize::from(self.u8()?))
    }

    fn length16(&mut self) -> Result<usize, BatchOrEventError> {
        Ok(usize::from(self.u16()?))
    }

    fn length32(&mut self) -> Result<usize, BatchOrEventError> {
        // Saturating is right: no payload has that many bytes.
        Ok(usize::try_from(self.u32()?).unwrap_or(usize::MAX))
    }

    /// Accounts for memory about to be taken for decoded values.
    pub(super) fn charge(&mut self, bytes: usize) -> Result<(), BatchOrEventError> {
        match self.budget.checked_sub(bytes) {
            Some(left) => {
                self.budget = left;
                Ok(())
            }
            None => Err(BatchError::DecodedTooLarge {
                limit: self.limits.decoded_bytes,
            }
            .into()),
        }
    }

    /// The length of an array whose marker has been read; `None` if the marker
    /// is not an array's. Each element takes a byte at least, so a length
    /// beyond the remaining bytes cannot be true.
    pub(super) fn array_length(
        &mut self,
        marker: Marker,
    ) -> Result<Option<usize>, BatchOrEventError> {
        let length = match marker {
            Marker::FixArray(length) => usize::from(length),
            Marker::Array16 => self.length16()?,
            Marker::Array32 => self.length32()?,
            _ => return Ok(None),
        };
        self.check_remaining(length)?;
        Ok(Some(length))
    }

    /// The number of pairs of a map whose marker has been read.
    pub(super) fn map_length(
        &mut self,
        marker: Marker,
    ) -> Result<Option<usize>, BatchOrEventError> {
        let length = match marker {
            Marker::FixMap(length) => usize::from(length),
            Marker::Map16 => self.length16()?,
            Marker::Map32 => self.length32()?,
            _ => return Ok(None),
        };
        self.check_remaining(length.saturating_mul(2))?;
        Ok(Some(length))
    }

    /// The length of a text whose marker has been read.
    pub(super) fn text_length(
        &mut self,
        marker: Marker,
    ) -> Result<Option<usize>, BatchOrEventError> {
        Ok(Some(match marker {
            Marker::FixStr(length) => usize::from(length),
            Marker::Str8 => self.length8()?,
            Marker::Str16 => self.length16()?,
            Marker::Str32 => self.length32()?,
            _ => return Ok(None),
        }))
    }

    /// The length of a byte string whose marker has been read.
    pub(super) fn bytes_length(
        &mut self,
        marker: Marker,
    ) -> Result<Option<usize>, BatchOrEventError> {
        Ok(Some(match marker {
            Marker::Bin8 => self.length8()?,
            Marker::Bin16 => self.length16()?,
            Marker::Bin32 => self.length32()?,
            _ => return Ok(None),
        }))
    }

    /// An integer whose marker has been read; `None` if it is something else.
    #[expect(clippy::cast_possible_wrap, reason = "as encoded")]
    pub(super) fn integer(&mut self, marker: Marker) -> Result<Option<i128>, BatchOrEventError> {
        Ok(Some(match marker {
            Marker::FixPos(value) => i128::from(value),
            Marker::FixNeg(value) => i128::from(value),
            Marker::U8 => i128::from(self.u8()?),
            Marker::U16 => i128::from(self.u16()?),
            Marker::U32 => i128::from(self.u32()?),
            Marker::U64 => i128::from(self.u64()?),
            Marker::I8 => i128::from(self.u8()? as i8),
            Marker::I16 => i128::from(self.u16()? as i16),
            Marker::I32 => i128::from(self.u32()? as i32),
            Marker::I64 => i128::from(self.u64()? as i64),
            _ => return Ok(None),
        }))
    }

    /// Skips one value, however deep, without recursion.
    pub(super) fn skip(&mut self) -> Result<(), BatchOrEventError> {
        let mut pending = 1_usize;
        while pending > 0 {
            self.check_remaining(pending)?;
            pending = (pending - 1).saturating_add(self.skip_one()?);
        }
        Ok(())
    }

    /// Skips one value's own bytes; returns how many values it contains.
    fn skip_one(&mut self) -> Result<usize, BatchOrEventError> {
        let marker = self.marker()?;
        if let Some(length) = self.array_length(marker)? {
            return Ok(length);
        }
        if let Some(length) = self.map_length(marker)? {
            return Ok(length.saturating_mul(2));
        }

        let length = if let Some(length) = self.text_length(marker)? {
            length
        } else if let Some(length) = self.bytes_length(marker)? {
            length
        } else {
            self.scalar_length(marker)?
        };
        self.take(length)?;
        Ok(0)
    }

    /// The bytes that remain of a number, a constant or an extension whose marker has been read. An
    /// extension has a byte for its type before its data.
    fn scalar_length(&mut self, marker: Marker) -> Result<usize, BatchOrEventError> {
        Ok(match marker {
            Marker::U8 | Marker::I8 => 1,
            Marker::U16 | Marker::I16 | Marker::FixExt1 => 2,
            Marker::FixExt2 => 3,
            Marker::U32 | Marker::I32 | Marker::F32 => 4,
            Marker::FixExt4 => 5,
            Marker::U64 | Marker::I64 | Marker::F64 => 8,
            Marker::FixExt8 => 9,
            Marker::FixExt16 => 17,
            Marker::Ext8 => self.length8()?.saturating_add(1),
            Marker::Ext16 => self.length16()?.saturating_add(1),
            Marker::Ext32 => self.length32()?.saturating_add(1),
            Marker::Reserved => {
                let offset = self.position - 1;
                return Err(BatchError::ReservedByte { offset }.into());
            }
            _ => 0,
        })
    }

    fn check_remaining(&self, count: usize) -> Result<(), BatchOrEventError> {
        if count > self.remaining() {
            Err(self.truncated(count))
        } else {
            Ok(())
        }
    }

    #[cold]
    fn truncated(&self, count: usize) -> BatchOrEventError {
        let needed = count.saturating_sub(self.remaining());
        BatchError::Truncated {
            offset: self.position,
            needed,
        }
        .into()
    }
}

/// The name of a marker's type, for error messages.
pub(super) fn name(marker: Marker) -> &'static str {
    match marker {
        Marker::Null => "nil",
        Marker::True | Marker::False => "boolean",
        Marker::FixPos(_) | Marker::FixNeg(_) => "integer",
        Marker::U8 | Marker::U16 | Marker::U32 | Marker::U64 => "integer",
        Marker::I8 | Marker::I16 | Marker::I32 | Marker::I64 => "integer",
        Marker::F32 | Marker::F64 => "float",
        Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => "text",
        Marker::Bin8 | Marker::Bin16 | Marker::Bin32 => "byte string",
        Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => "array",
        Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => "map",
        Marker::Reserved => "reserved byte",
        _ => "extension",
    }
}
