//! The CPU tier of vLLM 0.32's `OffloadingConnector`: copies of the blocks of prompts, not of replies.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::AddAssign;

use serde::Serialize;

use super::CacheEvent;
use super::hash::ChainedBlockHash;

/// A place for blocks outside of the GPU, as events name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Medium {
    Cpu,
    /// The folder of the `fs` tier.
    Storage,
}

/// A tier behind the CPU tier. Its blocks reach the GPU through the CPU tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecondaryTier {
    P2p,
    Fs,
}

/// Prompt tokens that were not computed, by their origin. The names are those of vLLM's metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct CachedTokens {
    /// The GPU.
    pub device: usize,
    /// The engine's CPU tier.
    pub host: usize,
    /// The CPU tier of another engine.
    pub p2p: usize,
    /// The `fs` tier.
    pub disk: usize,
    /// A prefill engine.
    pub external_unspecified: usize,
}

impl CachedTokens {
    pub fn total(&self) -> usize {
        self.device + self.external()
    }

    pub fn external(&self) -> usize {
        self.host + self.p2p + self.disk + self.external_unspecified
    }
}

impl AddAssign for CachedTokens {
    fn add_assign(&mut self, other: Self) {
        self.device += other.device;
        self.host += other.host;
        self.p2p += other.p2p;
        self.disk += other.disk;
        self.external_unspecified += other.external_unspecified;
    }
}

/// Evicts the least recently used blocks. Copies take no time.
#[derive(Debug, Default)]
pub(crate) struct CpuTier {
    /// In blocks; 0: the engine has no such tier.
    capacity: usize,
    last_use: HashMap<ChainedBlockHash, u64>,
    by_last_use: BTreeMap<u64, ChainedBlockHash>,
    uses: u64,
    pub(super) events: Vec<CacheEvent>,
}

impl CpuTier {
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            ..Self::default()
        }
    }

    pub(crate) fn holds(&self, link: &ChainedBlockHash) -> bool {
        self.last_use.contains_key(link)
    }

    /// Copies blocks from the GPU. False, and nothing changes, if they are more than the tier holds.
    pub(crate) fn store(&mut self, links: &[ChainedBlockHash]) -> bool {
        if links.len() > self.capacity {
            return false;
        }
        let new: Vec<ChainedBlockHash> =
            links.iter().copied().filter(|it| !self.holds(it)).collect();
        self.insert(&new, &links.iter().copied().collect());
        self.announce(new);
        true
    }

    /// Takes blocks from a secondary tier. vLLM makes room for one block at a time.
    pub(crate) fn promote(&mut self, links: impl Iterator<Item = ChainedBlockHash>) {
        let new = links.filter(|link| !self.holds(link));
        let new: Vec<ChainedBlockHash> = new.take(self.capacity).collect();
        for link in &new {
            self.insert(&[*link], &HashSet::new());
        }
        self.announce(new);
    }

    /// vLLM publishes no event for this.
    pub(crate) fn clear(&mut self) {
        self.last_use.clear();
        self.by_last_use.clear();
    }

    /// Notes the use of a prompt's blocks, so that its end is evicted before its beginning.
    pub(crate) fn touch(&mut self, links: &[ChainedBlockHash]) {
        for link in links.iter().rev() {
            if self.forget(link) {
                self.note_use(*link);
            }
        }
    }

    fn insert(&mut self, new: &[ChainedBlockHash], protected: &HashSet<ChainedBlockHash>) {
        let excess = (self.last_use.len() + new.len()).saturating_sub(self.capacity);
        let oldest = self
            .by_last_use
            .values()
            .filter(|it| !protected.contains(*it));
        let evicted: Vec<ChainedBlockHash> = oldest.take(excess).copied().collect();
        for link in &evicted {
            self.forget(link);
        }
        if !evicted.is_empty() {
            self.events.push(CacheEvent::RemovedFromCpu(evicted));
        }
        for link in new {
            self.note_use(*link);
        }
    }

    /// False if the tier does not hold the block.
    fn forget(&mut self, link: &ChainedBlockHash) -> bool {
        let used = self.last_use.remove(link);
        used.is_some_and(|used| self.by_last_use.remove(&used).is_some())
    }

    fn note_use(&mut self, link: ChainedBlockHash) {
        self.uses += 1;
        self.last_use.insert(link, self.uses);
        self.by_last_use.insert(self.uses, link);
    }

    fn announce(&mut self, links: Vec<ChainedBlockHash>) {
        if !links.is_empty() {
            self.events.push(CacheEvent::Offloaded(Medium::Cpu, links));
        }
    }
}
