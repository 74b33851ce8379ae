//! Pages of blocks, with a summary of each *group* of eight.
//!
//! ```text
//!           ┌──── group ────┐
//!  keys     k0 k1 k2 ... k7 │ k8 ...      8 B each
//!  sets     s0 s1 s2 ... s7 │ s8 ...      4 B each
//!  common   the set of all eight, or 0    4 B per group
//!  sums     checksum of k0 to k7          8 B per group
//! ```
//!
//! A lookup along a long run reads only the last two arrays, an eighth of the memory. Eight keys
//! with a group's checksum are taken to be the group's keys. A false match is as unlikely as two
//! blocks with the same key.

use std::sync::atomic::Ordering;

use proto_model::BlockKey;
use proto_model::processor::prefetch;

use crate::lanes::HolderSetId;
use crate::sync::{AtomicU32, AtomicU64, IS_LOOM};

pub(crate) const PAGE: usize = if IS_LOOM { 64 } else { 1024 };

pub(crate) const GROUP: usize = 8;

const GROUPS: usize = PAGE / GROUP;

const SLOTS_PER_SHORTCUT: usize = 64;

/// Bytes of a cache line.
const LINE: usize = 64;

/// Adjacent blocks, in prefix order as far as possible.
#[derive(Debug)]
#[repr(C)]
pub(crate) struct Page {
    /// Where prompts have continued after runs in this page: a slot, and the low half of its key.
    /// Lookups write them, so that a conversation's next turn needs fewer table searches.
    shortcuts: [AtomicU64; PAGE / SLOTS_PER_SHORTCUT],
    /// The set of all blocks of a group; empty if they have different ones.
    common: [AtomicU32; GROUPS],
    /// The checksum of a group's keys, including the stale keys of free slots.
    sums: [AtomicU64; GROUPS],
    /// The block's holders; empty if the slot is free.
    sets: [AtomicU32; PAGE],
    /// The key; meaningful only if the set, read *before* it, is not empty.
    keys: [AtomicU64; PAGE],
}

impl Page {
    pub(crate) fn new(checksum: &GroupChecksum) -> Self {
        let empty = checksum.sum(&[BlockKey(0); GROUP]);
        Self {
            shortcuts: std::array::from_fn(|_| AtomicU64::new(0)),
            common: std::array::from_fn(|_| AtomicU32::new(0)),
            sums: std::array::from_fn(|_| AtomicU64::new(empty)),
            sets: std::array::from_fn(|_| AtomicU32::new(0)),
            keys: std::array::from_fn(|_| AtomicU64::new(0)),
        }
    }

    #[inline]
    pub(crate) fn set(&self, offset: usize) -> HolderSetId {
        HolderSetId(self.sets[offset].load(Ordering::Acquire))
    }

    #[inline]
    pub(crate) fn key(&self, offset: usize) -> u64 {
        self.keys[offset].load(Ordering::Acquire)
    }

    /// The set of a slot, if the slot is occupied and has this key.
    #[inline]
    pub(crate) fn set_of(&self, offset: usize, key: u64) -> Option<HolderSetId> {
        // Read the set first, or the key could be that of the slot's previous block.
        let set = self.set(offset);
        (set != HolderSetId::EMPTY && self.key(offset) == key).then_some(set)
    }

    #[inline]
    pub(crate) fn prefetch(&self, offset: usize) {
        prefetch(&self.common[offset / GROUP]);
        prefetch(&self.sets[offset]);
        prefetch(&self.keys[offset]);
    }

    /// The slot in which a lookup has found `key` after a run that ended at `offset`. The block may
    /// have left that slot since.
    #[inline]
    pub(crate) fn shortcut(&self, offset: usize, key: BlockKey) -> Option<u32> {
        let shortcut = self.shortcuts[offset / SLOTS_PER_SHORTCUT].load(Ordering::Relaxed);
        (shortcut as u32 == key.0 as u32).then_some((shortcut >> 32) as u32)
    }

    #[inline]
    pub(crate) fn put_shortcut(&self, offset: usize, key: BlockKey, slot: u32) {
        let shortcut = u64::from(slot) << 32 | u64::from(key.0 as u32);
        self.shortcuts[offset / SLOTS_PER_SHORTCUT].store(shortcut, Ordering::Relaxed);
    }

