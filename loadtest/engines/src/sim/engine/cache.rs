//! The prefix cache: allocates blocks to sequences and queues the KV events.

use std::sync::Arc;

use super::config::{EngineConfig, Generation};
use super::hash::Hasher;
use super::pool::{BlockId, Pool};
use super::sequence::Sequence;
use super::{CacheEvent, Stored};

#[derive(Debug)]
pub(crate) struct Cache {
    pool: Pool,
    hasher: Hasher,
    pub(super) block_size: usize,
    events: Vec<CacheEvent>,
}

impl Cache {
    pub(crate) fn new(config: &EngineConfig) -> Self {
        Self {
            pool: Pool::new(config.blocks(), config.generation == Generation::V0_32),
            hasher: Hasher::new(config.generation, &config.hash_seed),
            block_size: config.block_size,
            events: Vec::new(),
        }
    }

    /// The blocks that hold a prefix of the sequence. At least one token is left to compute,
    /// because the next token is sampled from its output.
    pub(crate) fn find(&self, sequence: &mut Sequence) -> Vec<BlockId> {
        sequence.hash(&self.hasher, self.block_size);
        let usable = (sequence.tokens.len() - 1) / self.block_size;
        let links = sequence.links.iter().take(usable);
        links.map_while(|link| self.pool.find(link)).collect()
    }

    /// Makes room for `new_tokens` beyond what is computed or was found. False, and
    /// nothing changes, if there are not enough blocks.
    pub(crate) fn allocate(
        &mut self,
        sequence: &mut Sequence,
        found: &[BlockId],
        new_tokens: usize,
    ) -> bool {
        let tokens = sequence.computed + found.len() * self.block_size + new_tokens;
        let have = sequence.blocks.len() + found.len();
        let missing = tokens.div_ceil(self.block_size).saturating_sub(have);
        let reused_free = found.iter().filter(|id| self.pool.is_free(**id)).count();
        if missing + reused_free > self.pool.free() {
            return false;
        }
        for id in found {
            self.pool.share(*id);
        }
        sequence.blocks.extend_from_slice(found);
        sequence.registered += found.len();
        for _ in 0..missing {
            let (id, evicted) = self.pool.take().expect("counted before");
            self.events.extend(evicted.map(CacheEvent::Removed));
            sequence.blocks.push(id);
        }
        self.register(sequence, tokens.min(sequence.tokens.len()));
        true
    }

    /// Frees the last block first, so that a prefix is evicted after the blocks that follow it.
    pub(crate) fn free(&mut self, sequence: &mut Sequence) {
        self.pool.release(sequence.blocks.drain(..).rev());
        sequence.registered = 0;
        sequence.computed = 0;
    }

    pub(crate) fn reset(&mut self) -> bool {
        let done = self.pool.clear();
        if done {
            self.events.push(CacheEvent::Cleared);
        }
        done
    }

    pub(crate) fn take_events(&mut self) -> Vec<CacheEvent> {
        std::mem::take(&mut self.events)
    }

    /// Share of the blocks in use, 0 to 1.
    pub(crate) fn usage(&self) -> f64 {
        1.0 - self.pool.free() as f64 / self.pool.usable() as f64
    }

    /// Adds the blocks that the first `tokens` fill to the prefix cache. vLLM does so when it
    /// schedules the step, before anything is computed.
    fn register(&mut self, sequence: &mut Sequence, tokens: usize) {
        sequence.hash(&self.hasher, self.block_size);
        let (first, full) = (sequence.registered, tokens / self.block_size);
        if full <= first {
            return;
        }
        for block in first..full {
            self.pool
                .register(sequence.blocks[block], sequence.links[block]);
        }
        sequence.registered = full;
        self.events.push(CacheEvent::Stored(Stored {
            links: sequence.links[first..full].to_vec(),
            parent: first.checked_sub(1).map(|before| sequence.links[before]),
            tokens: sequence.tokens[first * self.block_size..full * self.block_size].to_vec(),
            extras: Arc::clone(&sequence.extras),
        }));
    }
}

#[cfg(test)]
mod tests;
