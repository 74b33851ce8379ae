//! Pickle protocol 5 of one value, as CPython's C pickler writes it.
//!
//! Every `str`, `bytes` and non-empty tuple enters the memo, and a repeated *object* is written as
//! a reference. Object identity is not visible from outside, so equal texts are assumed to be one
//! object. That holds in vLLM for its literal tags and for an image that occurs twice in a block.
//!
//! Limit: CPython splits a payload of 64 KiB or more into several frames, and this encoder does
//! not, so the hashes differ. That takes a block of more than 13,000 tokens, or a very long salt.

use super::sink::{EncodedNumber, PythonValueSink, append_packed, as_u64, significant};
use crate::TokenId;

const HEADER: [u8; 3] = [0x80, 0x05, 0x95];
const FRAME_LENGTH: std::ops::Range<usize> = 3..11;

// The opcodes, by their names in Python's `pickletools`.
const MARK: u8 = b'(';
const EMPTY_TUPLE: u8 = b')';
const TUPLE: u8 = b't';
const SHORT_TUPLES: [u8; 3] = [0x85, 0x86, 0x87];
const MEMOIZE: u8 = 0x94;
const NONE: u8 = b'N';
const STOP: u8 = b'.';
const BININT: u8 = b'J';
const BININT1: u8 = b'K';
const BININT2: u8 = b'M';
const LONG1: u8 = 0x8a;
const BINGET: u8 = b'h';
const LONG_BINGET: u8 = b'j';
const SHORT_BINUNICODE: u8 = 0x8c;
const BINUNICODE: u8 = b'X';
const SHORT_BINBYTES: u8 = b'C';
const BINBYTES: u8 = b'B';

/// A memoised text: its range in the buffer and its memo index.
#[derive(Debug, Clone, Copy)]
pub(super) struct MemoizedText {
    start: usize,
    end: usize,
    index: u32,
}

/// Appends to buffers that the caller reuses from block to block.
pub(super) struct PickleEncoder<'a> {
    buffer: &'a mut Vec<u8>,
    texts: &'a mut Vec<MemoizedText>,
    memoized: u32,
}

impl<'a> PickleEncoder<'a> {
    /// Begins a pickle; both buffers are emptied.
    pub(super) fn begin(buffer: &'a mut Vec<u8>, texts: &'a mut Vec<MemoizedText>) -> Self {
        buffer.clear();
        texts.clear();
        buffer.extend_from_slice(&HEADER);
        buffer.extend_from_slice(&[0; 8]);
        Self {
            buffer,
            texts,
            memoized: 0,
        }
    }

    /// Ends the pickle: the buffer then holds all of it.
    pub(super) fn finish(self) {
        self.buffer.push(STOP);
        let length = (self.buffer.len() - FRAME_LENGTH.end) as u64;
        self.buffer[FRAME_LENGTH].copy_from_slice(&length.to_le_bytes());
    }

    fn memoize(&mut self) -> u32 {
        self.buffer.push(MEMOIZE);
        self.memoized += 1;
        self.memoized - 1
    }

    fn length_prefixed(&mut self, short: u8, long: u8, content: &[u8]) {
        if let Ok(length) = u8::try_from(content.len()) {
            self.buffer.extend_from_slice(&[short, length]);
        } else {
            let length = u32::try_from(content.len()).unwrap_or(u32::MAX);
            self.buffer.push(long);
            self.buffer.extend_from_slice(&length.to_le_bytes());
        }
        self.buffer.extend_from_slice(content);
    }

    fn memo_get(&mut self, index: u32) {
        if let Ok(index) = u8::try_from(index) {
            self.buffer.extend_from_slice(&[BINGET, index]);
        } else {
            self.buffer.push(LONG_BINGET);
            self.buffer.extend_from_slice(&index.to_le_bytes());
        }
    }