    /// The offset may lie beyond the page.
    #[inline]
    pub(crate) fn prefetch_set(&self, offset: usize) {
        if let Some(set) = self.sets.get(offset) {
            prefetch(set);
            prefetch(&self.sums[offset / GROUP]);
        }
    }

    /// Prefetches the summaries and the shortcuts of the next groups.
    #[inline]
    pub(crate) fn prefetch_groups(&self, offset: usize) {
        prefetch(&self.shortcuts[offset / SLOTS_PER_SHORTCUT]);
        prefetch(&self.shortcuts[self.shortcuts.len() - 1]);

        let groups = offset / GROUP..GROUPS;
        for group in groups.clone().step_by(LINE / 4).take(3) {
            prefetch(&self.common[group]);
        }
        for group in groups.step_by(LINE / 8).take(4) {
            prefetch(&self.sums[group]);
        }
    }

    /// The common set of the group at `offset`; empty if it has none.
    #[inline]
    pub(crate) fn common_set(&self, offset: usize) -> HolderSetId {
        HolderSetId(self.common[offset / GROUP].load(Ordering::Acquire))
    }

    /// The common set of the group at `offset`, if it has one and its checksum is `sum`.
    #[inline]
    pub(crate) fn group_set(
        &self,
        offset: usize,
        sum: impl FnOnce() -> u64,
    ) -> Option<HolderSetId> {
        let set = self.common_set(offset);
        let is_same = || self.sums[offset / GROUP].load(Ordering::Relaxed) == sum();
        (set != HolderSetId::EMPTY && is_same()).then_some(set)
    }

    /// How many of the `limit` slots from `offset` on are in whole groups with the common set `set`.
    /// Prefetches the checksums of these groups.
    #[inline]
    pub(crate) fn blocks_with_common_set(
        &self,
        offset: usize,
        set: HolderSetId,
        limit: usize,
    ) -> usize {
        let begin = offset / GROUP;
        let commons = &self.common[begin..GROUPS.min(begin + limit / GROUP)];
        let differs = |common: &AtomicU32| common.load(Ordering::Acquire) != set.0;

        let mut groups = 0;
        for line in commons.as_chunks::<{ LINE / 8 }>().0 {
            prefetch(&self.sums[begin + groups + line.len() - 1]);
            if line.iter().any(differs) {
                break;
            }
            groups += line.len();
        }

        let rest = &commons[groups..];
        (groups + rest.iter().position(differs).unwrap_or(rest.len())) * GROUP
    }

    /// How many of `keys` match the checksums of whole groups from `offset` on. Read the groups' sets
    /// first, or a sum could still include a free slot's stale key.
    #[inline]
    pub(crate) fn matching_blocks(
        &self,
        offset: usize,
        keys: &[BlockKey],
        checksum: GroupChecksum,
    ) -> usize {
        let sums = self.sums[offset / GROUP..].iter();
        let mut matched = 0;
        for (sum, keys) in sums.zip(keys.as_chunks::<GROUP>().0) {
            if sum.load(Ordering::Relaxed) != checksum.sum(keys) {
                break;
            }
            matched += GROUP;
        }
        matched
    }

    /// Replaces a slot's set. Call [`Page::update_common`] after the last change to its group.
    #[inline]
    pub(crate) fn put_set(&self, offset: usize, set: HolderSetId) {
        let common = &self.common[offset / GROUP];
        if common.load(Ordering::Relaxed) != 0 {
            common.store(0, Ordering::Release);
        }
        self.sets[offset].store(set.0, Ordering::Release);
    }

    /// Gives all blocks of the group at `offset` the same set.
    #[inline]
    pub(crate) fn put_group(&self, offset: usize, set: HolderSetId) {
        let common = &self.common[offset / GROUP];
        common.store(0, Ordering::Release);
        for block in &self.sets[offset..][..GROUP] {
            block.store(set.0, Ordering::Release);
        }
        common.store(set.0, Ordering::Release);
    }

