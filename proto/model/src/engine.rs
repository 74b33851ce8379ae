//! Profile `engine`: the engines' own block hashes, reproduced.
//!
//! vLLM hashes a block as `H((parent, tokens, extra))`: a Python tuple of the parent's hash, the
//! block's token ids, and `None` or a tuple of extra keys. Algorithms differ only in the tuple's
//! encoding (CBOR, pickle, or Python's `hash()`) and in the digest. Versions differ in the root's
//! "parent" and in the form of the extra keys. So there is one description of the tuple (`tuple`),
//! one `sink` per encoding, and one table of versions (`rules`).

mod algorithm;
mod cbor;
mod digest;
mod hasher;
mod pickle;
mod python;
mod rules;
mod sink;
mod tuple;
mod version;

pub use algorithm::HashAlgorithm;
pub use digest::EngineDigest;
pub use hasher::{EngineChain, EngineHasher};
pub use python::hash_of_tokens;
pub use rules::{HashRules, HashRulesError};
pub use tuple::{EngineExtras, LoraKey, LoraKeyError};
pub use version::{EngineVersion, EngineVersionError};
