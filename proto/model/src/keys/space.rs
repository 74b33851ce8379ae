//! A key space is a namespace of block keys. Two blocks can match only if they have the same model,
//! LoRA adapter, block size and way of hashing.

use std::fmt;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{BlockKey, CacheGroup, EngineHash, Rules};

/// Version of the key format, mixed into every scope. A change of any rule in
/// `docs/reference/api/block-keys.md` needs a new number and a new golden file.
pub const KEY_VERSION: u8 = 1;

/// How a model's block keys are derived.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// From the block's token ids and extra keys; no agreement with the engine
    /// is needed.
    #[default]
    Content,
    /// From the engine's own hash, which the scorer reproduces from the prompt.
    Engine,
}

/// What a block depends on besides its own tokens, and whether events carry it.
///
/// This is the last stored field of a space, so variants can be added. The order and fields of the
/// existing ones must not change.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Extras {
    /// Events carry extra keys (vLLM 0.17.1 and later, and SGLang).
    #[default]
    Published,
    /// Events carry none, though salts and items are hashed (older vLLM). Only
    /// the engine's hash tells such a block from a plain one.
    Hidden,
    /// Events carry extra keys, and a block also depends on this many tokens after it, which the
    /// draft model (EAGLE, MTP and the like) has read. The engine reuses the block only if the
    /// prompt continues with the same tokens.
    Lookahead(u8),
    /// The space holds the markers of a KV-cache group instead of blocks. A marker's key is in the
    /// scope of the block that it marks.
    Group(CacheGroup),
    /// The space holds the inner markers of all groups that have its block size.
    Inner {
        /// The size of the index's blocks, from whose keys the markers' keys are chained. It is 0 if
        /// the engine has stored no block of full attention.
        anchor: u32,
        lookahead: u8,
    },
}

impl Extras {
    /// Events carry extra keys, and blocks depend on `lookahead` tokens after them.
    #[must_use]
    pub fn published(lookahead: u8) -> Self {
        match lookahead {
            0 => Self::Published,
            tokens => Self::Lookahead(tokens),
        }
    }
}

/// What two blocks must share before their keys may be compared.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeySpace {
    pub profile: Profile,
    /// The base model's name as requests use it (after aliases are resolved).
    pub model: String,
    /// The LoRA adapter's name, or `#id` where events carry only its number.
    pub lora: Option<String>,
    pub block_size: u32,
    /// What else a block depends on. Only the lookahead is part of the scope: a block without extra
    /// keys has the same key whether or not events carry extra keys.
    pub extras: Extras,
}

impl KeySpace {
    /// The number that separates this space's keys from every other's.
    ///
    /// XXH3-64 with seed [`KEY_VERSION`] over
    /// `profile (1) | block size LE (4) | len(model) LE (4) | model | lora | lookahead`,
    /// where `lora` is nothing, or `01 | len LE (4) | name`, and `lookahead`
    /// nothing, or `02 | tokens (1)`. In profile [`Profile::Engine`] both are part
    /// of the engine's hash already and are left out here.
    #[must_use]
    pub fn scope(&self) -> Scope {
        let mut bytes = Vec::with_capacity(16 + self.model.len());
        bytes.push(match self.profile {
            Profile::Content => 0,
            Profile::Engine => 1,
        });
        bytes.extend_from_slice(&self.block_size.to_le_bytes());
        push_text(&mut bytes, &self.model);

        if self.profile == Profile::Content {
            if let Some(lora) = &self.lora {
                bytes.push(1);
                push_text(&mut bytes, lora);
            }
            if self.lookahead() > 0 {
                bytes.extend_from_slice(&[2, self.lookahead()]);
            }
        }

        Scope(xxh3_64_with_seed(&bytes, u64::from(KEY_VERSION)))
    }

    /// How many following tokens a block depends on.
    #[must_use]
    pub fn lookahead(&self) -> u8 {
        match self.extras {
            Extras::Lookahead(lookahead) | Extras::Inner { lookahead, .. } => lookahead,
            Extras::Published | Extras::Hidden | Extras::Group(_) => 0,
        }
    }

    /// The KV-cache group, if this is a space of markers.
    #[must_use]
    pub fn group(&self) -> Option<CacheGroup> {
        match self.extras {
            Extras::Group(group) => Some(group),
            _ => None,
        }
    }

    /// The size of the index's blocks, if this is a space of inner markers.
    #[must_use]
    pub fn anchor(&self) -> Option<u32> {
        match self.extras {
            Extras::Inner { anchor, .. } => Some(anchor),
            _ => None,
        }
    }

    #[must_use]
    pub fn holds_markers(&self) -> bool {
        matches!(self.extras, Extras::Group(_) | Extras::Inner { .. })
    }

    /// The oldest rules whose stores can keep the space.
    pub(crate) fn rules_needed(&self) -> Rules {
        match self.extras {
            Extras::Published | Extras::Hidden | Extras::Lookahead(_) => Rules::FIRST,
            Extras::Group(group) => group.needs.rules_needed(),
            Extras::Inner { .. } => Rules::FOURTH,
        }
    }
}

pub(crate) fn push_text(bytes: &mut Vec<u8>, text: &str) {
    let length = u32::try_from(text.len()).unwrap_or(u32::MAX);
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(text.as_bytes());
}

/// A key space as one number: `key = chain value XOR scope`.
///
/// The chain value itself does not depend on the space, so a caller that has
/// chain values (another index's rolling hashes, say) needs only one XOR per
/// block to ask in any space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Scope(pub u64);

impl Scope {
    /// The key of a block from its chain value (profile `content`).
    #[must_use]
    pub fn key(self, chain: u64) -> BlockKey {
        BlockKey(chain ^ self.0)
    }

    /// The chain value back from a key: the inverse of [`Scope::key`].
    #[must_use]
    pub fn chain(self, key: BlockKey) -> u64 {
        key.0 ^ self.0
    }

    /// The key of a block from the engine's hash (profile `engine`).
    #[must_use]
    pub fn engine_key(self, hash: EngineHash) -> BlockKey {
        BlockKey(hash.0 ^ self.0)
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Content => "content",
            Self::Engine => "engine",
        })
    }
}
