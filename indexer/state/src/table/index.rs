//! Finds a table's blocks by hash, and notices a second hash with the same key.
//!
//! Several engine hashes may have one key: extras that the engine hashes but does not publish, or
//! an adapter that was loaded again. The membership must last as long as the last of those hashes.
//! An index of all keys would notice that, at the price of the index of hashes once more. But a key
//! is a hash of the parent's key, so blocks with equal keys have parents with equal keys. Each
//! block is therefore found in one of three ways:
//!
//! | block | its key is found |
//! |---|---|
//! | *linked*: right behind its parent, whose key is not shared | behind that parent |
//! | *shared*: another hash has had its key | in `shared`, which counts, until no hash has the key |
//! | *head*: any other block | in `by_key` |
//!
//! If two different prefixes collide in all 64 bits of their keys, and the older block is linked,
//! the collision goes unnoticed. The table stays sound, but readers hear of that key twice, and hear
//! of its removal while the other hash still has it. A copy that holds the older block as a head
//! notices, as an older release with an index of all keys does. The fingerprints of such copies then
//! part. An image of runs keeps each block's kind, but a sorted image makes all blocks heads, and
//! later blocks may lie differently in a restored copy.
//!
//! By chance that hardly ever happens, but a writer can cause it without any search: the chain value
//! of a first block is its local hash, which the writer may set to a linked block's chain value.

use hashbrown::HashMap;
use proto_model::Medium;

use super::run::has;
use super::run_list::{RunList, SlotId, position_of, run_of};
use crate::slot_index::{DenseIndex, SparseIndex, mix};

/// Everything that can be derived from the runs. A snapshot does without it.
#[derive(Debug, Clone, Default)]
pub(crate) struct TableIndex {
    pub(super) by_hash: DenseIndex,
    pub(super) by_key: SparseIndex,
    pub(super) shared: HashMap<u64, SharedKeyRefCounts, Mixing>,
}

/// How many hashes have a key, and how many of them are members on each medium.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SharedKeyRefCounts {
    pub(super) hashes: u32,
    pub(super) members: [u32; Medium::ALL.len()],
}

impl TableIndex {
    pub(super) fn of(runs: &RunList) -> Self {
        let mut index = Self::default();

        index.by_hash.grow(runs.blocks, hashes_of(runs));
        let heads = runs.ids(|run| run.heads).count();
        index.by_key.grow(heads, keys_of_heads(runs));
        for id in runs.ids(|run| run.shared) {
            index.add_shared(runs, id);
        }
        index
    }

    pub(crate) fn bytes(&self) -> usize {
        self.by_hash.bytes() + self.by_key.bytes() + self.shared.allocation_size()
    }

    #[inline]
    pub(super) fn find_head(&self, runs: &RunList, key: u64) -> Option<SlotId> {
        self.by_key.find(key, |id| runs.block(id).key == key)
    }

    #[inline]
    pub(super) fn is_shared(&self, key: u64) -> bool {
        !self.shared.is_empty() && self.shared.contains_key(&key)
    }

    /// Provides capacity for blocks that are not in a run yet.
    #[inline]
    pub(super) fn reserve_hashes(&mut self, runs: &RunList, more: usize) {
        if !self.by_hash.has_capacity_for(more) {
            self.by_hash.grow(more, hashes_of(runs));
        }
    }

    /// Provides capacity for blocks that are not marked as heads yet.
    #[inline]
    pub(super) fn reserve_heads(&mut self, runs: &RunList, more: usize) {
        if !self.by_key.has_capacity_for(more) {
            self.by_key.grow(more, keys_of_heads(runs));
        }
    }

    pub(super) fn add_shared(&mut self, runs: &RunList, id: SlotId) {
        let shared = self.shared.entry(runs.block(id).key).or_default();
        shared.hashes += 1;

        let media = &runs[run_of(id)].media;
        for (members, masks) in shared.members.iter_mut().zip(media) {
            if has(masks.members, position_of(id)) {
                *members += 1;
            }
        }
    }

    /// Forgets one of a shared key's hashes, which is no member any more.
    pub(super) fn remove_shared(&mut self, key: u64) {
        if let Some(shared) = self.shared.get_mut(&key) {
            shared.hashes -= 1;
            if shared.hashes == 0 {
                self.shared.remove(&key);
            }
        }
    }

    /// Counts one of a shared key's hashes as a member, or no longer. True if that changed whether
    /// the key is a member.
    pub(super) fn count_shared_member(
        &mut self,
        key: u64,
        medium: Medium,
        is_member: bool,
    ) -> bool {
        let Some(shared) = self.shared.get_mut(&key) else {
            return true;
        };

        let members = &mut shared.members[medium as usize];
        if is_member {
            *members += 1;
            *members == 1
        } else {
            *members -= 1;
            *members == 0
        }
    }
}

fn hashes_of(runs: &RunList) -> impl Iterator<Item = (u64, SlotId)> {
    runs.ids(|run| run.live).map(|id| (runs.block(id).hash, id))
}

fn keys_of_heads(runs: &RunList) -> impl Iterator<Item = (u64, SlotId)> {
    runs.ids(|run| run.heads).map(|id| (runs.block(id).key, id))
}

/// Hashes one u64 with [`mix`].
type Mixing = std::hash::BuildHasherDefault<MixHasher>;

#[derive(Debug, Default)]
pub(super) struct MixHasher(u64);

impl std::hash::Hasher for MixHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = mix(self.0 ^ u64::from(*byte));
        }
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = mix(self.0 ^ value);
    }
}
