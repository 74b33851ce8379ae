//! An engine's prefix cache: whole blocks, least recently used evicted first. It is also the
//! oracle.

use simulator::engine::pool::{BlockId, Pool};
use simulator::engine::{CacheEvent, ChainedBlockHash};

use crate::prompts::Prompt;

#[derive(Debug)]
pub struct Cache {
    pool: Pool,
    hashes: fn(&Prompt) -> Vec<u64>,
}

impl Cache {
    /// `capacity` is in blocks, and must exceed the length of every prompt.
    pub fn new(capacity: usize) -> Self {
        Self {
            // One block of a pool is never used.
            pool: Pool::new(capacity + 1, false),
            hashes: Prompt::hashes,
        }
    }

    /// A slower cache, whose hashes a scorer can reproduce.
    pub fn with_vllm_hashes(capacity: usize) -> Self {
        Self {
            hashes: Prompt::vllm_hashes,
            ..Self::new(capacity)
        }
    }

    pub fn len(&self) -> usize {
        self.pool.cached()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Length in blocks of the cached prefix of the prompt.
    pub fn matched(&self, prompt: &Prompt) -> usize {
        self.find(&(self.hashes)(prompt)).count()
    }

    fn find(&self, hashes: &[u64]) -> impl Iterator<Item = BlockId> {
        let links = hashes.iter().map(|hash| ChainedBlockHash::from(*hash));
        links.map_while(move |link| self.pool.find(&link))
    }

    /// Stores the prompt's missing blocks and evicts the oldest ones. Returns the KV events.
    pub fn run(&mut self, prompt: &Prompt) -> Vec<CacheEvent> {
        let hashes = &(self.hashes)(prompt);
        let mut events = Vec::new();
        let mut blocks: Vec<BlockId> = self.find(hashes).collect();
        let hit = blocks.len();
        // Pin the reused blocks, so that the rest of the prompt cannot evict them.
        for block in &blocks {
            self.pool.share(*block);
        }
        for hash in &hashes[hit..] {
            let (block, evicted) = self.pool.take().expect("more blocks than any prompt has");
            events.extend(evicted.map(CacheEvent::Removed));
            self.pool.register(block, ChainedBlockHash::from(*hash));
            blocks.push(block);
        }
        if hit < hashes.len() {
            events.push(prompt.stored(hashes, hit..hashes.len()));
        }
        // Last block first: a prefix is then never evicted before the blocks that follow it.
        self.pool.release(blocks.into_iter().rev());
        events
    }

    pub fn clear(&mut self) {
        self.pool.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_tail_is_evicted_first() {
        let mut cache = Cache::new(4);
        let [first, second] = [Prompt::unique(1, 3), Prompt::unique(2, 2)];
        let old = first.hashes();
        assert_eq!(cache.run(&first), [first.stored(&old, 0..3)]);
        let new = second.hashes();
        let events = cache.run(&second);
        let evicted = CacheEvent::Removed(old[2].into());
        assert_eq!(events, [evicted, second.stored(&new, 0..2)]);
        assert_eq!((cache.matched(&first), cache.len()), (2, 4));
    }

    #[test]
    fn partial_cache_hit_stores_only_the_missing_blocks() {
        let mut cache = Cache::new(8);
        let [short, long] = [Prompt::unique(1, 2), Prompt::unique(1, 3)];
        cache.run(&short);
        let all = long.hashes();
        assert_eq!(cache.run(&long), [long.stored(&all, 2..3)]);
    }
}
