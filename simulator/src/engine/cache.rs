//! The prefix cache: allocates blocks to sequences and queues the KV events.

use std::sync::Arc;

use super::config::{EngineConfig, VllmVersion};
use super::cpu_tier::{CachedTokens, CpuTier, SecondaryTier};
use super::hash::{ChainedBlockHash, Hasher};
use super::pool::{BlockId, Pool};
use super::sequence::Sequence;
use super::{CacheEvent, StoredBlockRun};

#[derive(Debug)]
pub(crate) struct Cache {
    pool: Pool,
    pub(super) cpu: CpuTier,
    hasher: Hasher,
    pub(super) block_size: usize,
    events: Vec<CacheEvent>,
}

impl Cache {
    pub(crate) fn new(config: &EngineConfig) -> Self {
        Self {
            pool: Pool::new(config.blocks(), config.generation == VllmVersion::V0_32),
            cpu: CpuTier::new(config.cpu_tokens / config.block_size),
            hasher: Hasher::new(config),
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

    /// The blocks after those on the GPU that the CPU tier lacks.
    pub(crate) fn missing(&self, sequence: &mut Sequence) -> Vec<ChainedBlockHash> {
        let found = self.find(sequence).len();
        let later = sequence.links[found..].iter().copied();
        later.filter(|link| !self.cpu.holds(link)).collect()
    }

    /// Gives a waiting sequence the blocks of its prefix, from the GPU and from elsewhere, and room
    /// for at most `budget` more tokens, whose number it returns. `None`, and nothing changes, if
    /// there are not enough blocks.
    ///
    /// Unlike the GPU, a tier supplies the last block too. Its last token is computed again, but counts
    /// as cached.
    pub(crate) fn begin(
        &mut self,
        sequence: &mut Sequence,
        budget: usize,
    ) -> Option<(CachedTokens, usize)> {
        let found = self.find(sequence);
        let mut cached = CachedTokens {
            device: found.len() * self.block_size,
            ..CachedTokens::default()
        };
        let later = sequence.links[found.len()..].iter();
        for link in later.take_while(|link| self.cpu.holds(link)) {
            *match sequence.fetched.get(link) {
                None => &mut cached.host,
                Some(SecondaryTier::P2p) => &mut cached.p2p,
                Some(SecondaryTier::Fs) => &mut cached.disk,
            } += self.block_size;
        }
        let loaded = found.len()..cached.total() / self.block_size;
        cached.external_unspecified = sequence.transferred_tokens.saturating_sub(cached.total());
        let computed = cached.total().min(sequence.tokens.len() - 1);
        let tokens = (sequence.tokens.len() - computed).min(budget);
        // As with vLLM's default `scheduler_reserve_full_isl`, the whole prompt must fit.
        self.blocks_to_take(sequence, &found, sequence.tokens.len())?;
        // vLLM publishes the loaded blocks before it allocates the others.
        if cached.external() > 0 {
            self.allocate(sequence, &found, cached.external());
            sequence.computed = computed;
            self.allocate(sequence, &[], tokens);
        } else {
            self.allocate(sequence, &found, tokens);
            sequence.computed = computed;
        }
        if !loaded.is_empty() {
            sequence.offloaded = loaded;
        }
        sequence.transferred_tokens = 0;
        Some((cached, tokens))
    }

    /// Copies the computed blocks of the prompt to the CPU tier.
    pub(crate) fn offload(&mut self, sequence: &mut Sequence) {
        let first = sequence.offloaded.end;
        let full = sequence.computed.min(sequence.prompt_tokens) / self.block_size;
        if first < full && self.cpu.store(&sequence.links[first..full]) {
            sequence.offloaded.end = full;
        }
    }

    /// The number of new blocks with which a sequence has room for `tokens`, if so many are free.
    fn blocks_to_take(
        &self,
        sequence: &Sequence,
        found: &[BlockId],
        tokens: usize,
    ) -> Option<usize> {
        let have = sequence.blocks.len() + found.len();
        let missing = tokens.div_ceil(self.block_size).saturating_sub(have);
        let reused_free = found.iter().filter(|id| self.pool.is_free(**id)).count();
        (missing + reused_free <= self.pool.free()).then_some(missing)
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
        let Some(missing) = self.blocks_to_take(sequence, found, tokens) else {
            return false;
        };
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
        self.cpu.touch(&sequence.links[sequence.offloaded.clone()]);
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
        self.events.append(&mut self.cpu.events);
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
        self.events.push(CacheEvent::Stored(StoredBlockRun {
            links: sequence.links[first..full].to_vec(),
            parent: first.checked_sub(1).map(|before| sequence.links[before]),
            tokens: sequence.tokens[first * self.block_size..full * self.block_size].to_vec(),
            extras: Arc::clone(&sequence.extras),
        }));
    }
}

#[cfg(test)]
mod tests;
