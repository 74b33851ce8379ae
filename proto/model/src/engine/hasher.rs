//! Computes an engine's block hashes under its hash rules.

use xxhash_rust::xxh3::xxh3_128;

use super::cbor::CborEncoder;
use super::digest::sha256;
use super::pickle::{MemoizedText, PickleEncoder};
use super::python::{HashSecret, PythonHasher};
use super::sink::Value;
use super::tuple::{BlockHashTuple, ExtraKeyEncoding, ParentHashEncoding, Text};
use super::{BlockHashExtras, EngineDigest, HashAlgorithm, HashRules, HashRulesError};
use super::{LoraKey, LoraKeyError};
use crate::{EngineHash, Lora, MultimodalKeyForm, TokenId};

/// Reproduces the block hashes of engines that share one set of [`HashRules`].
#[derive(Debug, Clone)]
pub struct EngineHasher {
    rules: HashRules,
    parent_rule: ParentHashEncoding,
    key_rule: ExtraKeyEncoding,
    secret: HashSecret,
    none_hash: EngineDigest,
}

impl EngineHasher {
    /// Checks the rules and computes the root's hash from them.
    pub fn new(rules: HashRules) -> Result<Self, HashRulesError> {
        rules.check()?;
        let mut hasher = Self {
            parent_rule: rules.parent_rule(),
            key_rule: rules.key_rule(),
            secret: secret(&rules)?,
            none_hash: EngineDigest::from_u64(0),
            rules,
        };

        let algorithm = if hasher.rules.root_is_sha256() {
            HashAlgorithm::Sha256
        } else {
            hasher.rules.algorithm
        };
        let text = Text(hasher.rules.root_text());
        hasher.none_hash = hasher.digest(algorithm, &mut EncodingBuffers::default(), &text);
        Ok(hasher)
    }

    #[must_use]
    pub fn rules(&self) -> &HashRules {
        &self.rules
    }

    /// The parent of the first block: vLLM's `NONE_HASH`.
    #[must_use]
    pub fn none_hash(&self) -> EngineDigest {
        self.none_hash
    }

    /// How the engine names multimodal items in extra keys.
    #[must_use]
    pub fn item_form(&self) -> MultimodalKeyForm {
        match self.key_rule {
            ExtraKeyEncoding::Identifier => MultimodalKeyForm::Identifier,
            ExtraKeyEncoding::IdentifierOffset | ExtraKeyEncoding::Tagged => {
                MultimodalKeyForm::IdentifierOffset
            }
        }
    }

    /// How many tokens after a block are hashed with it.
    #[must_use]
    pub fn lookahead_tokens(&self) -> usize {
        self.rules.lookahead_tokens as usize
    }

