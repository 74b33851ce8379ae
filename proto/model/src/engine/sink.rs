//! The interface through which the Python tuple that vLLM hashes for a block is written to an
//! encoder: CBOR, pickle, or Python's `hash()`.

use crate::TokenId;

/// Receives a Python value, part by part, and turns it into bytes or a hash.
///
/// A tuple is `open(n)`, its `n` elements, `close(n)`.
pub(super) trait PythonValueSink {
    /// A tuple of `length` elements begins.
    fn open(&mut self, length: usize);
    /// The innermost open tuple, of `length` elements, ends.
    fn close(&mut self, length: usize);
    fn none(&mut self);
    fn int(&mut self, value: i64);
    /// One `int` per token.
    fn tokens(&mut self, tokens: &[TokenId]) {
        tokens.iter().for_each(|token| self.int(i64::from(*token)));
    }
    /// A non-negative `int` of any size, most significant byte first.
    fn natural(&mut self, big_endian: &[u8]);
    fn text(&mut self, text: &str);
    fn bytes(&mut self, bytes: &[u8]);
}

/// A Python value that can be written to a [`PythonValueSink`].
pub(super) trait Value {
    fn write<S: PythonValueSink>(&self, sink: &mut S);
}

/// The number without its leading zeros.
pub(super) fn significant(big_endian: &[u8]) -> &[u8] {
    let zeros = big_endian.iter().take_while(|byte| **byte == 0).count();
    &big_endian[zeros..]
}

/// The number as `u64`, if it fits.
pub(super) fn as_u64(big_endian: &[u8]) -> Option<u64> {
    let digits = significant(big_endian);
    if digits.len() > 8 {
        return None;
    }
    Some(
        digits
            .iter()
            .fold(0, |value, byte| value << 8 | u64::from(*byte)),
    )
}

/// An encoded number: the first `length` bytes of `bytes` in little-endian order. The other bytes
/// are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EncodedNumber {
    pub(super) bytes: u64,
    pub(super) length: usize,
}

/// The longest form of a token id, in bytes.
const LONGEST: usize = 5;

/// Appends the tokens without a branch per token. `pack` encodes one in at most [`LONGEST`] bytes.
#[inline]
pub(super) fn append_packed(
    buffer: &mut Vec<u8>,
    tokens: &[TokenId],
    mut pack: impl FnMut(TokenId) -> EncodedNumber,
) {
    const WORD: usize = size_of::<u64>();
    let mut end = buffer.len();
    // Whole words are written, so the last one needs spare bytes after it.
    buffer.resize(end + tokens.len() * LONGEST + WORD, 0);

    let mut unwritten = &mut buffer[end..];
    for token in tokens {
        let EncodedNumber { bytes, length } = pack(*token);
        debug_assert!(length <= LONGEST, "{length} bytes for {token}");

        // A word of fixed length is a single store. The `resize` above guarantees the space.
        let Some(word) = unwritten.first_chunk_mut::<WORD>() else {
            break;
        };
        *word = bytes.to_le_bytes();
        unwritten = &mut unwritten[length..];
        end += length;
    }

    buffer.truncate(end);
}

/// Python values for the encodings' tests.
#[cfg(test)]
pub(super) mod testing {
    use super::PythonValueSink;

    #[derive(Debug, Clone)]
    pub(in crate::engine) enum Py {
        None,
        Int(i64),
        Natural(Vec<u8>),
        Text(String),
        Bytes(Vec<u8>),
        Tuple(Vec<Py>),
    }

    pub(in crate::engine) fn write<S: PythonValueSink>(sink: &mut S, value: &Py) {
        match value {
            Py::None => sink.none(),
            Py::Int(int) => sink.int(*int),
            Py::Natural(digits) => sink.natural(digits),
            Py::Text(text) => sink.text(text),
            Py::Bytes(bytes) => sink.bytes(bytes),
            Py::Tuple(items) => {
                sink.open(items.len());
                items.iter().for_each(|item| write(sink, item));
                sink.close(items.len());
            }
        }
    }
}
