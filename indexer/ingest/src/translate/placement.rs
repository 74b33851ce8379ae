//! Finds the positions of the blocks in a sparse event, which has all tokens of a range and only the
//! hashes of the blocks that its group keeps.
//!
//! ```text
//!  full attention   |       A       |       B       |       C       |
//!  a window         |   |   | 1 | A |   |   |   |   |   |   | 2 | C |      hashes: 1 A 2 C
//! ```
//! vLLM keeps a window where a hit may end, which is at the end of a block of full attention. Blocks
//! that end at one token have one hash. So the store of full attention in the same message shows where
//! each run of kept blocks ends. A last run without such a hash was cut off by the end of the range.

use std::collections::HashMap;
use std::ops::Range;

use proto_model::{
    Change, EngineHash, GroupBlocksStored, LocalHash, Medium, Placement, StoredBlock,
};

use super::hashed::hash_blocks;
use crate::decode::{BlockStored, BlockWithTokens, ExtraKeys};
use crate::translate::pending::PendingMessage;

/// The store of full attention is sought among so many of the message's last changes.
const SEARCHED_CHANGES: usize = 4096;

/// The most skipped blocks before a run. No block of full attention is that much larger than a group's.
const SKIPPED_MAX: usize = 1024;

pub(super) struct SparseBlockStoredEvent<'a> {
    event: &'a BlockStored,
    size: usize,
    /// The blocks of the range, kept or not.
    span: usize,
}

/// The blocks of full attention for the same range.
#[derive(Clone, Copy)]
struct FullAttentionBlocks<'a> {
    size: usize,
    blocks: &'a [StoredBlock],
}

/// Kept blocks that are adjacent.
struct AdjacentKeptBlocks {
    /// Indexes into the event's hashes.
    hashes: Range<usize>,
    /// The number of blocks in the range before the run.
    start: usize,
}

impl<'a> SparseBlockStoredEvent<'a> {
    /// `None` if the hashes cannot be those of some of the range's blocks.
    pub(super) fn new(event: &'a BlockStored) -> Option<Self> {
        let size = event.block_size as usize;
        let span = event.token_ids.len().checked_div(size)?;
        (event.block_hashes.len() <= span).then_some(Self { event, size, span })
    }

    /// One store for each run, with the space and the group of `empty`.
    pub(super) fn runs(
        &self,
        empty: &GroupBlocksStored,
        pending: &PendingMessage,
    ) -> Vec<GroupBlocksStored> {
        let hashes = &self.event.block_hashes;
        let indexes = hashes.iter().copied().zip(0..).collect();
        let full = self.full_store(&indexes, pending);

        let Some(runs) = self.kept_runs(&indexes, full) else {
            return vec![self.unplaced(hashes, empty)];
        };
        let store_of = |run: &AdjacentKeptBlocks| {
            let placed = self.placed(run, full, empty);
            placed.unwrap_or_else(|| self.unplaced(&hashes[run.hashes.clone()], empty))
        };
        runs.iter().map(store_of).collect()
    }