    /// `LONG1`: little-endian two's complement of a non-negative number.
    fn long(&mut self, digits: &[u8]) {
        // A highest bit of 1 would make the number negative, so a zero byte follows it.
        let sign_bytes = usize::from(digits.first().is_some_and(|byte| *byte >= 0x80));
        let length = u8::try_from(digits.len() + sign_bytes).unwrap_or(u8::MAX);

        self.buffer.extend_from_slice(&[LONG1, length]);
        self.buffer.extend(digits.iter().rev());
        self.buffer.extend(std::iter::repeat_n(0, sign_bytes));
    }

    /// `LONG1` of a negative number, with only as many bytes as keep the sign.
    fn negative_long(&mut self, value: i64) {
        let bytes = value.to_le_bytes();
        let mut length = bytes.len();
        while length > 1 && bytes[length - 1] == 0xff && bytes[length - 2] >= 0x80 {
            length -= 1;
        }

        self.buffer.extend_from_slice(&[LONG1, length as u8]);
        self.buffer.extend_from_slice(&bytes[..length]);
    }
}

/// `BININT1`, `BININT2` or `BININT`: one, two or four bytes, the lowest first.
#[inline]
fn pack_int(value: TokenId) -> EncodedNumber {
    // The length is arithmetic on 0 and 1, because a processor cannot predict a branch on the size
    // of a token id.
    let needs_two = u32::from(value >= 0x100);
    let needs_four = u32::from(value >= 0x1_0000);
    let opcode = match (needs_two, needs_four) {
        (_, 1) => BININT,
        (1, _) => BININT2,
        _ => BININT1,
    };

    EncodedNumber {
        bytes: u64::from(opcode) | u64::from(value) << 8,
        length: (2 + needs_two + 2 * needs_four) as usize,
    }
}

