//! Hashes and prefetches ahead of the writer in a delta's keys.
//!
//! Nearly every table search misses the processor's cache and its TLB. A prefetch waits until its
//! address is translated, and only prefetches in close succession wait together. So they come in
//! bursts.

use proto_model::BlockKey;

use crate::shared::IndexRoot;
use crate::table::KeyHash;

pub(super) const BURST: usize = 8;

/// The least number of keys by which the prefetches are ahead: a few hundred nanoseconds.
pub(super) const DISTANCE: usize = 2 * BURST;

/// The size of the ring buffer of hashes. It also covers a group whose keys are handled again.
const RING: usize = 64;

/// Runs of at most this many blocks count as scattered.
const SCATTERED: usize = 4;

/// Starts at the first key that needs the table. Adjacent blocks are found without the table.
#[derive(Debug)]
pub(super) struct Prefetcher<'a> {
    keys: &'a [BlockKey],
    /// Packed.
    hashes: [u32; RING],
    /// Home buckets are prefetched for the keys before this index.
    entries: usize,
    /// Blocks are prefetched for the keys before this index.
    blocks: usize,
    last_searched: Option<usize>,
}

impl<'a> Prefetcher<'a> {
    pub(super) fn new(keys: &'a [BlockKey]) -> Self {
        Self {
            keys,
            hashes: [0; RING],
            entries: 0,
            blocks: 0,
            last_searched: None,
        }
    }

    /// The hash of the key at `index`. The index may go back only within keys that were all hashed,
    /// and by at most a group.
    #[inline(always)]
    pub(super) fn hash(&mut self, root: &IndexRoot, index: usize) -> KeyHash {
        if self.entries < index + DISTANCE {
            self.advance(root, index);
        }
        self.known_hash(index)
    }

    /// The block at `index` is not adjacent to the last one. If the last such block was close, the
    /// next ones are probably scattered too.
    pub(super) fn expect_block(&mut self, root: &IndexRoot, index: usize) {
        let last = self.last_searched.replace(index);
        let is_scattered = last.is_some_and(|last| index - last <= SCATTERED);
        if !is_scattered || index < self.blocks {
            return;
        }

        self.hash(root, index);
        self.blocks = self.keys.len().min(index + DISTANCE);
        root.prefetch_blocks(&self.keys[index..self.blocks]);
    }

    #[inline(always)]
    fn known_hash(&self, index: usize) -> KeyHash {
        KeyHash::unpack(self.hashes[index % RING])
    }

    #[inline(never)]
    fn advance(&mut self, root: &IndexRoot, index: usize) {
        let begin = self.entries.max(index);
        self.entries = index + DISTANCE + BURST - 1;
        let end = self.entries.min(self.keys.len());

        for ahead in begin..end {
            self.hashes[ahead % RING] = root.hash(self.keys[ahead].0).pack();
        }
        for ahead in begin..end {
            let hash = self.known_hash(ahead);
            root.table[hash.sub].prefetch(hash.tag);
        }

        // The home buckets of the burst before have arrived, and tell which keys need a second one.
        for ahead in begin.saturating_sub(BURST).max(index)..begin.min(end) {
            let hash = self.known_hash(ahead);
            root.table[hash.sub].prefetch_overflow(hash.tag);
        }
    }
}
