//! Remembers evicted blocks, to estimate how many more hits larger KV caches would give.
//!
//! Engines evict the least recently used block. So a cache of k times the size would hold today's
//! blocks and the last k − 1 capacities of evicted ones. A block's position among those is its reuse
//! distance. A sample by key keeps the distances in proportion.
//!
//! A block counts as evicted only when its last copy is gone. So the estimate omits blocks that a prefill
//! engine evicts while a decode engine holds them, and blocks whose eviction was missed. With a hybrid
//! model, it assumes that an evicted block would have had the state or window that a hit needs.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::Instant;

use hashbrown::HashMap;
use proto_model::BlockKey;
use slab::Slab;

use super::tally::MODELS_MAX;

/// The capacities that twice, four and eight times the cache each add.
const BANDS: [u64; 3] = [1, 2, 4];

/// About 2 MB. Larger fleets get a thinner sample.
const KEYS_MAX: u64 = 1 << 14;
const KEYS_MIN: u64 = KEYS_MAX / 16;

/// The evicted blocks of each model that an engine serves.
///
/// Models beyond [`MODELS_MAX`] share one slot, as if they shared their engines' caches. Their keys
/// cannot be confused, because a key depends on its model.
#[derive(Debug, Default)]
pub(super) struct EvictedByModel {
    slots: Slab<ModelEvictionsEntry>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct ModelSlot(usize);

#[derive(Debug)]
struct ModelEvictionsEntry {
    /// `None` for the shared slot.
    name: Option<Arc<str>>,
    holders: usize,
    blocks: EvictedBlockSample,
}

impl EvictedByModel {
    /// The slot for one more holder of a model. It stays valid until it is released.
    pub(super) fn acquire(&mut self, model: &str) -> ModelSlot {
        let named = self.slots.iter().filter(|(_, entry)| entry.name.is_some());
        let has_own_slot = named.count() < MODELS_MAX || self.find(Some(model)).is_some();
        let name = has_own_slot.then_some(model);

        let slot = self.find(name).unwrap_or_else(|| {
            self.slots.insert(ModelEvictionsEntry {
                name: name.map(Arc::from),
                holders: 0,
                blocks: EvictedBlockSample::default(),
            })
        });
        self.slots[slot].holders += 1;
        ModelSlot(slot)
    }

    /// The slot is free for another model once its last holder has ended.
    pub(super) fn release(&mut self, ModelSlot(slot): ModelSlot) {
        self.slots[slot].holders -= 1;
        if self.slots[slot].holders == 0 {
            self.slots.remove(slot);
        }
    }

    /// One copy for all holders of the model. `None` for the shared slot.
    pub(super) fn name(&self, ModelSlot(slot): ModelSlot) -> Option<Arc<str>> {
        self.slots[slot].name.clone()
    }

    fn find(&self, name: Option<&str>) -> Option<usize> {
        let mut slots = self.slots.iter();
        let (slot, _) = slots.find(|(_, entry)| entry.name.as_deref() == name)?;
        Some(slot)
    }
}

impl Index<ModelSlot> for EvictedByModel {
    type Output = EvictedBlockSample;

    fn index(&self, ModelSlot(slot): ModelSlot) -> &EvictedBlockSample {
        &self.slots[slot].blocks
    }
}

impl IndexMut<ModelSlot> for EvictedByModel {
    fn index_mut(&mut self, ModelSlot(slot): ModelSlot) -> &mut EvictedBlockSample {
        &mut self.slots[slot].blocks
    }
}

/// A sample of the blocks that one model's engines have evicted.
#[derive(Debug, Default)]
pub(super) struct EvictedBlockSample {
    /// The blocks that fit into the caches of the engines that have evicted any.
    capacity: u64,
    /// How often the sample was halved.
    halved: u32,
    evictions: u64,
    /// Keys with the number of their eviction, oldest first. The first band has the latest.
    bands: [VecDeque<(u64, BlockKey)>; BANDS.len()],
    /// The number and the time of each eviction that left no copy anywhere.
    lost: HashMap<BlockKey, (u64, Instant)>,
}

impl EvictedBlockSample {
    /// The blocks that each sampled one stands for.
    #[inline]
    pub(super) fn weight(&self) -> u64 {
        1 << self.halved
    }

