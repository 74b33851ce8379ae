//! The blocks of the KV cache: which are free, in which order they are taken, and
//! which hold a prefix that can be found again.

use std::collections::HashMap;

use smallvec::SmallVec;

use super::hash::ChainedBlockHash;

/// A physical block's number.
pub type BlockId = u32;

/// The sentinel of the circular free queue. vLLM does not use its block 0 either.
const END: BlockId = 0;

/// All blocks of one engine.
///
/// Free blocks form a queue, oldest first. A free block keeps its content, and can
/// be found and taken out of the middle, until it reaches the front and is needed.
#[derive(Debug)]
pub struct Pool {
    blocks: Vec<Block>,
    free: usize,
    /// Blocks that hold no prefix go to the front of the queue, not to its end.
    takes_empty_first: bool,
    /// Several blocks may hold the same prefix. Lookups return the oldest.
    cached: HashMap<ChainedBlockHash, SmallVec<BlockId, 2>>,
}

#[derive(Debug, Clone, Default)]
struct Block {
    users: u32,
    link: Option<ChainedBlockHash>,
    before: BlockId,
    after: BlockId,
}

impl Pool {
    /// `count` blocks, one of which is never used.
    pub fn new(count: usize, takes_empty_first: bool) -> Self {
        assert!(count >= 2, "one block is never used");
        let last = BlockId::try_from(count - 1).expect("checked by the engine's limits");
        let mut pool = Self {
            blocks: vec![Block::default(); count],
            free: 0,
            takes_empty_first,
            cached: HashMap::new(),
        };
        for id in 1..=last {
            pool.insert_before(END, id);
        }
        pool
    }

    pub fn free(&self) -> usize {
        self.free
    }

    /// Blocks that can be used at all.
    pub fn usable(&self) -> usize {
        self.blocks.len() - 1
    }

    /// The number of cached prefixes.
    pub fn cached(&self) -> usize {
        self.cached.len()
    }

    pub fn find(&self, link: &ChainedBlockHash) -> Option<BlockId> {
        self.cached.get(link).map(|copies| copies[0])
    }

    pub fn is_free(&self, id: BlockId) -> bool {
        self.block(id).users == 0
    }

    /// Adds a user to a cached block.
    pub fn share(&mut self, id: BlockId) {
        if self.is_free(id) {
            self.unlink(id);
        }
        self.block_mut(id).users += 1;
    }

    /// Takes the front of the free queue. Also returns the hash that this evicts.
    pub fn take(&mut self) -> Option<(BlockId, Option<ChainedBlockHash>)> {
        let id = self.block(END).after;
        if id == END {
            return None;
        }
        self.unlink(id);
        let block = self.block_mut(id);
        block.users = 1;
        let evicted = block.link.take();
        if let Some(link) = &evicted {
            self.unregister(id, link);
        }
        Some((id, evicted))
    }

    /// Makes a block findable by this hash.
    pub fn register(&mut self, id: BlockId, link: ChainedBlockHash) {
        self.block_mut(id).link = Some(link);
        self.cached.entry(link).or_default().push(id);
    }

    /// Removes a user from each block. Freed blocks are reused in this order.
    pub fn release(&mut self, ids: impl Iterator<Item = BlockId>) {
        let front = self.block(END).after;
        for id in ids {
            let block = self.block_mut(id);
            block.users -= 1;
            if block.users > 0 {
                continue;
            }
            let empty = block.link.is_none() && self.takes_empty_first;
            // Before the block that was the front one, so that their order stays.
            self.insert_before(if empty { front } else { END }, id);
        }
    }

    /// Drops all cached prefixes, or returns false if blocks are in use.
    pub fn clear(&mut self) -> bool {
        if self.free != self.usable() {
            return false;
        }
        self.cached.clear();
        for block in &mut self.blocks {
            block.link = None;
        }
        true
    }

    fn unregister(&mut self, id: BlockId, link: &ChainedBlockHash) {
        if let Some(copies) = self.cached.get_mut(link) {
            copies.retain(|copy| *copy != id);
            if copies.is_empty() {
                self.cached.remove(link);
            }
        }
    }

    fn insert_before(&mut self, after: BlockId, id: BlockId) {
        let before = self.block(after).before;
        self.block_mut(before).after = id;
        self.block_mut(after).before = id;
        let block = self.block_mut(id);
        block.before = before;
        block.after = after;
        self.free += 1;
    }

    fn unlink(&mut self, id: BlockId) {
        let Block { before, after, .. } = *self.block(id);
        self.block_mut(before).after = after;
        self.block_mut(after).before = before;
        self.free -= 1;
    }

    fn block(&self, id: BlockId) -> &Block {
        &self.blocks[id as usize]
    }

    fn block_mut(&mut self, id: BlockId) -> &mut Block {
        &mut self.blocks[id as usize]
    }
}
