//! Copies that wait until the key of some engine hash is known.

use std::collections::{BTreeMap, BTreeSet};

use proto_model::{EngineHash, LocalHash, Medium};
use serde::{Deserialize, Serialize};

/// A physical copy whose key is not known yet. Images serialize this struct, so the order of its
/// fields must never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedCopy {
    pub hash: EngineHash,
    /// The hash whose key it needs: its parent's, or its own if it was stored by hash.
    pub needs: EngineHash,
    /// What to chain onto the parent's key; `None` if it was stored by hash.
    pub local: Option<LocalHash>,
    /// Index into the publisher's key spaces.
    pub space: u16,
    pub medium: Medium,
    /// The engine's number of the group, not its index, which may change meanwhile.
    pub group: u16,
}

/// The parked copies of one publisher, oldest first.
#[derive(Debug, Clone, Default)]
pub(crate) struct Parked {
    next_id: u64,
    copies: BTreeMap<u64, ParkedCopy>,
    by_needs: BTreeSet<(EngineHash, u64)>,
    by_location: BTreeSet<(EngineHash, u16, Medium, u64)>,
    by_medium: [usize; Medium::ALL.len()],
    /// For each medium, an id below which it has no copy.
    searched: [u64; Medium::ALL.len()],
}

impl Parked {
    pub(crate) fn len(&self) -> usize {
        self.copies.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.copies.is_empty()
    }

    pub(crate) fn len_on(&self, medium: Medium) -> usize {
        self.by_medium[medium as usize]
    }

    pub(crate) fn has_copies_on(&self, medium: Medium) -> bool {
        self.by_medium[medium as usize] > 0
    }

    /// The id of the next copy. Ids grow with each one.
    pub(crate) fn next_id(&self) -> u64 {
        self.next_id
    }

    pub(crate) fn count_before(&self, id: u64) -> u64 {
        self.copies.range(..id).count() as u64
    }

    pub(crate) fn spaces_mut(&mut self) -> impl Iterator<Item = &mut u16> {
        self.copies.values_mut().map(|copy| &mut copy.space)
    }

    /// Oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &ParkedCopy> {
        self.copies.values()
    }

    pub(crate) fn push(&mut self, copy: ParkedCopy) {
        let id = self.next_id;
        self.next_id += 1;

        self.by_needs.insert((copy.needs, id));
        self.by_location
            .insert((copy.hash, copy.group, copy.medium, id));
        self.by_medium[copy.medium as usize] += 1;
        self.copies.insert(id, copy);
    }

    pub(crate) fn pop_oldest(&mut self) -> Option<ParkedCopy> {
        let id = *self.copies.first_key_value()?.0;
        self.remove(id)
    }

    pub(crate) fn pop_oldest_on(&mut self, medium: Medium) -> Option<ParkedCopy> {
        let mut copies = self.copies.range(self.searched[medium as usize]..);
        let oldest = copies.find(|(_, copy)| copy.medium == medium);
        let id = oldest.map_or(self.next_id, |(id, _)| *id);

        self.searched[medium as usize] = id;
        self.remove(id)
    }

    pub(crate) fn remove(&mut self, id: u64) -> Option<ParkedCopy> {
        let copy = self.copies.remove(&id)?;
        self.by_needs.remove(&(copy.needs, id));
        self.by_location
            .remove(&(copy.hash, copy.group, copy.medium, id));
        self.by_medium[copy.medium as usize] -= 1;
        Some(copy)
    }

    /// Whether a copy waits for `hash`.
    pub(crate) fn is_needed(&self, hash: EngineHash) -> bool {
        let mut ids = self.by_needs.range((hash, 0)..=(hash, u64::MAX));
        ids.next().is_some()
    }

    /// The copies that wait for `hash` with their ids, oldest first.
    pub(crate) fn needing(&self, hash: EngineHash) -> Vec<(u64, ParkedCopy)> {
        let ids = self.by_needs.range((hash, 0)..=(hash, u64::MAX));
        ids.filter_map(|(_, id)| self.copies.get(id).map(|copy| (*id, *copy)))
            .collect()
    }

    /// The id of the oldest copy of `hash` in this group and medium.
    pub(crate) fn oldest_copy(&self, hash: EngineHash, group: u16, medium: Medium) -> Option<u64> {
        let range = (hash, group, medium, 0)..=(hash, group, medium, u64::MAX);
        self.by_location.range(range).next().map(|(.., id)| *id)
    }

    /// The index of that copy's key space.
    pub(crate) fn space_of(&self, hash: EngineHash, group: u16, medium: Medium) -> Option<u16> {
        let id = self.oldest_copy(hash, group, medium)?;
        Some(self.copies.get(&id)?.space)
    }

    /// Removes that copy; false if there is none.
    pub(crate) fn take_copy(&mut self, hash: EngineHash, group: u16, medium: Medium) -> bool {
        let oldest = self.oldest_copy(hash, group, medium);
        oldest.is_some_and(|id| self.remove(id).is_some())
    }

    /// Drops the copies that match, and returns their number.
    pub(crate) fn drop_where(&mut self, is_dropped: impl Fn(&ParkedCopy) -> bool) -> usize {
        self.drop_before(self.next_id, is_dropped)
    }

    /// As [`Self::drop_where`], among the copies with a lower id than `end`.
    pub(crate) fn drop_before(
        &mut self,
        end: u64,
        is_dropped: impl Fn(&ParkedCopy) -> bool,
    ) -> usize {
        let copies = self
            .copies
            .range(..end)
            .filter(|(_, copy)| is_dropped(copy));
        let ids: Vec<u64> = copies.map(|(id, _)| *id).collect();
        for id in &ids {
            self.remove(*id);
        }
        ids.len()
    }

    /// Drops the blocks on the medium that descend from `ancestor`, and returns their number.
    pub(crate) fn drop_below(&mut self, ancestor: EngineHash, medium: Medium) -> usize {
        let before = self.len();
        let mut parents = vec![ancestor];

        while let Some(parent) = parents.pop() {
            for (id, copy) in self.needing(parent) {
                if copy.local.is_some() && copy.medium == medium {
                    self.remove(id);
                    parents.push(copy.hash);
                }
            }
        }
        before - self.len()
    }
}
