//! The blocks of one publisher: engine hash, key, and counts of copies.
//!
//! ```text
//!  by_hash: hash ─┐              slots: [hash|key|meta] [hash|key|meta] ...
//!                 ├─▶ slot index ──▶ 24 bytes each, reused through a free list
//!  by_key:  key ──┘
//!  shared:  key ──▶ counts, for the keys that more than one hash has
//! ```
//!
//! Several engine hashes may have one key: extras that the engine hashes but does not publish,
//! or an adapter loaded again. The membership must last as long as the last of them. Counting
//! that for every key would cost another 16 bytes per block. So `by_key` only finds the *first*
//! hash of a key. When a second one comes, the key moves to `shared`, which counts, and stays
//! there until no hash has it.

mod runs;

mod slot_meta;

use std::collections::BTreeSet;

use hashbrown::HashMap;
use proto_model::{BlockKey, Medium};

pub(crate) use self::runs::{NewBlock, RUN};
use self::slot_meta::SlotMeta;
pub(crate) use self::slot_meta::{COPIES_MAX, GROUPS_MAX};
use crate::slot_index::{SlotIndex, mix};

/// Ends the free list.
const NONE: u32 = u32::MAX;

/// Names a slot until it is freed.
pub(crate) type SlotId = u32;

#[derive(Debug, Clone, Copy)]
struct Slot {
    /// The engine hash, or the next free slot.
    hash: u64,
    key: u64,
    meta: SlotMeta,
}

/// How many hashes have a key, and how many of them are members per medium.
#[derive(Debug, Clone, Copy, Default)]
struct SharedKey {
    slots: u32,
    present: [u32; Medium::ALL.len()],
}

#[derive(Debug, Clone)]
pub(crate) struct Table {
    slots: Vec<Slot>,
    free: u32,
    by_hash: SlotIndex,
    by_key: SlotIndex,
    shared: HashMap<u64, SharedKey, Mixing>,
    /// Copies of groups other than the first: (slot, group, medium) -> count.
    side: HashMap<u64, u32, Mixing>,
    members: [u64; Medium::ALL.len()],
    copies: [u64; Medium::ALL.len()],
}

impl Default for Table {
    fn default() -> Self {
        Self {
            slots: Vec::new(),
            free: NONE,
            by_hash: SlotIndex::default(),
            by_key: SlotIndex::default(),
            shared: HashMap::default(),
            side: HashMap::default(),
            members: [0; Medium::ALL.len()],
            copies: [0; Medium::ALL.len()],
        }
    }
}

impl Table {
    pub(crate) fn len(&self) -> usize {
        self.by_hash.len()
    }

    /// Slots plus side counts: what the limit on blocks bounds.
    pub(crate) fn weight(&self) -> usize {
        self.by_hash.len() + self.side.len()
    }

    /// Keys that are members on `medium`.
    pub(crate) fn members(&self, medium: Medium) -> u64 {
        self.members[medium as usize]
    }

    pub(crate) fn has_members(&self) -> bool {
        self.members.iter().any(|count| *count > 0)
    }

    /// Whether any copy lies elsewhere than on `medium`.
    pub(crate) fn has_copies_off(&self, medium: Medium) -> bool {
        Medium::ALL
            .iter()
            .any(|other| *other != medium && self.copies[*other as usize] > 0)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.slots.capacity() * size_of::<Slot>()
            + self.by_hash.bytes()
            + self.by_key.bytes()
            + self.shared.allocation_size()
            + self.side.allocation_size()
    }

    #[inline]
    pub(crate) fn find(&self, hash: u64) -> Option<SlotId> {
        let matches = |id| self.slots[id as usize].hash == hash;
        self.by_hash.find(hash, matches)
    }

    pub(crate) fn hash(&self, id: SlotId) -> u64 {
        self.slots[id as usize].hash
    }

    pub(crate) fn key(&self, id: SlotId) -> u64 {
        self.slots[id as usize].key
    }

    /// The index of the key space that the block was stored in.
    pub(crate) fn space(&self, id: SlotId) -> u16 {
        self.slots[id as usize].meta.space()
    }

    pub(crate) fn is_member(&self, id: SlotId, medium: Medium) -> bool {
        self.slots[id as usize].meta.member(medium)
    }