    /// The store with the same parent that shares the most hashes, and among those the smallest blocks.
    fn full_store<'p>(
        &self,
        indexes: &HashMap<EngineHash, usize>,
        pending: &'p PendingMessage,
    ) -> Option<FullAttentionBlocks<'p>> {
        let mut best = None;
        let mut best_rank = (1, 0);
        for change in pending.message.changes.iter().rev().take(SEARCHED_CHANGES) {
            if let Change::Stored {
                space,
                medium: Medium::Gpu,
                parent,
                blocks,
                ..
            } = change
                && *parent == self.event.parent_block_hash
            {
                let shared = blocks
                    .iter()
                    .filter(|block| indexes.contains_key(&block.hash));
                let rank = (shared.count(), blocks.len());
                if rank > best_rank {
                    let size = pending.spaces.get(usize::from(*space))?.block_size as usize;
                    best = Some(FullAttentionBlocks { size, blocks });
                    best_rank = rank;
                }
            }
        }
        best
    }

    /// `None` if the two events contradict each other.
    fn kept_runs(
        &self,
        indexes: &HashMap<EngineHash, usize>,
        full: Option<FullAttentionBlocks<'_>>,
    ) -> Option<Vec<AdjacentKeptBlocks>> {
        // Pairs of how many hashes and how many blocks of the range lie before a position.
        let mut ends = Vec::new();
        if let Some(full) = full {
            for (block, count) in full.blocks.iter().zip(1..) {
                if let Some(index) = indexes.get(&block.hash) {
                    ends.push((index + 1, count * full.size / self.size));
                }
            }
        }
        ends.push((self.event.block_hashes.len(), self.span));

        let mut runs: Vec<AdjacentKeptBlocks> = Vec::new();
        let mut hashes_before = 0;
        let mut blocks_before = 0;
        for (hashes, blocks) in ends {
            let kept = hashes.checked_sub(hashes_before)?;
            let skipped = blocks.checked_sub(blocks_before + kept)?;
            match runs.last_mut() {
                _ if kept == 0 => {}
                Some(last) if skipped == 0 => last.hashes.end = hashes,
                _ => runs.push(AdjacentKeptBlocks {
                    hashes: hashes_before..hashes,
                    start: blocks - kept,
                }),
            }
            hashes_before = hashes;
            blocks_before = blocks;
        }
        Some(runs)
    }

    fn placed(
        &self,
        run: &AdjacentKeptBlocks,
        full: Option<FullAttentionBlocks<'_>>,
        empty: &GroupBlocksStored,
    ) -> Option<GroupBlocksStored> {
        let (first, parent) = match full {
            Some(full) => self.anchor_before(run.start, full)?,
            None => (0, self.event.parent_block_hash),
        };
        if run.start - first > SKIPPED_MAX {
            return None;
        }

        let skipped = (first..run.start).map(|position| self.plain_hash(position, self.size));
        let chunks = run
            .hashes
            .clone()
            .zip(run.start..)
            .map(|(index, position)| self.chunk(index, position));
        let chunks: Vec<_> = chunks.collect::<Option<_>>()?;
        Some(GroupBlocksStored {
            parent,
            skipped: skipped.collect::<Option<_>>()?,
            blocks: hash_blocks(chunks.into_iter(), self.event.lora_name.as_deref()).collect(),
            placement: Placement::Inferred {
                span: self.span as u32,
            },
            ..*empty
        })
    }

    /// The last position up to `start` at which a block of full attention ends, and its hash. `None`
    /// if the blocks in between may have extra keys, which the event has only for kept blocks.
    fn anchor_before(
        &self,
        start: usize,
        full: FullAttentionBlocks<'_>,
    ) -> Option<(usize, Option<EngineHash>)> {
        let position = (start.saturating_sub(SKIPPED_MAX)..=start)
            .rfind(|position| (position * self.size).is_multiple_of(full.size))?;
        let count = (position * self.size).checked_div(full.size)?;

        let covering = full
            .blocks
            .iter()
            .enumerate()
            .take((start * self.size).div_ceil(full.size));
        for (index, block) in covering.skip(count) {
            if self
                .plain_hash(index, full.size)
                .is_some_and(|plain| plain != block.local)
            {
                return None;
            }
        }

        let last = full.blocks.get(..count)?.last();
        Some((
            position,
            last.map(|block| block.hash)
                .or(self.event.parent_block_hash),
        ))
    }

    /// The local hash that a block of `size` tokens has without extra keys.
    fn plain_hash(&self, position: usize, size: usize) -> Option<LocalHash> {
        let rest = self.event.token_ids.get(position * size..)?;
        let tokens = rest.get(..size + usize::from(self.event.lookahead_tokens))?;
        Some(LocalHash::of(tokens, &[]))
    }

    fn chunk(&self, index: usize, position: usize) -> Option<BlockWithTokens<'a>> {
        let event = self.event;
        let ahead = usize::from(event.lookahead_tokens);
        let extras = match &event.extra_keys {
            ExtraKeys::Published(lists) => lists.get(index),
            ExtraKeys::NotPublished => None,
        };

        Some(BlockWithTokens {
            hash: *event.block_hashes.get(index)?,
            tokens: event.token_ids.chunks_exact(self.size).nth(position)?,
            extras: extras.map_or(&[], Vec::as_slice),
            lookahead: event
                .lookahead_token_ids
                .get(index * ahead..(index + 1) * ahead)?,
        })
    }

    fn unplaced(&self, hashes: &[EngineHash], empty: &GroupBlocksStored) -> GroupBlocksStored {
        let without_content = |hash: &EngineHash| StoredBlock {
            hash: *hash,
            local: LocalHash(0),
        };
        GroupBlocksStored {
            blocks: hashes.iter().map(without_content).collect(),
            placement: Placement::Unknown {
                span: self.span as u32,
            },
            ..empty.clone()
        }
    }
}
