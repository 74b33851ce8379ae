//! One tier of an engine's cache. It evicts the copy that has been unused for longest.

use std::collections::BTreeMap;

use proto_model::{BlockKey, EngineHash};

/// A block of one KV-cache group. Group 0 has full attention.
#[derive(Debug, Clone, Copy)]
pub(super) struct Block {
    /// The key under which a right index lists the block.
    pub(super) key: BlockKey,
    pub(super) hash: EngineHash,
    pub(super) group: u16,
}

/// A copy that is in use, and so cannot be evicted.
pub(super) struct PinnedBlockSlot(usize);

#[derive(Default)]
pub(super) struct Cache {
    pub(super) capacity: usize,
    pub(super) evictions: usize,
    slots: Vec<Slot>,
    /// The slots of each block, oldest first.
    copies: BTreeMap<BlockKey, Vec<usize>>,
    /// The slots without a user, by the number of their release.
    unused: BTreeMap<u64, usize>,
    releases: u64,
    /// The slots whose blocks a script has removed.
    vacant: Vec<usize>,
}

struct Slot {
    block: Block,
    users: usize,
    release: u64,
}

impl Cache {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            ..Self::default()
        }
    }

    pub(super) fn copies(&self, key: BlockKey) -> usize {
        self.copies.get(&key).map_or(0, Vec::len)
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = BlockKey> {
        self.copies.keys().copied()
    }

    /// Uses the oldest copy of a block, as vLLM does.
    pub(super) fn reuse(&mut self, key: BlockKey) -> Option<PinnedBlockSlot> {
        let at = self.copies.get(&key)?[0];
        let slot = &mut self.slots[at];
        if slot.users == 0 {
            self.unused.remove(&slot.release);
        }
        slot.users += 1;
        Some(PinnedBlockSlot(at))
    }

    /// Adds a copy. Also returns the block that was evicted for it.
    pub(super) fn insert(&mut self, block: Block) -> (PinnedBlockSlot, Option<Block>) {
        let slot = Slot {
            block,
            users: 1,
            release: 0,
        };
        let (at, evicted) = if let Some(at) = self.vacant.pop() {
            self.slots[at] = slot;
            (at, None)
        } else if self.slots.len() < self.capacity {
            self.slots.push(slot);
            (self.slots.len() - 1, None)
        } else {
            let at = self.evict();
            (at, Some(std::mem::replace(&mut self.slots[at], slot).block))
        };

        self.copies.entry(block.key).or_default().push(at);
        (PinnedBlockSlot(at), evicted)
    }

    /// Releases the last copy first, so that a chain is evicted from its end.
    pub(super) fn release(&mut self, chain: impl DoubleEndedIterator<Item = PinnedBlockSlot>) {
        for PinnedBlockSlot(at) in chain.rev() {
            let slot = &mut self.slots[at];
            slot.users -= 1;
            if slot.users == 0 {
                self.releases += 1;
                slot.release = self.releases;
                self.unused.insert(slot.release, at);
            }
        }
    }

    /// Removes a block whose copies were never released.
    pub(super) fn remove(&mut self, key: BlockKey) {
        self.vacant
            .extend(self.copies.remove(&key).expect("it is held"));
    }

    fn evict(&mut self) -> usize {
        let (_, at) = self.unused.pop_first().expect("the running requests fit");
        self.evictions += 1;

        let key = self.slots[at].block.key;
        let copies = self.copies.get_mut(&key).expect("every slot is listed");
        copies.retain(|copy| *copy != at);
        if copies.is_empty() {
            self.copies.remove(&key);
        }
        at
    }
}