    /// Puts a block into a free slot, the key before the set.
    #[inline]
    pub(crate) fn put(&self, offset: usize, key: u64, set: HolderSetId, checksum: &GroupChecksum) {
        let sum = &self.sums[offset / GROUP];
        let stale_term = checksum.term_at(offset, self.keys[offset].load(Ordering::Relaxed));
        let other_terms = sum.load(Ordering::Relaxed).wrapping_sub(stale_term);
        let updated = other_terms.wrapping_add(checksum.term_at(offset, key));
        sum.store(updated, Ordering::Relaxed);

        self.keys[offset].store(key, Ordering::Release);
        self.put_set(offset, set);
    }

    /// Writes the keys of a group of free slots. They stay free until they get their sets.
    #[inline]
    pub(crate) fn put_keys(
        &self,
        offset: usize,
        keys: &[BlockKey; GROUP],
        checksum: &GroupChecksum,
    ) {
        self.sums[offset / GROUP].store(checksum.sum(keys), Ordering::Relaxed);
        for (slot, key) in self.keys[offset..][..GROUP].iter().zip(keys) {
            slot.store(key.0, Ordering::Relaxed);
        }
    }

    /// Recomputes the common set of a slot's group.
    #[inline]
    pub(crate) fn update_common(&self, offset: usize) {
        let group = offset / GROUP;
        let sets = &self.sets[group * GROUP..][..GROUP];
        let first = sets[0].load(Ordering::Relaxed);
        let differing_bits = sets
            .iter()
            .fold(0, |bits, set| bits | (set.load(Ordering::Relaxed) ^ first));

        let common = if differing_bits == 0 { first } else { 0 };
        if self.common[group].load(Ordering::Relaxed) != common {
            self.common[group].store(common, Ordering::Release);
        }
    }

    /// Asserts that the summaries of all groups are right.
    #[cfg(test)]
    pub(crate) fn audit(&self, checksum: &GroupChecksum) {
        for group in 0..GROUPS {
            let first = group * GROUP;
            let keys = std::array::from_fn(|index| BlockKey(self.key(first + index)));
            let sum = checksum.sum(&keys);
            assert_eq!(self.sums[group].load(Ordering::Relaxed), sum, "{group}");

            let common = HolderSetId(self.common[group].load(Ordering::Relaxed));
            let agree = (first..first + GROUP).all(|offset| self.set(offset) == self.set(first));
            let expected = if agree {
                self.set(first)
            } else {
                HolderSetId::EMPTY
            };
            assert_eq!(common, expected, "settled: {group}");
        }
    }
}

/// The keyed checksum of a group: a sum with one term per block key.
///
/// This is NH from the message authentication code UMAC (Black et al., CRYPTO 1999), with XOR
/// instead of addition. Each key is mixed with the secret for its position, and its two halves are
/// multiplied. For any two groups, even ones that an attacker chose, at most a few in 2³² secrets
/// give equal sums. For keys that are hashes, equal sums are as rare as equal keys.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GroupChecksum([u64; GROUP]);

impl GroupChecksum {
    /// Secrets made from a seed, by the steps of SplitMix64.
    pub(crate) fn new(seed: u64) -> Self {
        let mut state = seed;
        Self(std::array::from_fn(|_| {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            mixed ^ (mixed >> 31)
        }))
    }

    /// The term of the key at an offset of its page.
    #[inline]
    pub(crate) fn term_at(&self, offset: usize, key: u64) -> u64 {
        term(self.0[offset % GROUP], key)
    }

    #[inline]
    pub(crate) fn sum(&self, keys: &[BlockKey; GROUP]) -> u64 {
        let pairs = self.0.iter().zip(keys);
        pairs.fold(0, |sum, (secret, key)| {
            sum.wrapping_add(term(*secret, key.0))
        })
    }

    /// The sum for keys that are given in reverse order.
    #[inline]
    pub(crate) fn sum_reversed(&self, keys: &[BlockKey; GROUP]) -> u64 {
        let pairs = self.0.iter().rev().zip(keys);
        pairs.fold(0, |sum, (secret, key)| {
            sum.wrapping_add(term(*secret, key.0))
        })
    }
}

/// Multiplies 32 by 32 bits, of which every x86-64 processor can do two at once.
#[inline]
fn term(secret: u64, key: u64) -> u64 {
    let mixed = key ^ secret;
    (mixed & 0xffff_ffff) * (mixed >> 32)
}
