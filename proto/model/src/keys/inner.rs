//! Keys for hybrid models whose KV-cache groups have different block sizes. The index is built from
//! the blocks of full attention, and records another group's blocks as extra entries, called
//! markers. This module covers a group's blocks that end inside one of the index's blocks.
//!
//! ```text
//!  the index's blocks     |       A       |       B       |
//!  a group's blocks       | 1 | 2 | 3 | 4 | 5 | 6 | 7 | 8 |
//! ```
//! Blocks 4 and 8 end with A and B, and have their markers. The others have *inner markers*. The keys
//! of 5 to 7 continue the chain of A, so they need nothing of 1 to 4, which the group may have skipped.
//! In a model without full attention, one chain runs through the whole prompt.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::extras::ExtraKeyWalker;
use super::group::MARKER_SEED;
use super::layout::lcm;
use crate::{
    BlockKey, CacheGroup, ContentChainHasher, EngineHash, Extras, KeySpace, LocalHash,
    MultimodalKeyForm, PromptExtrasRef, Scope, TokenId,
};

/// Stands for the inner key of a block that has none, because it ends with one of the index's blocks.
pub const AT_BLOCK_END: BlockKey = BlockKey(0);

/// The key of a group's inner marker from the block's inner key, and the other way around.
#[must_use]
pub fn inner_marker_key(group: u16, key: BlockKey) -> BlockKey {
    BlockKey(key.0 ^ xxh3_64_with_seed(&group.to_le_bytes(), MARKER_SEED))
}

/// A prompt, and its keys in the space of the index's blocks.
#[derive(Clone, Copy)]
pub struct PromptWithBlockKeys<'a> {
    pub tokens: &'a [TokenId],
    pub context: &'a PromptExtrasRef<'a>,
    pub form: MultimodalKeyForm,
    pub block_scope: Scope,
    pub block_keys: &'a [BlockKey],
}

impl PromptWithBlockKeys<'_> {
    /// The inner keys of `blocks` in an inner space, as far as the prompt has them. The range must
    /// begin at a multiple of [`KeySpace::chain_length`].
    #[must_use]
    pub fn keys(&self, space: &KeySpace, blocks: Range<usize>) -> Vec<BlockKey> {
        let size = space.block_size.max(1) as usize;
        let anchor = space.anchor().unwrap_or(0).max(1) as usize;
        let lookahead = space.lookahead();
        let chain_length = space.chain_length();
        let scope = space.scope();

        let mut walk = ExtraKeyWalker::new(self.context, self.form, space.block_size);
        let mut extras = Vec::new();
        if !self.context.is_plain() {
            for _ in 0..blocks.start {
                walk.next_block(lookahead.into(), &mut extras);
            }
        }

        let rest = self.tokens.get(blocks.start * size..).unwrap_or_default();
        let contents = rest.windows(size + usize::from(lookahead)).step_by(size);
        let mut chain = ContentChainHasher::root();
        let mut keys = Vec::new();
        for (index, tokens) in blocks.zip(contents) {
            if index > 0 && index.is_multiple_of(chain_length) {
                let Some(key) = self.block_keys.get(index * size / anchor - 1) else {
                    break;
                };
                chain = ContentChainHasher::after(self.block_scope.chain(*key));
            }

            walk.next_block(lookahead.into(), &mut extras);
            if (index + 1).is_multiple_of(chain_length) {
                keys.push(AT_BLOCK_END);
            } else {
                let local = LocalHash::of_iter(tokens, extras.iter().copied());
                keys.push(scope.key(chain.push(local)));
            }
        }
        keys
    }
}

impl KeySpace {
    /// The space for inner markers of this model and adapter.
    #[must_use]
    pub fn inner(&self, block_size: u32, anchor: u32) -> Self {
        let lookahead = self.lookahead();
        Self {
            block_size,
            extras: Extras::Inner { anchor, lookahead },
            ..self.clone()
        }
    }

    /// The space of the blocks that an inner space belongs to. Without an anchor, that is an empty
    /// space of the same block size, which tells readers how prompts are keyed.
    #[must_use]
    pub fn outer(&self) -> Self {
        let anchor = self.anchor().filter(|anchor| *anchor > 0);
        Self {
            block_size: anchor.unwrap_or(self.block_size),
            extras: Extras::published(self.lookahead()),
            ..self.clone()
        }
    }

    /// The space that announces a group with this space's block size.
    #[must_use]
    pub fn of_group(&self, group: CacheGroup) -> Self {
        Self {
            lora: None,
            extras: Extras::Group(group),
            ..self.clone()
        }
    }

    /// After how many of an inner space's blocks one ends with a block of the index.
    #[must_use]
    pub fn chain_length(&self) -> usize {
        let size = self.block_size.max(1);
        match self.anchor() {
            None | Some(0) => usize::MAX,
            Some(anchor) => (lcm(anchor, size) / size) as usize,
        }
    }
}

impl Scope {
    /// What questions and answers in an inner space call a block, and the other way around. Blocks of
    /// several sizes end with one hash, and each needs a question of its own.
    #[must_use]
    pub fn inner_name(self, hash: EngineHash) -> EngineHash {
        EngineHash(hash.0 ^ self.0)
    }
}
