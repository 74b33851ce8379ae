//! A hash on which all pickers agree.

use std::hash::{DefaultHasher, Hash, Hasher};

/// Has no random keys, so every picker of one build gets the same value. Use it where pickers must
/// break a tie alike, and not to defend a table against chosen keys.
pub fn stable_hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
