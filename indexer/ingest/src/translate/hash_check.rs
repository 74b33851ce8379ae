//! Recomputes an engine's hashes by the configured rules.
//!
//! A wrong hash seed, algorithm or block size makes every lookup miss without any other sign.

use std::collections::HashMap;
use std::sync::Arc;

use proto_model::engine::{BlockHashExtras, EngineChainHasher, EngineDigest, EngineHasher};
use proto_model::{EngineHash, ExtraKey, FIRST_MEDIA_TOKEN, Lora, event_extras};

use crate::decode::BlockStored;

/// How many mismatches without a single match can still be blamed on hidden extra keys.
const HIDDEN_MISMATCHES: u64 = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HashVerdict {
    Match,
    /// The rules give this hash instead.
    Mismatch(EngineHash),
    /// The parent's digest, the adapter, the block's multimodal items or the tokens after it are
    /// not known.
    Unknown,
}

/// Recomputes one publisher's hashes.
#[derive(Debug)]
pub(super) struct EngineHashVerifier {
    hasher: Arc<EngineHasher>,
    digests: DigestCache,
    all: CheckCounts,
    /// Counts of first blocks only. If chains continue from published hashes, later blocks match
    /// whatever the seed is.
    first: CheckCounts,
}

#[derive(Debug, Default)]
struct CheckCounts {
    matched: u64,
    mismatched: u64,
}

impl CheckCounts {
    fn add(&mut self, matches: bool) {
        if matches {
            self.matched += 1;
        } else {
            self.mismatched += 1;
        }
    }

    fn never_matched(&self) -> bool {
        self.matched == 0 && self.mismatched >= HIDDEN_MISMATCHES
    }
}

impl EngineHashVerifier {
    pub(super) fn new(hasher: Arc<EngineHasher>, digests: usize) -> Self {
        Self {
            hasher,
            digests: DigestCache::new(digests),
            all: CheckCounts::default(),
            first: CheckCounts::default(),
        }
    }

    /// Whether nothing has ever matched. Mismatches without published extra keys then mean wrong
    /// settings, because it is unlikely that every request has a salt.
    pub(super) fn never_matched(&self) -> bool {
        self.all.never_matched() || self.first.never_matched()
    }

    /// Whether a first block's hash has matched, which proves the seed.
    pub(super) fn seed_is_proven(&self) -> bool {
        self.first.matched > 0
    }

    /// One verdict per block; empty if the event's blocks and tokens disagree.
    pub(super) fn check(&mut self, event: &BlockStored, lora: Option<&Lora>) -> Vec<HashVerdict> {
        let Some(chunks) = event.chunks() else {
            return Vec::new();
        };
        let hasher = Arc::clone(&self.hasher);
        let Ok(lora_key) = lora.map(|lora| hasher.lora_key(lora)).transpose() else {
            return vec![HashVerdict::Unknown; chunks.len()];
        };

        let mut chain = match event.parent_block_hash {
            None => Some(hasher.root()),
            Some(parent) => self.chain_after(&hasher, parent),
        };
        let mut keys = Vec::new();
        let mut verdicts = Vec::with_capacity(chunks.len());
        for chunk in chunks {
            let hash = chunk.hash;
            // Without the right tokens after a block, neither its hash nor a later one is known.
            // The engine has hashed the ids of multimodal items in their full width.
            let mut tokens = chunk.tokens.iter().chain(chunk.lookahead);
            if chunk.lookahead.len() != hasher.lookahead_tokens()
                || tokens.any(|token| *token >= FIRST_MEDIA_TOKEN)
            {
                chain = None;
            }
            let Some(current) = &mut chain else {
                verdicts.push(HashVerdict::Unknown);
                continue;
            };

            // Events put the adapter first among the extra keys, but the hasher adds it itself.
            let own = event_extras(chunk.extras, lora.map(|lora| lora.name.as_str()));
            keys.clear();
            keys.extend(own.iter().map(ExtraKey::borrowed));
            let extras = BlockHashExtras {
                lora: lora_key,
                keys: &keys,
                lookahead: chunk.lookahead,
            };
            let computed = current.push(chunk.tokens, &extras);

            self.all.add(computed == hash);
            if event.parent_block_hash.is_none() && verdicts.is_empty() {
                self.first.add(computed == hash);
            }

            if computed == hash {
                self.digests.insert(hash, current.digest());
                verdicts.push(HashVerdict::Match);
            } else {
                verdicts.push(HashVerdict::Mismatch(computed));
                chain = hasher.after_published(hash);
            }
        }
        verdicts
    }

    fn chain_after<'a>(
        &mut self,
        hasher: &'a EngineHasher,
        parent: EngineHash,
    ) -> Option<EngineChainHasher<'a>> {
        let published = hasher.after_published(parent);
        published.or_else(|| hasher.after_digest(self.digests.get(parent)?))
    }
}

/// Full digests of recent blocks, because events carry only the last eight bytes. The cache has two
/// generations and drops the older one as a whole, so digests in use survive without an LRU list.
#[derive(Debug)]
struct DigestCache {
    generation: usize,
    young: HashMap<EngineHash, EngineDigest>,
    old: HashMap<EngineHash, EngineDigest>,
}

impl DigestCache {
    /// Keeps at most `limit` digests.
    fn new(limit: usize) -> Self {
        Self {
            generation: limit.div_ceil(2),
            young: HashMap::new(),
            old: HashMap::new(),
        }
    }

    fn get(&mut self, hash: EngineHash) -> Option<EngineDigest> {
        if let Some(digest) = self.young.get(&hash) {
            return Some(*digest);
        }
        let digest = self.old.remove(&hash)?;
        self.insert(hash, digest);
        Some(digest)
    }

    fn insert(&mut self, hash: EngineHash, digest: EngineDigest) {
        if self.young.len() >= self.generation {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(hash, digest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_cache_is_bounded_and_keeps_recently_used_entries() {
        let digest = EngineDigest::new(&[7; 32]).unwrap();
        let mut cache = DigestCache::new(8);
        cache.insert(EngineHash(0), digest);
        for number in 1..100 {
            cache.insert(EngineHash(number), digest);
            assert_eq!(cache.get(EngineHash(0)), Some(digest));
            assert!(cache.young.len() + cache.old.len() <= 8);
        }
        assert_eq!(cache.get(EngineHash(1)), None);
    }
}