    /// Every slot in use, in arbitrary order.
    pub(crate) fn ids(&self) -> impl Iterator<Item = SlotId> + '_ {
        (0..)
            .zip(&self.slots)
            .filter(|(_, slot)| slot.meta != SlotMeta::FREE)
            .map(|(id, _)| id)
    }

    /// The keys that are members on `medium`, each once. Most keys follow their parent's.
    pub(crate) fn member_keys(&self, medium: Medium) -> Vec<BlockKey> {
        let mut keys = Vec::new();
        let mut shared_keys = BTreeSet::new();
        for id in self.ids().filter(|id| self.is_member(*id, medium)) {
            let slot = self.slots[id as usize];
            if !slot.meta.shared() || shared_keys.insert(slot.key) {
                keys.push(BlockKey(slot.key));
            }
        }
        keys
    }

    /// Adds a block that is not in the table. It must be given a copy next, or
    /// be released.
    #[inline]
    pub(crate) fn insert(&mut self, hash: u64, key: u64, space: u16) -> SlotId {
        let id = self.take_slot(Slot {
            hash,
            key,
            meta: SlotMeta::new(space),
        });
        let hash_of = |id| self.slots[id as usize].hash;
        self.by_hash.insert(hash, id, hash_of);
        self.link_key(id, key);
        id
    }

    /// Frees the slot if no copy is left, and returns whether it did.
    pub(crate) fn release(&mut self, id: SlotId) -> bool {
        let slot = self.slots[id as usize];
        if slot.meta == SlotMeta::FREE || !slot.meta.has_no_copies() {
            return false;
        }
        self.free_slot(id, slot);
        true
    }

    /// Copies of the block on `medium` in the group at index `group`.
    pub(crate) fn copies(&self, id: SlotId, group: usize, medium: Medium) -> u32 {
        if group == 0 {
            return self.slots[id as usize].meta.copies(medium);
        }
        self.side
            .get(&side_key(id, group, medium))
            .copied()
            .unwrap_or(0)
    }

    /// Counts one more copy; false if the count is at its maximum.
    pub(crate) fn add_copy(&mut self, id: SlotId, group: usize, medium: Medium) -> bool {
        let held = self.copies(id, group, medium);
        if held < COPIES_MAX {
            self.set_copies(id, group, medium, held + 1);
        }
        held < COPIES_MAX
    }

    /// Takes one copy away; false if there is none.
    pub(crate) fn take_copy(&mut self, id: SlotId, group: usize, medium: Medium) -> bool {
        let held = self.copies(id, group, medium);
        if held > 0 {
            self.set_copies(id, group, medium, held - 1);
        }
        held > 0
    }

    pub(crate) fn set_copies(&mut self, id: SlotId, group: usize, medium: Medium, count: u32) {
        let held = self.copies(id, group, medium);
        let total = &mut self.copies[medium as usize];
        *total = *total - u64::from(held) + u64::from(count);
        let meta = &mut self.slots[id as usize].meta;
        if group == 0 {
            meta.set_copies(medium, count);
            return;
        }
        let key = side_key(id, group, medium);
        if count == 0 {
            if self.side.remove(&key).is_some() {
                meta.add_side(-1);
            }
        } else if self.side.insert(key, count).is_none() {
            meta.add_side(1);
        }
    }

    /// Makes the block a member on `medium`, or not. True if that changed
    /// whether the *key* is one.
    pub(crate) fn set_member(&mut self, id: SlotId, medium: Medium, member: bool) -> bool {
        let slot = &mut self.slots[id as usize];
        if slot.meta.member(medium) == member {
            return false;
        }
        slot.meta.set_member(medium, member);
        let mut changed = true;
        if slot.meta.shared()
            && let Some(shared) = self.shared.get_mut(&slot.key)
        {
            let present = &mut shared.present[medium as usize];
            let before = *present;
            *present = if member { before + 1 } else { before - 1 };
            changed = (before == 0) != (*present == 0);
        }
        if changed {
            let count = &mut self.members[medium as usize];
            *count = if member { *count + 1 } else { *count - 1 };
        }
        changed
    }

    #[inline]
    fn take_slot(&mut self, slot: Slot) -> SlotId {
        if self.free != NONE {
            let id = self.free;
            // A free slot's hash was written from a slot number.
            #[expect(clippy::cast_possible_truncation, reason = "written from a u32")]
            let next = self.slots[id as usize].hash as u32;
            self.free = next;
            self.slots[id as usize] = slot;
            return id;
        }
        if self.slots.len() == self.slots.capacity() {
            // An eighth at a time: doubling would waste half of a large table.
            self.slots.reserve_exact(self.slots.len() / 8 + 16);
        }
        let id = u32::try_from(self.slots.len()).unwrap_or(NONE);
        self.slots.push(slot);
        id
    }

    #[inline]
    fn free_slot(&mut self, id: SlotId, slot: Slot) {
        self.by_hash.remove(self.by_hash.probe(slot.hash), id);
        if !slot.meta.shared() {
            self.by_key.remove(self.by_key.probe(slot.key), id);
        } else if let Some(shared) = self.shared.get_mut(&slot.key) {
            shared.slots -= 1;
            if shared.slots == 0 {
                self.shared.remove(&slot.key);
            }
        }
        self.return_slot(id);
    }

    #[inline]
    fn return_slot(&mut self, id: SlotId) {
        self.slots[id as usize] = Slot {
            hash: u64::from(self.free),
            key: 0,
            meta: SlotMeta::FREE,
        };
        self.free = id;
    }

    #[inline]
    fn link_key(&mut self, id: SlotId, key: u64) {
        let key_of = |id| self.slots[id as usize].key;
        match self.by_key.find(key, |other| key_of(other) == key) {
            None if !self.shared.contains_key(&key) => self.by_key.insert(key, id, key_of),
            first => self.share_key(id, key, first),
        }
    }

    /// `first` is the slot that has had the key alone.
    #[cold]
    fn share_key(&mut self, id: SlotId, key: u64, first: Option<SlotId>) {
        let shared = self.shared.entry(key).or_default();
        if let Some(first) = first {
            self.by_key.remove(self.by_key.probe(key), first);
            let meta = &mut self.slots[first as usize].meta;
            meta.set_shared();
            shared.slots = 1;
            shared.present = Medium::ALL.map(|medium| u32::from(meta.member(medium)));
        }
        shared.slots += 1;
        self.slots[id as usize].meta.set_shared();
    }
}

fn side_key(id: SlotId, group: usize, medium: Medium) -> u64 {
    u64::from(id) << 8 | (group as u64) << 2 | medium as u64
}

/// Hashes one u64 with [`mix`].
type Mixing = std::hash::BuildHasherDefault<MixHasher>;

#[derive(Debug, Default)]
struct MixHasher(u64);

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
