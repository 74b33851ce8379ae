//! Engine hashes that were computed before.
//!
//! An engine's hash of a block is a function of the parent's digest and the block's
//! tokens, and costs a digest. A conversation's next turn brings the same blocks
//! again, so they are remembered in chunks of some blocks: under the digest before
//! the chunk and *all* of the chunk's tokens, which are compared, so that a chunk is
//! found exactly where computing would give the same. Prompts with a salt, an
//! adapter or media items, and engines that look ahead, are computed.
//!
//! Keys of profile `content` are not remembered: comparing and copying takes about
//! as long as computing them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use proto_model::engine::{EngineDigest, EngineExtras, EngineHasher, EngineVersion, HashAlgorithm};
use proto_model::{BlockKey, EngineHash, KeySpace, LocalHash, TokenId};
use quick_cache::sync::Cache;
use quick_cache::{DefaultHashBuilder, Lifecycle, Weighter};

/// Tokens of a chunk, about: a conversation that grows by less than a chunk is
/// computed again only to its last chunk's beginning.
const CHUNK_TOKENS: usize = 512;

/// Bytes of a chunk with blocks of 16 tokens, from which the cache derives how many
/// shards it has.
const CHUNK_BYTES: usize = 2_560;

/// Bytes of a chunk beside its tokens and hashes: the chunk itself, its entry in the
/// cache, and what the allocator adds.
const CHUNK_OVERHEAD_BYTES: usize = 256;

/// Remembers hashes of prompts' chunks, within a bound. Shared by all threads.
#[derive(Debug)]
pub struct KeyCache {
    chunks: Cache<u64, Arc<HashedChunk>, ChunkWeight, DefaultHashBuilder, Evictions>,
    evictions: Evictions,
    capacity_bytes: u64,
    hits: AtomicU64,
    misses: AtomicU64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyCacheStats {
    pub chunks: u64,
    /// Their memory, bookkeeping included.
    pub bytes: u64,
    /// The bound on it; 0: nothing is remembered.
    pub capacity_bytes: u64,
    pub hits: u64,
    pub misses: u64,
    pub evictions: u64,
}

/// What a chunk's hashes depend on besides its tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HashContext {
    algorithm: HashAlgorithm,
    version: EngineVersion,
    block_size: u32,
    parent: EngineDigest,
}

#[derive(Debug)]
struct HashedChunk {
    context: HashContext,
    tokens: Box<[TokenId]>,
    hashes: Box<[u64]>,
    last: EngineDigest,
}

#[derive(Debug, Clone)]
struct ChunkWeight;

impl Weighter<u64, Arc<HashedChunk>> for ChunkWeight {
    fn weight(&self, _: &u64, chunk: &Arc<HashedChunk>) -> u64 {
        let lists = size_of_val(&*chunk.tokens) + size_of_val(&*chunk.hashes);
        (CHUNK_OVERHEAD_BYTES + lists) as u64
    }
}

/// Counts the chunks that were dropped to make room.
#[derive(Debug, Clone, Default)]
struct Evictions(Arc<AtomicU64>);

impl Lifecycle<u64, Arc<HashedChunk>> for Evictions {
    /// Freed when the cache's lock has been released.
    type RequestState = Vec<Arc<HashedChunk>>;

    fn on_evict(&self, dropped: &mut Self::RequestState, _: u64, chunk: Arc<HashedChunk>) {
        self.0.fetch_add(1, Ordering::Relaxed);
        dropped.push(chunk);
    }
}

impl KeyCache {
    /// A cache that holds at most so many bytes; 0 remembers nothing.
    pub fn new(capacity_bytes: usize) -> Self {
        let evictions = Evictions::default();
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

    /// Whether it remembers anything for this hasher's prompts.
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
        let Some(size) = usize::try_from(space.block_size)
            .ok()
            .filter(|size| *size > 0)
        else {
            return;
        };
        out.reserve(tokens.len() / size);
        let scope = space.scope();
        let mut add = |hashes: &[u64]| {
            let hashes = hashes.iter().copied().map(EngineHash);
            out.extend(hashes.map(|hash| scope.engine_key(hash)));
        };
        let mut context = HashContext {
            algorithm: hasher.rules().algorithm,
            version: hasher.rules().version,
            block_size: space.block_size,
            parent: hasher.none_hash(),
        };
        let (mut hits, mut misses) = (0, 0);
        let chunks = tokens.chunks_exact(size * (CHUNK_TOKENS / size).max(1));
        let rest = chunks.remainder();
        for tokens in chunks {
            let hash = LocalHash::of(tokens, &[]).0 ^ context.parent.hash().0.rotate_left(32);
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
        add(&hashes(hasher, context.parent, rest.chunks_exact(size)).0);
        self.hits.fetch_add(hits, Ordering::Relaxed);
        self.misses.fetch_add(misses, Ordering::Relaxed);
    }
}

impl HashedChunk {
    fn is(&self, context: &HashContext, tokens: &[TokenId]) -> bool {
        self.context == *context && *self.tokens == *tokens
    }
}

/// The hashes of blocks after the one with this digest, and the last one's digest.
fn hashes<'t>(
    hasher: &EngineHasher,
    parent: EngineDigest,
    blocks: impl Iterator<Item = &'t [TokenId]>,
) -> (Box<[u64]>, EngineDigest) {
    // The root's digest may be of another length than the blocks'.
    let is_root = parent == hasher.none_hash();
    let after = if is_root {
        None
    } else {
        hasher.after_digest(parent)
    };
    let mut chain = after.unwrap_or_else(|| hasher.root());
    let hashes = blocks.map(|block| chain.push(block, &EngineExtras::default()).0);
    let hashes = hashes.collect();
    (hashes, chain.digest())
}

#[cfg(test)]
mod tests;
