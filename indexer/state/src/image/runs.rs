//! A publisher's blocks in an image: its runs, in chain order, at about 16.5 bytes a block.

use bytes::Bytes;
use proto_model::Medium;
use serde::{Deserialize, Serialize};

use crate::table::{Block, BlocksWithCopyCount, PackedRun};

/// The bytes of a hash, and of a key.
const WORD: usize = size_of::<u64>();

/// Up to 63 blocks of one key space. Bit `n` of a mask belongs to block `n`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunImage {
    /// Index into [`PublisherImage::spaces`](super::PublisherImage::spaces).
    pub space: u16,
    /// For each block its engine hash and its key, as little-endian words. They are random, so
    /// variable-length integers would be longer.
    pub blocks: Bytes,
    /// The blocks that have a key of their own, and are not known to follow their parent.
    pub heads: u64,
    /// The blocks whose key another hash has or had. A block in neither mask is the child of the
    /// block before it.
    pub shared: u64,
    pub copies: Vec<RunCopiesImage>,
}

/// The blocks of a run that have the same number of copies in one group on one medium.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunCopiesImage {
    /// Index into [`PublisherImage::groups`](super::PublisherImage::groups).
    pub group: u8,
    pub medium: Medium,
    /// At least one.
    pub count: u16,
    pub blocks: u64,
}

impl RunImage {
    pub(crate) fn of(run: &PackedRun) -> Self {
        let mut blocks = Vec::with_capacity(run.blocks.len() * 2 * WORD);
        for block in &run.blocks {
            blocks.extend_from_slice(&block.hash.to_le_bytes());
            blocks.extend_from_slice(&block.key.to_le_bytes());
        }

        let copies = run.copies.iter().map(|copies| RunCopiesImage {
            // A publisher has at most `GROUPS_MAX` columns.
            group: copies.column as u8,
            medium: copies.medium,
            count: copies.count,
            blocks: copies.blocks,
        });

        Self {
            space: run.space,
            blocks: blocks.into(),
            heads: run.heads,
            shared: run.shared,
            copies: copies.collect(),
        }
    }

    /// `None` if the fields contradict each other.
    pub(crate) fn to_run(&self) -> Option<PackedRun> {
        let (words, rest) = self.blocks.as_chunks::<WORD>();
        let (pairs, odd_word) = words.as_chunks::<2>();
        if !rest.is_empty() || !odd_word.is_empty() {
            return None;
        }

        let blocks = pairs.iter().map(|[hash, key]| Block {
            hash: u64::from_le_bytes(*hash),
            key: u64::from_le_bytes(*key),
        });
        let copies = self.copies.iter().map(|copies| BlocksWithCopyCount {
            column: copies.group.into(),
            medium: copies.medium,
            count: copies.count,
            blocks: copies.blocks,
        });

        let run = PackedRun {
            space: self.space,
            blocks: blocks.collect(),
            heads: self.heads,
            shared: self.shared,
            copies: copies.collect(),
        };
        run.is_sound().then_some(run)
    }
}
