//! A cache of engine hashes.
//!
//! An engine's block hash is a digest of the parent's digest and the block's tokens, which is slow
//! to compute. A conversation's next turn repeats the same blocks, so hashes are cached in chunks
//! of several blocks. A hit compares the preceding digest and *all* tokens of the chunk, so it
//! always equals the computed result. Prompts with a salt, an adapter or multimodal items bypass the
//! cache, as do engines that look ahead.
//!
//! Keys of profile `content` are not cached: comparing and copying takes about as long as computing
//! them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use proto_model::engine::{
    BlockHashExtras, EngineDigest, EngineHasher, EngineVersion, HashAlgorithm,
};
use proto_model::{BlockKey, EngineHash, KeySpace, LocalHash, TokenId};
use quick_cache::sync::Cache;
use quick_cache::{DefaultHashBuilder, Lifecycle, Weighter};

/// Approximate tokens per chunk. Tokens after a prompt's last whole chunk are always hashed.
const CHUNK_TOKENS: usize = 512;

/// Bytes of a chunk with blocks of 16 tokens, from which the cache derives how many
/// shards it has.
const CHUNK_BYTES: usize = 2_560;

/// Bytes of a chunk beside its tokens and hashes: the chunk itself, its entry in the
/// cache, and what the allocator adds.
const CHUNK_OVERHEAD_BYTES: usize = 256;

/// A bounded cache of the engine hashes of prompt chunks. Shared by all threads.
#[derive(Debug)]
pub struct KeyCache {
    chunks:
        Cache<ChunkHash, Arc<HashedChunk>, ChunkWeight, DefaultHashBuilder, ChunkEvictionCounter>,
    evictions: ChunkEvictionCounter,
    capacity_bytes: u64,
    hits: AtomicU64,
    misses: AtomicU64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyCacheStats {
    pub chunks: u64,
    /// Memory of the chunks, overhead included.
    pub bytes: u64,
    /// 0 if the cache is disabled.
    pub capacity_bytes: u64,
    pub hits: u64,
    pub misses: u64,
    pub evictions: u64,
}

/// What a chunk's hashes depend on besides its tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ChunkHashParameters {
    algorithm: HashAlgorithm,
    version: EngineVersion,
    block_size: u32,
    parent: EngineDigest,
}

/// Of a chunk's tokens and its parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ChunkHash(u64);

#[derive(Debug)]
struct HashedChunk {
    context: ChunkHashParameters,
    tokens: Box<[TokenId]>,
    hashes: Box<[EngineHash]>,
    last: EngineDigest,
}

#[derive(Debug, Clone)]
struct ChunkWeight;

impl Weighter<ChunkHash, Arc<HashedChunk>> for ChunkWeight {
    fn weight(&self, _: &ChunkHash, chunk: &Arc<HashedChunk>) -> u64 {
        let lists = size_of_val(&*chunk.tokens) + size_of_val(&*chunk.hashes);
        (CHUNK_OVERHEAD_BYTES + lists) as u64
    }
}

/// Counts the chunks that were evicted from the full cache.
#[derive(Debug, Clone, Default)]
struct ChunkEvictionCounter(Arc<AtomicU64>);

impl Lifecycle<ChunkHash, Arc<HashedChunk>> for ChunkEvictionCounter {
    /// Freed when the cache's lock has been released.
    type RequestState = Vec<Arc<HashedChunk>>;

    fn on_evict(&self, dropped: &mut Self::RequestState, _: ChunkHash, chunk: Arc<HashedChunk>) {
        self.0.fetch_add(1, Ordering::Relaxed);
        dropped.push(chunk);
    }
}

impl KeyCache {
    /// A capacity of 0 disables the cache.
    pub fn new(capacity_bytes: usize) -> Self {
        let evictions = ChunkEvictionCounter::default();
        Self {
            chunks: Cache::with(
                capacity_bytes / CHUNK_BYTES,
                capacity_bytes as u64,
                ChunkWeight,
                DefaultHashBuilder::default(),
                evictions.clone(),
            ),
            evictions,
            capacity_bytes: capacity_bytes as u64,
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
        }
    }

    pub fn stats(&self) -> KeyCacheStats {
        KeyCacheStats {
            chunks: self.chunks.len() as u64,
            bytes: self.chunks.weight(),
            capacity_bytes: self.capacity_bytes,
            hits: self.hits.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
            evictions: self.evictions.0.load(Ordering::Relaxed),
        }
    }

    /// Whether the cache can be used with this hasher.
    pub(crate) fn serves(&self, hasher: &EngineHasher) -> bool {
        self.capacity_bytes > 0 && hasher.lookahead_tokens() == 0
    }

    /// Replaces `out` by the keys of the full blocks of a prompt without salt,
    /// adapter and items, as [`proto_model::engine_keys`] does. Only for hashers
    /// that it [`serves`](Self::serves).
    pub(crate) fn keys(
        &self,
        space: &KeySpace,
        hasher: &EngineHasher,
        tokens: &[TokenId],
        out: &mut Vec<BlockKey>,
    ) {
        out.clear();
        let size = space.block_size as usize;
        if size == 0 {
            return;
        }

        out.reserve(tokens.len() / size);
        let scope = space.scope();
        let mut add = |hashes: &[EngineHash]| {
            out.extend(hashes.iter().map(|hash| scope.engine_key(*hash)));
        };
        let mut context = ChunkHashParameters {
            algorithm: hasher.rules().algorithm,
            version: hasher.rules().version,
            block_size: space.block_size,
            parent: hasher.none_hash(),
        };

        let mut hits = 0;
        let mut misses = 0;
        let chunks = tokens.chunks_exact(size * (CHUNK_TOKENS / size).max(1));
        let rest = chunks.remainder();
        for tokens in chunks {
            let hash =
                ChunkHash(LocalHash::of(tokens, &[]).0 ^ context.parent.hash().0.rotate_left(32));
            let found = self.chunks.get(&hash);
            let chunk = if let Some(chunk) = found.filter(|chunk| chunk.is(&context, tokens)) {
                hits += 1;
                chunk
            } else {
                misses += 1;
                let (hashes, last) = hashes(hasher, context.parent, tokens.chunks_exact(size));
                let chunk = Arc::new(HashedChunk {
                    context,
                    tokens: tokens.into(),
                    hashes,
                    last,
                });
                self.chunks.insert(hash, Arc::clone(&chunk));
                chunk
            };
            add(&chunk.hashes);
            context.parent = chunk.last;
        }

        let (last_hashes, _) = hashes(hasher, context.parent, rest.chunks_exact(size));
        add(&last_hashes);

        self.hits.fetch_add(hits, Ordering::Relaxed);
        self.misses.fetch_add(misses, Ordering::Relaxed);
    }
}

impl HashedChunk {
    fn is(&self, context: &ChunkHashParameters, tokens: &[TokenId]) -> bool {
        self.context == *context && *self.tokens == *tokens
    }
}

/// The hashes of the blocks that follow `parent`, and the last block's digest.
fn hashes<'t>(
    hasher: &EngineHasher,
    parent: EngineDigest,
    blocks: impl Iterator<Item = &'t [TokenId]>,
) -> (Box<[EngineHash]>, EngineDigest) {
    // The root's digest may be of another length than the blocks'.
    let is_root = parent == hasher.none_hash();
    let after = if is_root {
        None
    } else {
        hasher.after_digest(parent)
    };
    let mut chain = after.unwrap_or_else(|| hasher.root());

    let hashes = blocks
        .map(|block| chain.push(block, &BlockHashExtras::default()))
        .collect();
    (hashes, chain.digest())
}

#[cfg(test)]
mod tests;
