//! Hashes on which all pickers agree. Each kind has a type, so that one cannot be taken for another.

use std::hash::{DefaultHasher, Hash, Hasher};

/// Has no random keys, so every picker of one build gets the same value. Use it where pickers must
/// break a tie alike, and not to defend a table against chosen keys.
pub fn stable_hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Equal for the clients that have one tenant's share and limit in flow control.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TenantHash(pub u64);

/// Equal for groups of the same engines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct EnginesHash(pub(crate) u64);

impl EnginesHash {
    /// No engine of this cluster was found, or none was looked for.
    pub(crate) const NONE: Self = Self(0);
}

/// Equal for requests with the same requirements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct RequirementsHash(pub(crate) u64);

/// Equal for all tries of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct RetriedRequestHash(pub(crate) u64);

/// Equal for the multimodal items of one tenant that have the same `uuid`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct MultimodalItemHash(pub(crate) u64);
