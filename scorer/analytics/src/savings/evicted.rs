//! The blocks that larger caches would still hold.
//!
//! Engines evict the least recently used block. So a cache of k times the size would hold today's
//! blocks and the last k − 1 capacities of evicted ones, and a block's place among those is its reuse
//! distance. A sample by key keeps the distances in proportion.

use std::collections::BTreeMap;
use std::time::Instant;

use hashbrown::HashMap;
use proto_model::BlockKey;

/// The capacities that twice, four and eight times the cache each add.
const BANDS: [u64; 3] = [1, 2, 4];

/// About 2 MB. Larger fleets get a thinner sample.
const KEYS_MAX: u64 = 1 << 14;
const DENSEST: u64 = 16;

/// Of one model.
#[derive(Debug, Default)]
pub(super) struct EvictedBlocks {
    /// In blocks, of the engines that have evicted any.
    capacity: u64,
    /// How often the sample was halved.
    halved: u32,
    evictions: u64,
    /// Keys by the number of their eviction. The first band has the latest.
    bands: [BTreeMap<u64, BlockKey>; BANDS.len()],
    /// The evictions that left no copy anywhere.
    lost: HashMap<BlockKey, (u64, Instant)>,
}

impl EvictedBlocks {
    /// The blocks that each sampled one stands for.
    pub(super) fn weight(&self) -> u64 {
        DENSEST << self.halved
    }

    pub(super) fn samples(&self, key: BlockKey) -> bool {
        key.0 & (self.weight() - 1) == 0
    }

    /// One engine's capacity has changed.
    pub(super) fn resize(&mut self, from: u64, to: u64) {
        self.capacity = self.capacity + to - from;
        while self.capacity * BANDS.iter().sum::<u64>() / self.weight() > KEYS_MAX {
            self.halved += 1;
            let weight = self.weight();
            let stays = |key: &BlockKey| key.0.is_multiple_of(weight);
            self.bands
                .iter_mut()
                .for_each(|band| band.retain(|_, key| stays(key)));
            self.lost.retain(|key, _| stays(key));
        }
    }

    /// An engine has evicted a sampled block. A copy that is not the last would take room too.
    pub(super) fn evict(&mut self, key: BlockKey, is_last: bool, now: Instant) {
        self.evictions += 1;
        self.bands[0].insert(self.evictions, key);
        if is_last {
            self.lost.insert(key, (self.evictions, now));
        }
        for (at, capacities) in BANDS.into_iter().enumerate() {
            let room = (capacities * self.capacity).div_ceil(self.weight());
            while self.bands[at].len() as u64 > room
                && let Some((number, key)) = self.bands[at].pop_first()
            {
                if let Some(next) = self.bands.get_mut(at + 1) {
                    next.insert(number, key);
                } else if self.lost.get(&key).is_some_and(|lost| lost.0 == number) {
                    self.lost.remove(&key);
                }
            }
        }
    }

    /// An engine has stored a sampled block. Returns its band and the time of its eviction.
    pub(super) fn store(&mut self, key: BlockKey) -> Option<(usize, Instant)> {
        let (number, at) = self.lost.remove(&key)?;
        let mut bands = self.bands.iter_mut();
        Some((bands.position(|band| band.remove(&number).is_some())?, at))
    }
}
