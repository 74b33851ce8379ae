//! The encoding of log entries as database values.
//!
//! ```text
//!  piece of a log entry  check LE (8) | write LE (8) | index LE (8) | number LE (4) | of LE (4) | bytes
//! ```
//!
//! sled keeps up to about twenty values in one page. It moves a page larger than a quarter of a
//! segment into a file that it never syncs. So records are small enough that twenty of them stay
//! below that size.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::types::{Entry, entry_weight};

/// Longest record, in bytes. sled keeps several hundred pages in memory whatever its cache's size,
/// so records of 24 KiB cost 30 MiB more than those of 12. With sled's own header, a record fits the
/// allocator's blocks of 16 KiB.
pub(super) const RECORD: usize = 16 * 1024 - 64;

pub(super) const CHECK: usize = 8;

/// A checksum. Every kind of record has its own seed, so that kinds cannot be confused.
pub(super) fn checksum(seed: u64, bytes: &[u8]) -> [u8; CHECK] {
    xxh3_64_with_seed(bytes, seed).to_le_bytes()
}

/// The bytes after the checksum, if they match it.
pub(super) fn checked(seed: u64, bytes: &[u8]) -> Option<&[u8]> {
    let (check, rest) = bytes.split_first_chunk::<CHECK>()?;
    (*check == checksum(seed, rest)).then_some(rest)
}

/// Concatenates the parts and prepends their checksum.
pub(super) fn record(seed: u64, parts: &[&[u8]]) -> Vec<u8> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut bytes = Vec::with_capacity(CHECK + length);
    bytes.extend_from_slice(&[0; CHECK]);
    for part in parts {
        bytes.extend_from_slice(part);
    }

    let check = checksum(seed, &bytes[CHECK..]);
    bytes[..CHECK].copy_from_slice(&check);
    bytes
}

const PIECE_SEED: u64 = 0x6b76_7261_7065_6365;
const PIECE_HEADER: usize = 32;

/// Longest entry, 1 GiB: far more than a group of batches may have.
const ENTRY_MAX: usize = 1 << 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LogEntryPiece<'a> {
    pub(super) write: u64,
    pub(super) index: u64,
    /// The piece's position in its entry, from 0.
    pub(super) number: u32,
    pub(super) count: u32,
    pub(super) bytes: &'a [u8],
}

impl<'a> LogEntryPiece<'a> {
    /// `None` if the bytes are damaged.
    pub(super) fn read(bytes: &'a [u8]) -> Option<Self> {
        let rest = checked(PIECE_SEED, bytes)?;
        let (write, rest) = rest.split_first_chunk()?;
        let (index, rest) = rest.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let (count, bytes) = rest.split_first_chunk()?;
        Some(Self {
            write: u64::from_le_bytes(*write),
            index: u64::from_le_bytes(*index),
            number: u32::from_le_bytes(*number),
            count: u32::from_le_bytes(*count),
            bytes,
        })
    }

    pub(super) fn is_placeholder(&self) -> bool {
        self.index == PLACEHOLDER_INDEX
    }
}

/// Beyond the end of every log. Releases without placeholders therefore take one for a piece that
/// was never acknowledged, and remove it.
const PLACEHOLDER_INDEX: u64 = u64::MAX;

/// A piece of no entry, which only occupies a slot.
pub(super) fn placeholder() -> Vec<u8> {
    let index = PLACEHOLDER_INDEX.to_le_bytes();
    record(PIECE_SEED, &[&[0; 8], &index, &[0; 4], &[0; 4]])
}

pub(super) fn encode(entry: &Entry) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::with_capacity(entry_weight(entry));
    postcard::to_extend(entry, &mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() > ENTRY_MAX {
        let length = bytes.len();
        return Err(format!(
            "entry of {length} bytes; at most {ENTRY_MAX} are possible"
        ));
    }
    Ok(bytes)
}

pub(super) fn decode(bytes: &[u8]) -> Result<Entry, String> {
    postcard::from_bytes(bytes).map_err(|error| error.to_string())
}

/// Divides an entry into pieces, in order.
pub(super) fn pieces(write: u64, index: u64, entry: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let chunks = entry.chunks(RECORD - PIECE_HEADER);
    // No entry is empty, and `encode` bounds it: the count fits.
    let count = u32::try_from(chunks.len()).unwrap_or(u32::MAX);

    let write = write.to_le_bytes();
    let index = index.to_le_bytes();
    chunks.zip(0..count).map(move |(bytes, number)| {
        let number = number.to_le_bytes();
        let count = count.to_le_bytes();
        record(PIECE_SEED, &[&write, &index, &number, &count, bytes])
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden;

    #[test]
    fn entry_encoding_matches_format_3() {
        let expected: [&[u8]; 4] = [
            &[3, 2, 5, 0],
            &[&[3, 2, 6, 2], golden::MEMBERSHIP].concat(),
            &[3, 2, 7, 1, 0, 9, 0x80, 8],
            &[3, 2, 8, 1, 1, 2, 3, b'a', b'b', b'c', 0],
        ];
        for (entry, bytes) in golden::entries().into_iter().zip(expected) {
            assert_eq!(encode(&entry).expect("plain data"), bytes);
            assert_eq!(decode(bytes), Ok(entry));
        }
    }

    #[test]
    fn log_record_detects_every_bit_flip_and_truncation() {
        let entry: Vec<u8> = (0..=255).collect();
        let piece = pieces(7, 9, &entry).next().expect("one piece");

        let read = LogEntryPiece::read(&piece).expect("it is whole");
        let seen = (read.write, read.index, read.number, read.count, read.bytes);
        assert_eq!(seen, (7, 9, 0, 1, entry.as_slice()));

        for bit in 0..piece.len() * 8 {
            let mut damaged = piece.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(LogEntryPiece::read(&damaged), None, "bit {bit}");
        }

        for length in 0..piece.len() {
            assert_eq!(
                LogEntryPiece::read(&piece[..length]),
                None,
                "cut at {length}"
            );
        }
    }

    #[test]
    fn large_entry_is_split_into_bounded_records() {
        for length in [
            1,
            RECORD - PIECE_HEADER,
            RECORD - PIECE_HEADER + 1,
            10 * RECORD,
        ] {
            let entry = vec![3; length];
            let pieces: Vec<_> = pieces(1, 1, &entry).collect();

            assert!(pieces.iter().all(|piece| piece.len() <= RECORD));
            let joined: Vec<u8> = pieces
                .iter()
                .flat_map(|piece| LogEntryPiece::read(piece).expect("whole").bytes.to_vec())
                .collect();
            assert_eq!(joined, entry);
        }
    }
}
