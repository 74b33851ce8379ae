//! Decodes varints 64 bytes at a time.
//!
//! In a sequential decoder each number waits for the length of the previous one, which the
//! processor cannot predict when ids have two or three bytes. This decoder finds the last bytes of
//! all numbers in a block at once, as a bit mask, and then decodes the numbers independently.

use crate::prost_internals::decode_varint;

/// Bytes per block.
const BLOCK: usize = 64;

/// The longest varint of the fast path, in bytes: 28 bits, more than any vocabulary needs.
const SHORT: usize = 4;

/// By length, the mask of a number's bytes in the word that starts with the number.
const NUMBER_BYTES: [u32; 8] = [0, 0xff, 0xffff, 0xff_ffff, u32::MAX, 0, 0, 0];

/// Appends the numbers of a run. Returns `None` if the run is malformed, possibly after appending
/// some. A number beyond 32 bits is truncated, as protobuf specifies.
pub(crate) fn append(run: &[u8], ids: &mut Vec<u32>) -> Option<()> {
    ids.reserve(count(run));
    let mut offset = 0;
    let mut numbers = [0; BLOCK];

    // The chunk is longer than a block, so that a whole word can be read at every number.
    while let Some(bytes) = run.get(offset..).and_then(|rest| rest.first_chunk()) {
        match decode_block(bytes, &mut numbers) {
            Some((found, length)) => {
                ids.extend_from_slice(found);
                offset += length;
            }
            None => {
                let end = offset + BLOCK;
                while offset < end {
                    offset += append_one(&run[offset..], ids)?;
                }
            }
        }
    }

    while offset < run.len() {
        offset += append_one(&run[offset..], ids)?;
    }
    Some(())
}

/// How many numbers end in a run: each has one byte without the high bit, its last.
fn count(run: &[u8]) -> usize {
    // A part's sum fits into a byte, so one instruction can count many bytes.
    let parts = run.chunks(255);
    let high_bits = |part: &[u8]| part.iter().map(|byte| byte >> 7).sum::<u8>();
    let continuation_bytes: usize = parts.map(|part| usize::from(high_bits(part))).sum();
    run.len() - continuation_bytes
}

/// Appends the first number, of any length, and returns its length in bytes.
fn append_one(bytes: &[u8], ids: &mut Vec<u32>) -> Option<usize> {
    let mut rest = bytes;
    ids.push(decode_varint(&mut rest).ok()? as u32);
    Some(bytes.len() - rest.len())
}

/// The numbers that end in a block, and their total length in bytes. The block must start with a
/// number. `None` if no number ends there, or one is longer than [`SHORT`].
#[inline]
fn decode_block<'n>(
    block: &[u8; BLOCK + SHORT],
    numbers: &'n mut [u32; BLOCK],
) -> Option<(&'n [u32], usize)> {
    let mut ends = last_bytes(block);
    let mut start = 0;
    let mut count = 0;
    // This value reaches `SHORT` if any number is too long, which spares a branch for each number.
    let mut excess = 0;

    while ends != 0 {
        let end = ends.trailing_zeros() as usize + 1;
        ends &= ends - 1;
        let length = end - start;
        excess |= length - 1;

        // The remainders change no index of a valid block. They spare the bounds checks.
        let bytes = block[start % BLOCK..].first_chunk()?;
        let number = u32::from_le_bytes(*bytes) & NUMBER_BYTES[length % 8];
        // Pack the seven payload bits of each byte, first in pairs, then all four.
        let twos = number & 0x007f_007f | (number & 0x7f00_7f00) >> 1;
        numbers[count % BLOCK] = twos & 0x3fff | twos >> 16 << 14;

        start = end;
        count += 1;
    }

    let found = numbers.get(..count)?;
    (count > 0 && excess < SHORT).then_some((found, start))
}

/// A mask with one bit for each byte of the block that ends a number.
#[inline]
fn last_bytes(block: &[u8]) -> u64 {
    const HIGH: u64 = 0x8080_8080_8080_8080;
    let (words, _) = block[..BLOCK].as_chunks::<8>();
    let bits = words.iter().enumerate().map(|(index, word)| {
        let last = (!u64::from_le_bytes(*word) & HIGH) >> 7;
        // Pack the eight bits into one byte.
        (last.wrapping_mul(0x0102_0408_1020_4080) >> 56) << (8 * index)
    });
    bits.fold(0, |all, bits| all | bits)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::prost_internals::encode_varint;

    fn run(numbers: &[u64]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for number in numbers {
            encode_varint(*number, &mut bytes);
        }
        bytes
    }

    fn one_by_one(mut bytes: &[u8]) -> Option<Vec<u32>> {
        let mut ids = Vec::new();
        while !bytes.is_empty() {
            ids.push(decode_varint(&mut bytes).ok()? as u32);
        }
        Some(ids)
    }

    /// Mostly token ids, occasionally an unrealistically large number.
    fn number() -> impl Strategy<Value = u64> {
        prop_oneof![
            9 => (any::<u32>(), 8..32_u32).prop_map(|(id, shift)| u64::from(id >> shift)),
            1 => (any::<u64>(), 0..64_u32).prop_map(|(id, shift)| id >> shift),
        ]
    }

    proptest! {
        #[test]
        fn bulk_varint_decoder_matches_scalar_decoder(
            numbers in prop::collection::vec(number(), 0..300),
            damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        ) {
            let mut bytes = run(&numbers);
            for (place, byte) in damage {
                if !bytes.is_empty() {
                    let place = place.index(bytes.len());
                    bytes[place] = byte;
                }
            }

            let mut ids = Vec::new();
            let read = append(&bytes, &mut ids).map(|()| ids);
            prop_assert_eq!(read, one_by_one(&bytes));
        }
    }

    #[test]
    fn varints_of_every_length_decode_at_every_offset() {
        for bits in 0..64 {
            for lead in 0..BLOCK {
                let mut numbers = vec![3; lead];
                numbers.extend([1 << bits, (1 << bits) - 1, u64::MAX >> (63 - bits)]);
                numbers.extend(vec![300; BLOCK]);
                let mut ids = Vec::new();
                append(&run(&numbers), &mut ids).expect("well formed");
                let expected: Vec<u32> = numbers.iter().map(|number| *number as u32).collect();
                assert_eq!(ids, expected, "{bits} bits behind {lead} bytes");
            }
        }
    }

    #[test]
    fn unterminated_varint_is_refused() {
        for length in 1..300 {
            assert_eq!(
                append(&vec![0x80; length], &mut Vec::new()),
                None,
                "{length}"
            );
        }
    }
}