    #[inline]
    pub(super) fn samples(&self, key: BlockKey) -> bool {
        key.0 & (self.weight() - 1) == 0
    }

    /// One engine's capacity has changed.
    pub(super) fn resize(&mut self, from: u64, to: u64) {
        self.capacity = self.capacity + to - from;
        let blocks = self.capacity * BANDS.iter().sum::<u64>();

        // A sample cannot get denser, so a fleet that has shrunk begins a new one.
        if self.halved > 0 && blocks / self.weight() < KEYS_MIN {
            *self = Self {
                capacity: self.capacity,
                ..Self::default()
            };
        }

        while blocks / self.weight() > KEYS_MAX {
            self.halved += 1;
            let weight = self.weight();
            let is_sampled = |key: &BlockKey| key.0.is_multiple_of(weight);
            for band in &mut self.bands {
                band.retain(|(_, key)| is_sampled(key));
            }
            self.lost.retain(|key, _| is_sampled(key));
        }
    }

    /// An engine has evicted a sampled block. A copy that is not the last would take capacity in a
    /// larger cache too.
    pub(super) fn evict(&mut self, key: BlockKey, is_last_copy: bool, now: Instant) {
        self.evictions += 1;
        self.bands[0].push_back((self.evictions, key));
        if is_last_copy {
            self.lost.insert(key, (self.evictions, now));
        }

        // A full band passes its oldest keys on to the next one.
        for (band, capacities) in BANDS.into_iter().enumerate() {
            let keys_max = (capacities * self.capacity).div_ceil(self.weight());
            while self.bands[band].len() as u64 > keys_max
                && let Some((number, key)) = self.bands[band].pop_front()
            {
                if let Some(next) = self.bands.get_mut(band + 1) {
                    next.push_back((number, key));
                } else if self.lost.get(&key).is_some_and(|(last, _)| *last == number) {
                    self.lost.remove(&key);
                }
            }
        }
    }

    /// An engine has stored a sampled block. Returns its band and the time of its eviction.
    pub(super) fn store(&mut self, key: BlockKey) -> Option<(usize, Instant)> {
        let (number, evicted_at) = self.lost.remove(&key)?;
        for (band, keys) in self.bands.iter_mut().enumerate() {
            if let Ok(position) = keys.binary_search_by_key(&number, |(number, _)| *number) {
                keys.remove(position);
                return Some((band, evicted_at));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_sample_gets_denser_when_capacity_shrinks() {
        let mut evicted = EvictedBlockSample::default();
        evicted.resize(0, 10_000 * 1_000);
        assert_eq!(evicted.weight(), 8192);

        evicted.resize(9_996 * 1_000, 0);
        assert_eq!(evicted.weight(), 2);
    }

    #[test]
    fn eviction_tracking_frees_a_models_slot_at_its_last_release() {
        let mut evicted = EvictedByModel::default();
        let slots: Vec<_> = (0..MODELS_MAX + 9)
            .map(|model| evicted.acquire(&model.to_string()))
            .collect();
        assert_eq!(evicted.slots.len(), MODELS_MAX + 1);

        let second_holder = evicted.acquire("0");
        evicted.release(slots[0]);
        assert_eq!(evicted.find(Some("0")), Some(second_holder.0));
        evicted.release(second_holder);
        let new = evicted.acquire("new");
        assert_eq!(evicted.find(Some("new")), Some(new.0));

        for slot in slots[1..].iter().chain([&new]) {
            evicted.release(*slot);
        }
        assert!(evicted.slots.is_empty());
    }
}
