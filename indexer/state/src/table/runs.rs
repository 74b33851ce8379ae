//! The usual case, for many blocks at a time: each has one copy, and a key of its own.
//!
//! A first pass asks for the buckets of all blocks, so that the waits for memory overlap. A run
//! ends before the first unusual block, for which the caller takes the general way.

use proto_model::{EngineHash, Medium};

use super::slot_meta::SlotMeta;
use super::{Slot, Table};
use crate::slot_index::Probe;

/// The most blocks of a run: enough to wait for memory once, and few enough to stay in the cache
/// until they are used.
pub(crate) const RUN: usize = 32;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NewBlock {
    pub(crate) hash: u64,
    pub(crate) key: u64,
}

impl Table {
    /// Prefetches for blocks that take the general way.
    pub(crate) fn prefetch_run(&self, blocks: &[NewBlock]) -> [(Probe, Probe); RUN] {
        let mut probes = [Default::default(); RUN];
        for (probes, block) in probes.iter_mut().zip(blocks) {
            let by_hash = self.by_hash.prefetch(block.hash);
            *probes = (by_hash, self.by_key.prefetch(block.key));
        }
        probes
    }

    /// Makes the leading blocks whose hash and key are new members, with one copy in the first
    /// group. Returns their number.
    pub(crate) fn add_run(&mut self, blocks: &[NewBlock], space: u16, medium: Medium) -> usize {
        let slot = |id: u32| self.slots[id as usize];
        self.by_hash.reserve(blocks.len(), |id| slot(id).hash);
        self.by_key.reserve(blocks.len(), |id| slot(id).key);
        let probes = self.prefetch_run(blocks);
        let meta = SlotMeta::only_copy(space, medium);
        let mut added = 0;
        for (&NewBlock { hash, key }, &(by_hash, by_key)) in blocks.iter().zip(&probes) {
            let has_hash = |id: u32| self.slots[id as usize].hash == hash;
            let has_key = |id: u32| self.slots[id as usize].key == key;
            if self.by_hash.locate(by_hash, has_hash).is_some()
                || self.by_key.locate(by_key, has_key).is_some()
                || self.shared.contains_key(&key)
            {
                break;
            }
            let id = self.take_slot(Slot { hash, key, meta });
            self.by_hash.put(by_hash, id);
            self.by_key.put(by_key, id);
            added += 1;
        }
        self.copies[medium as usize] += added as u64;
        self.members[medium as usize] += added as u64;
        added
    }

    /// Frees the leading blocks that are as [`Self::add_run`] leaves them, in a space that
    /// `is_plain`. Returns their keys, which it writes into `keys`.
    pub(crate) fn remove_run<'k>(
        &mut self,
        hashes: &[EngineHash],
        medium: Medium,
        is_plain: impl Fn(u16) -> bool,
        keys: &'k mut [u64; RUN],
    ) -> &'k [u64] {
        let mut probes = [(Probe::default(), 0); RUN];
        for ((probe, _), hash) in probes.iter_mut().zip(hashes) {
            *probe = self.by_hash.prefetch(hash.0);
        }
        let (mut removed, mut usual) = (0, SlotMeta::FREE);
        for (((probe, id), key), hash) in probes.iter_mut().zip(&mut *keys).zip(hashes) {
            let has_hash = |id: u32| self.slots[id as usize].hash == hash.0;
            let Some(found) = self.by_hash.locate(*probe, has_hash) else {
                break;
            };
            let slot = self.slots[found.slot as usize];
            if slot.meta != usual {
                usual = SlotMeta::only_copy(slot.meta.space(), medium);
                if slot.meta != usual || !is_plain(usual.space()) {
                    break;
                }
            }
            self.by_hash.take(*probe, found);
            self.return_slot(found.slot);
            (*probe, *id, *key) = (self.by_key.prefetch(slot.key), found.slot, slot.key);
            removed += 1;
        }
        for &(probe, id) in &probes[..removed] {
            self.by_key.remove(probe, id);
        }
        self.copies[medium as usize] -= removed as u64;
        self.members[medium as usize] -= removed as u64;
        &keys[..removed]
    }
}
