use std::hash::{DefaultHasher, Hash, Hasher};

/// The same on every picker, unlike a hash with random keys.
pub fn stable_hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
