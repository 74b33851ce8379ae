//! The engines' own block hashes, reproduced for profile `engine` and for [linking](crate::linking).
//! SGLang's are in `sglang`, LMCache's in `lmcache`, and all other modules are about vLLM's.
//!
//! vLLM hashes a block as `H((parent, tokens, extra))`: a Python tuple of the parent's hash, the
//! block's token ids, and `None` or a tuple of extra keys. Algorithms differ only in the tuple's
//! encoding (CBOR, pickle, or Python's `hash()`) and in the digest. Versions differ in the root's
//! "parent" and in the form of the extra keys. So there is one description of the tuple (`tuple`),
//! one `sink` per encoding, and one table of versions (`rules`).
//!
//! The parent of the first block is the hash of `PYTHONHASHSEED`, by the chosen algorithm (0.9:
//! always SHA-256). Without that variable the root is random and the rules are refused, except that
//! the SHA-256 algorithms hash `vllm-none-hash` from 0.29 on.
//!
//! | vLLM | adapter | item | salt | embeddings |
//! |---|---|---|---|---|
//! | 0.9 to 0.11.0 | number | identifier | text | |
//! | 0.11.1 to 0.18 | name | identifier | text | bytes |
//! | 0.19 to 0.30 | name | `(identifier, offset)` | text | bytes |
//! | from 0.31 | `("lora", name, path)` | `("mm", identifier, offset)` | `("cache_salt", text)` | `("prompt_embeds", bytes)` |
//!
//! Events carry extra keys without tags. A chain can be continued from an event only if the event
//! has the whole chained value: always with `builtin` and `sha256_cbor_64bit`, and from 0.10.2 on if
//! events carry bytes.
//!
//! - Lookahead follows vLLM's source: `(extra over the block and the next tokens, next tokens...)`.
//! - Up to 0.18 vLLM also counts an item in the block that begins at the item's end, but only if
//!   generated tokens complete that block. Keys follow the prompt's rule, as the engine's lookups do.
//! - Items must be sorted by offset, because vLLM hashes them in the order in which it meets them.

mod algorithm;
mod cbor;
mod digest;
mod hasher;
pub mod lmcache;
mod pickle;
mod python;
mod rules;
pub mod sglang;
mod sink;
mod tuple;
mod version;

pub use algorithm::HashAlgorithm;
pub use digest::EngineDigest;
pub use hasher::{EngineChainHasher, EngineHasher};
pub use python::hash_of_tokens;
pub use rules::{HashRules, HashRulesError};
pub use tuple::{BlockHashExtras, LoraKey, LoraKeyError};
pub use version::{EngineVersion, EngineVersionError};
