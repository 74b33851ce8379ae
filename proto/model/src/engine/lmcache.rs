//! The chunk hashes of LMCache 0.5.7 inside an engine's process.
//!
//! By default a chunk's hash is Python's `hash((parent, tokens, ()))`. Every step of that function
//! can be undone, so a chunk's hash and tokens reveal its parent. Python reduces an integer before
//! it mixes it into a tuple's hash, so only the parent's *reduced* hash comes back.

use super::python::{MODULUS, first_of_tuple, hash_of_tokens, int};
use crate::{EngineHash, TokenId};

/// Python's `hash()` of the number: its sign, and its remainder by 2^61 - 1.
#[must_use]
pub fn reduced_hash(hash: EngineHash) -> EngineHash {
    EngineHash(int(hash.0 as i64) as u64)
}

/// The given hash, and those further from zero that have the same reduced hash.
pub fn unreduced_hashes(hash: EngineHash) -> impl Iterator<Item = EngineHash> {
    let first = hash.0 as i64;
    let step = MODULUS as i64 * if first < 0 { -1 } else { 1 };
    std::iter::successors(Some(first), move |last| last.checked_add(step))
        .map(|number| EngineHash(number as u64))
}

/// The reduced hash of a chunk's parent. For a chunk of another hash algorithm, the result is `None`
/// in three cases of four, and otherwise a number that names no chunk.
#[must_use]
pub fn parent_of_chunk(hash: EngineHash, tokens: &[TokenId]) -> Option<EngineHash> {
    let others = [hash_of_tokens(tokens).0, hash_of_tokens(&[]).0];
    let parent = EngineHash(first_of_tuple(hash.0, &others));
    (reduced_hash(parent) == parent).then_some(parent)
}