    /// The adapter in the form that this version hashes.
    pub fn lora_key<'a>(&self, lora: &'a Lora) -> Result<LoraKey<'a>, LoraKeyError> {
        self.rules.lora_key(lora)
    }

    #[must_use]
    pub fn root(&self) -> EngineChainHasher<'_> {
        EngineChainHasher::new(self, self.none_hash)
    }

    /// A chain that continues after a block known by its event's hash. `None` except for `builtin`
    /// and `sha256_cbor_64bit`: all others chain more bytes than events carry.
    #[must_use]
    pub fn after_published(&self, parent: EngineHash) -> Option<EngineChainHasher<'_>> {
        match self.rules.algorithm {
            HashAlgorithm::Builtin | HashAlgorithm::Sha256Cbor64 => Some(EngineChainHasher::new(
                self,
                EngineDigest::from_u64(parent.0),
            )),
            _ => None,
        }
    }

    /// A chain that continues after a block whose whole digest is known, from
    /// [`EngineChainHasher::digest`] or from an engine that publishes bytes. `None` if the digest's
    /// length is wrong for the algorithm.
    #[must_use]
    pub fn after_digest(&self, parent: EngineDigest) -> Option<EngineChainHasher<'_>> {
        (parent.as_bytes().len() == self.digest_length())
            .then(|| EngineChainHasher::new(self, parent))
    }

    /// Bytes in a block's digest.
    fn digest_length(&self) -> usize {
        match self.rules.algorithm {
            HashAlgorithm::Builtin | HashAlgorithm::Sha256Cbor64 => 8,
            HashAlgorithm::Sha256 | HashAlgorithm::Sha256Cbor => 32,
            HashAlgorithm::Xxhash | HashAlgorithm::XxhashCbor => 16,
        }
    }

    pub(super) fn block(
        &self,
        scratch: &mut EncodingBuffers,
        parent: &EngineDigest,
        tokens: &[TokenId],
        extras: &BlockHashExtras<'_>,
    ) -> EngineDigest {
        let block = BlockHashTuple {
            parent_rule: self.parent_rule,
            parent,
            tokens,
            key_rule: self.key_rule,
            extras,
        };
        self.digest(self.rules.algorithm, scratch, &block)
    }

    /// Encodes the value as the algorithm does, and then hashes the bytes. `builtin` hashes the
    /// value directly.
    fn digest(
        &self,
        algorithm: HashAlgorithm,
        scratch: &mut EncodingBuffers,
        value: &impl Value,
    ) -> EngineDigest {
        match algorithm {
            HashAlgorithm::Builtin => {
                let mut python = PythonHasher::begin(self.secret, &mut scratch.open);
                value.write(&mut python);
                return EngineDigest::from_u64(python.finish() as u64);
            }
            HashAlgorithm::Sha256 | HashAlgorithm::Xxhash => {
                let mut pickle = PickleEncoder::begin(&mut scratch.bytes, &mut scratch.texts);
                value.write(&mut pickle);
                pickle.finish();
            }
            _ => {
                scratch.bytes.clear();
                value.write(&mut CborEncoder {
                    buffer: &mut scratch.bytes,
                });
            }
        }

        match algorithm {
            HashAlgorithm::Xxhash | HashAlgorithm::XxhashCbor => {
                EngineDigest::from_u128(xxh3_128(&scratch.bytes))
            }
            HashAlgorithm::Sha256Cbor64 => {
                let digest = EngineDigest::from_sha256(sha256(&mut scratch.bytes));
                EngineDigest::from_u64(digest.hash().0)
            }
            _ => EngineDigest::from_sha256(sha256(&mut scratch.bytes)),
        }
    }
}

/// The key of Python's text hashes, which only `builtin` needs.
fn secret(rules: &HashRules) -> Result<HashSecret, HashRulesError> {
    match (&rules.seed, rules.algorithm) {
        (Some(seed), HashAlgorithm::Builtin) => match seed.parse() {
            Ok(number) => Ok(HashSecret::from_seed(number)),
            Err(_) => Err(HashRulesError::UnusableSeed {
                seed: seed.chars().take(64).collect(),
            }),
        },
        _ => Ok(HashSecret::from_seed(0)),
    }
}

/// Folds blocks into the engine's hashes, first block first.
///
/// Reuses its buffers: after the first block, pushing allocates nothing.
#[derive(Debug, Clone)]
pub struct EngineChainHasher<'h> {
    hasher: &'h EngineHasher,
    parent: EngineDigest,
    scratch: EncodingBuffers,
}

/// Buffers of the encodings.
#[derive(Debug, Clone, Default)]
pub(super) struct EncodingBuffers {
    pub(super) bytes: Vec<u8>,
    pub(super) texts: Vec<MemoizedText>,
    pub(super) open: Vec<u64>,
}

impl<'h> EngineChainHasher<'h> {
    pub(super) fn new(hasher: &'h EngineHasher, parent: EngineDigest) -> Self {
        Self {
            hasher,
            parent,
            scratch: EncodingBuffers::default(),
        }
    }

    /// Adds one full block and returns its hash as events carry it.
    pub fn push(&mut self, tokens: &[TokenId], extras: &BlockHashExtras<'_>) -> EngineHash {
        self.parent = self
            .hasher
            .block(&mut self.scratch, &self.parent, tokens, extras);
        self.parent.hash()
    }

    /// What the chain would give for a block, without adding it.
    pub fn peek(&mut self, tokens: &[TokenId], extras: &BlockHashExtras<'_>) -> EngineHash {
        self.hasher
            .block(&mut self.scratch, &self.parent, tokens, extras)
            .hash()
    }

    /// The last block's whole digest, or the root's before the first block.
    #[must_use]
    pub fn digest(&self) -> EngineDigest {
        self.parent
    }
}
