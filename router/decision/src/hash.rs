use std::hash::{DefaultHasher, Hash, Hasher};

/// The same on every picker, unlike a hash with random keys.
pub fn hash_of(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