impl PythonValueSink for PickleEncoder<'_> {
    fn open(&mut self, length: usize) {
        if length > 3 {
            self.buffer.push(MARK);
        }
    }

    fn close(&mut self, length: usize) {
        if length == 0 {
            self.buffer.push(EMPTY_TUPLE);
            return;
        }

        let opcode = SHORT_TUPLES.get(length - 1).copied().unwrap_or(TUPLE);
        self.buffer.push(opcode);
        self.memoize();
    }

    fn none(&mut self) {
        self.buffer.push(NONE);
    }

    fn int(&mut self, value: i64) {
        if let Ok(byte) = u8::try_from(value) {
            self.buffer.extend_from_slice(&[BININT1, byte]);
        } else if let Ok(short) = u16::try_from(value) {
            self.buffer.push(BININT2);
            self.buffer.extend_from_slice(&short.to_le_bytes());
        } else if let Ok(int) = i32::try_from(value) {
            self.buffer.push(BININT);
            self.buffer.extend_from_slice(&int.to_le_bytes());
        } else if value >= 0 {
            self.long(significant(&value.to_be_bytes()));
        } else {
            self.negative_long(value);
        }
    }

    fn tokens(&mut self, tokens: &[TokenId]) {
        let bits = tokens.iter().fold(0, |bits, token| bits | token);
        // Ids beyond `i32` need `LONG1`. No real vocabulary is that large.
        if i32::try_from(bits).is_err() {
            tokens.iter().for_each(|token| self.int(i64::from(*token)));
        } else {
            append_packed(self.buffer, tokens, pack_int);
        }
    }

    fn natural(&mut self, big_endian: &[u8]) {
        match as_u64(big_endian).map(i64::try_from) {
            Some(Ok(value)) => self.int(value),
            _ => self.long(significant(big_endian)),
        }
    }

    fn text(&mut self, text: &str) {
        let same = |memo: &&MemoizedText| &self.buffer[memo.start..memo.end] == text.as_bytes();
        if let Some(index) = self.texts.iter().find(same).map(|memo| memo.index) {
            self.memo_get(index);
            return;
        }

        self.length_prefixed(SHORT_BINUNICODE, BINUNICODE, text.as_bytes());
        let end = self.buffer.len();
        let index = self.memoize();
        self.texts.push(MemoizedText {
            start: end - text.len(),
            end,
            index,
        });
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.length_prefixed(SHORT_BINBYTES, BINBYTES, bytes);
        self.memoize();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::sink::testing::{Py, write};

    fn pickled(value: &Py) -> String {
        let (mut buffer, mut texts) = (vec![1], Vec::new());
        let mut pickle = PickleEncoder::begin(&mut buffer, &mut texts);
        write(&mut pickle, value);
        pickle.finish();
        hex::encode(buffer)
    }

    /// Written down from CPython 3.12.1, `pickle.dumps(value, 5).hex()`.
    #[test]
    fn pickle_encoding_matches_cpython() {
        use Py::{Bytes, Int, Natural, None, Text, Tuple};
        let text = |text: &str| Text(text.to_owned());
        let ints = |ints: &[i64]| Tuple(ints.iter().map(|int| Int(*int)).collect());
        let mut big = vec![0x80];
        big.extend([0; 30]);
        big.push(7);

        let cases = [
            (
                Tuple(vec![
                    Bytes(b"pp".to_vec()),
                    ints(&[1]),
                    Tuple(vec![text("x"), text("ababab"), text("ababab")]),
                ]),
                "8005951d0000000000000043027070944b0185948c0178948c06616261626162946803879487942e",
            ),
            (
                Tuple(vec![
                    Bytes(b"p".to_vec()),
                    ints(&[1, 2, 3, 4]),
                    Tuple(vec![
                        Tuple(vec![text("mm"), text("y"), Int(-3)]),
                        Tuple(vec![text("mm"), text("z"), Int(70_000)]),
                    ]),
                ]),
                "800595310000000000000043017094284b014b024b034b0474948c026d6d948c0179944afdffffff87\
                 9468028c017a944a701101008794869487942e",
            ),
            (
                Tuple(vec![
                    Natural(big),
                    ints(&[
                        255,
                        256,
                        65_535,
                        65_536,
                        (1 << 31) - 1,
                        1 << 31,
                        (1 << 32) - 1,
                    ]),
                    None,
                ]),
                "8005954a000000000000008a2107000000000000000000000000000000000000000000000000000000\
                 0000008000284bff4d00014dffff4a000001004affffff7f8a0500000080008a05ffffffff0074944e\
                 87942e",
            ),
            (
                Tuple(vec![
                    Int(-5),
                    ints(&[-(1 << 31), -(1 << 31) - 1, -(1 << 39), -(1 << 39) - 1]),
                    None,
                ]),
                "80059527000000000000004afbffffff284a000000808a05ffffff7fff8a0500000000808a06ffffff\
                 ff7fff74944e87942e",
            ),
            (Tuple(vec![]), "8005292e"),
        ];

        for (value, expected) in cases {
            // Python frames only payloads of four bytes or more; every block is longer.
            let found = pickled(&value).replace("95020000000000000029", "29");
            assert_eq!(found, expected, "{value:?}");
        }
    }

    #[test]
    fn pickle_bulk_token_encoding_matches_single_integers() {
        let small: Vec<u32> = vec![0, 255, 256, 65_535, 65_536, (1 << 31) - 1];
        let large = [small.as_slice(), &[1 << 31, u32::MAX]].concat();

        for tokens in [small, large, Vec::new()] {
            let write = |each: bool| {
                let (mut buffer, mut texts) = (Vec::new(), Vec::new());
                let mut pickle = PickleEncoder::begin(&mut buffer, &mut texts);
                match each {
                    true => tokens.iter().for_each(|id| pickle.int(i64::from(*id))),
                    false => pickle.tokens(&tokens),
                }
                pickle.finish();
                hex::encode(buffer)
            };

            assert_eq!(write(false), write(true), "{tokens:?}");
        }
    }

    #[test]
    fn pickle_encodes_long_strings_and_bytes_with_four_byte_lengths() {
        let value = Py::Tuple(vec![
            Py::Bytes(vec![b'q'; 300]),
            Py::Tuple(vec![Py::Text("s".repeat(256)), Py::Text("é".to_owned())]),
            Py::Bytes(Vec::new()),
        ]);

        let expected = format!(
            "80059545020000000000004 22c010000{}945800010000{}948c02c3a994869443009487942e",
            "71".repeat(300),
            "73".repeat(256)
        );
        assert_eq!(pickled(&value), expected.replace(' ', ""));
    }
}
