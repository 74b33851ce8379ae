//! The token ids of text segments, for all models of a library.
//!
//! A conversation's next turn begins with the text of the previous turn. A text is therefore cut into
//! segments before added tokens, where the ids do not depend on the surrounding text.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use proto_model::CacheSalt;
use quick_cache::sync::Cache;
use quick_cache::{DefaultHashBuilder, Lifecycle, OptionsBuilder, Weighter};
use xxhash_rust::xxh3::xxh3_128_with_seed;

/// The default capacity for each loaded model.
pub(crate) const MODEL_BYTES: u64 = 64 << 20;

/// The usual size of a segment's ids, which decides how many evicted keys the cache remembers.
const USUAL_SEGMENT_BYTES: u64 = 8 << 10;

/// The `Arc`'s counters and the table entry.
const SEGMENT_OVERHEAD_BYTES: u64 = 96;

/// A segment must fit into the protected part of one shard, so shards stay large on any number of cores.
const SHARD_BYTES_MIN: u64 = 8 << 20;
const SHARDS_MAX: u64 = 64;

/// The share of the cache that new segments cannot displace. It fills with conversations that have ended,
/// so the rest must hold a new segment until its conversation's next turn.
const PROTECTED_SHARE: f64 = 0.5;

#[derive(Debug)]
pub(crate) struct TokenCache {
    segments:
        Cache<SegmentKey, Arc<[u32]>, ByteWeighter, DefaultHashBuilder, SegmentEvictionCounter>,
    segment_bytes_max: u64,
    evictions: SegmentEvictionCounter,
    hits: AtomicU64,
    misses: AtomicU64,
    bypassed: AtomicU64,
}

/// The counters count segments.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TokenCacheStats {
    pub segments: u64,
    pub bytes: u64,
    pub capacity_bytes: u64,
    pub hits: u64,
    pub misses: u64,
    pub evictions: u64,
    /// Segments that were too large for the cache.
    pub bypassed: u64,
}

impl TokenCache {
    /// A capacity of 0 keeps nothing.
    pub(crate) fn new(capacity_bytes: u64) -> Self {
        let shards = 1_u64
            << (capacity_bytes / SHARD_BYTES_MIN)
                .clamp(1, SHARDS_MAX)
                .ilog2();
        let options = OptionsBuilder::new()
            .shards(shards as usize)
            .weight_capacity(capacity_bytes)
            .estimated_items_capacity((capacity_bytes / USUAL_SEGMENT_BYTES) as usize)
            .hot_allocation(PROTECTED_SHARE)
            .build()
            .expect("both capacities are set");

        let evictions = SegmentEvictionCounter::default();
        let hasher = DefaultHashBuilder::default();
        Self {
            segments: Cache::with_options(options, ByteWeighter, hasher, evictions.clone()),
            segment_bytes_max: ((capacity_bytes / shards) as f64 * PROTECTED_SHARE) as u64,
            evictions,
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
            bypassed: AtomicU64::new(0),
        }
    }

    pub(crate) fn get(&self, key: SegmentKey) -> Option<Arc<[u32]>> {
        let ids = self.segments.get(&key);
        let counter = if ids.is_some() {
            &self.hits
        } else {
            &self.misses
        };
        counter.fetch_add(1, Relaxed);
        ids
    }

    pub(crate) fn insert(&self, key: SegmentKey, ids: &[u32]) {
        if bytes_of(ids) > self.segment_bytes_max {
            self.bypassed.fetch_add(1, Relaxed);
        } else {
            self.segments.insert(key, ids.into());
        }
    }

    pub(crate) fn set_capacity(&self, bytes: u64) {
        self.segments.set_capacity(bytes);
    }

    pub(crate) fn stats(&self) -> TokenCacheStats {
        TokenCacheStats {
            segments: self.segments.len() as u64,
            bytes: self.segments.weight(),
            capacity_bytes: self.segments.capacity(),
            hits: self.hits.load(Relaxed),
            misses: self.misses.load(Relaxed),
            evictions: self.evictions.0.load(Relaxed),
            bypassed: self.bypassed.load(Relaxed),
        }
    }
}

/// Makes the keys of one tokenizer's segments.
///
/// A key is a hash of the request's cache salt and of all text up to the segment's end. Response times thus
/// reveal nothing about texts with another salt.
pub(crate) struct SegmentHasher {
    /// Random, which keeps tokenizers apart, and clients from constructing collisions.
    seed: u64,
}

/// A hash of a segment and of all text before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct SegmentKey(u128);

impl SegmentHasher {
    pub(crate) fn new() -> Self {
        Self {
            seed: RandomState::new().hash_one(()),
        }
    }

    /// The key that precedes a text's first segment.
    pub(crate) fn start(&self, salt: Option<&CacheSalt>) -> SegmentKey {
        salt.map_or_else(SegmentKey::default, |salt| {
            self.hash(salt.expose().as_bytes())
        })
    }

    /// The key of a segment after the one with the key `before`.
    pub(crate) fn after(&self, before: SegmentKey, text: &str) -> SegmentKey {
        let mut both = [0; 32];
        both[..16].copy_from_slice(&before.0.to_le_bytes());
        both[16..].copy_from_slice(&self.hash(text.as_bytes()).0.to_le_bytes());
        self.hash(&both)
    }

    fn hash(&self, bytes: &[u8]) -> SegmentKey {
        SegmentKey(xxh3_128_with_seed(bytes, self.seed))
    }
}

fn bytes_of(ids: &[u32]) -> u64 {
    size_of_val(ids) as u64 + SEGMENT_OVERHEAD_BYTES
}

#[derive(Debug, Clone)]
struct ByteWeighter;

impl Weighter<SegmentKey, Arc<[u32]>> for ByteWeighter {
    fn weight(&self, _: &SegmentKey, ids: &Arc<[u32]>) -> u64 {
        bytes_of(ids)
    }
}

#[derive(Debug, Clone, Default)]
struct SegmentEvictionCounter(Arc<AtomicU64>);

impl Lifecycle<SegmentKey, Arc<[u32]>> for SegmentEvictionCounter {
    /// Freed when the cache's lock has been released.
    type RequestState = Vec<Arc<[u32]>>;

    fn on_evict(&self, dropped: &mut Self::RequestState, _: SegmentKey, ids: Arc<[u32]>) {
        self.0.fetch_add(1, Relaxed);
        dropped.push(ids);
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    #[test]
    fn full_token_cache_admits_new_conversations_within_its_limit() {
        let cache = TokenCache::new(1 << 20);
        let misses_of_turn = |keys: Range<u128>| {
            let before = cache.stats().misses;
            for key in keys.map(SegmentKey).filter(|key| cache.get(*key).is_none()) {
                cache.insert(key, &[0; 232]);
            }
            cache.stats().misses - before
        };

        // The cache holds 1,024 of these segments.
        for first in [0, 400, 800, 1200, 1600] {
            assert_eq!(misses_of_turn(first..first + 400), 400);
            assert_eq!(misses_of_turn(first..first + 400), 0);
        }

        let stats = cache.stats();
        assert!(stats.bytes <= 1 << 20, "{stats:?}");
        assert_eq!(stats.segments + stats.evictions, 2000);
    }
}
