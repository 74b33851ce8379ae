//! An engine's full hash of a block, which goes into the next block's hash. KV events may carry only
//! a part of it.

use std::fmt;

use sha2::block_api::compress256;

use crate::EngineHash;

/// Longest digest of any algorithm, in bytes.
const MAX_BYTES: usize = 32;

/// The value that the engine chains: the digest's bytes, or the big-endian
/// bytes of the number (8 for `builtin` and `sha256_cbor_64bit`, 32 where
/// SHA-256 is chained as a number).
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct EngineDigest {
    bytes: [u8; MAX_BYTES],
    length: u8,
}

impl EngineDigest {
    /// From 1 to 32 bytes; `None` for any other length.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() || bytes.len() > MAX_BYTES {
            return None;
        }

        let mut digest = Self {
            bytes: [0; MAX_BYTES],
            length: u8::try_from(bytes.len()).ok()?,
        };
        digest.bytes[..bytes.len()].copy_from_slice(bytes);
        Some(digest)
    }

    pub(super) fn from_u64(number: u64) -> Self {
        let mut bytes = [0; MAX_BYTES];
        bytes[..8].copy_from_slice(&number.to_be_bytes());
        Self { bytes, length: 8 }
    }

    /// A 128-bit number in the canonical byte order of XXH3-128.
    pub(super) fn from_u128(number: u128) -> Self {
        let mut bytes = [0; MAX_BYTES];
        bytes[..16].copy_from_slice(&number.to_be_bytes());
        Self { bytes, length: 16 }
    }

    pub(super) fn from_sha256(bytes: [u8; MAX_BYTES]) -> Self {
        Self { bytes, length: 32 }
    }

    /// The bytes, most significant first.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }

    /// The value as events carry it: the last eight bytes, big-endian.
    #[must_use]
    pub fn hash(&self) -> EngineHash {
        EngineHash::from_digest(self.as_bytes())
    }
}

impl fmt::Debug for EngineDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EngineDigest(")?;
        for byte in self.as_bytes() {
            write!(f, "{byte:02x}")?;
        }
        f.write_str(")")
    }
}

/// Bytes that are compressed at a time.
const BLOCK: usize = 64;

/// The state before the first block (FIPS 180-4, section 5.3.3).
const INITIAL: [u32; 8] = [
    0x6a09_e667,
    0xbb67_ae85,
    0x3c6e_f372,
    0xa54f_f53a,
    0x510e_527f,
    0x9b05_688c,
    0x1f83_d9ab,
    0x5be0_cd19,
];

/// SHA-256 of the buffer, which is left padded (FIPS 180-4, section 5.1.1).
///
/// The message is padded and compressed in place. Messages are short, about 80 bytes, and a
/// streaming hasher would spend much of its time on its own buffer.
pub(super) fn sha256(message: &mut Vec<u8>) -> [u8; 32] {
    let bits = message.len() as u64 * 8;
    message.push(0x80);
    let length = (message.len() + size_of::<u64>()).next_multiple_of(BLOCK);
    message.resize(length - size_of::<u64>(), 0);
    message.extend_from_slice(&bits.to_be_bytes());

    let (blocks, rest) = message.as_chunks::<BLOCK>();
    debug_assert!(rest.is_empty(), "the message is padded to whole blocks");
    let mut state = INITIAL;
    compress256(&mut state, blocks);

    let mut digest = [0; 32];
    for (bytes, word) in digest.as_chunks_mut::<4>().0.iter_mut().zip(state) {
        *bytes = word.to_be_bytes();
    }
    digest
}

#[cfg(test)]
mod tests {
    use sha2::{Digest, Sha256};

    use super::*;

    #[test]
    fn sha256_matches_reference_at_every_length() {
        let bytes: Vec<u8> = (0..=255).cycle().take(400).collect();
        for length in 0..bytes.len() {
            let expected: [u8; 32] = Sha256::digest(&bytes[..length]).into();
            assert_eq!(sha256(&mut bytes[..length].to_vec()), expected, "{length}");
        }
    }
}
