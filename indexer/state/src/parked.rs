//! Holds *parked* blocks: an engine has announced them, but they cannot be indexed until another
//! block's key is known, usually their parent's.
//!
//! A store that is full or learning holds a million of them, whatever its memory. So they are kept
//! compactly, in about 70 bytes each.

mod id_index;
mod pages;

use proto_model::{EngineHash, LocalHash, Medium};
use serde::{Deserialize, Serialize};

use id_index::IdIndex;
use pages::ParkedBlockPages;

/// A physical copy whose key is not known yet. Images serialize this struct, so the order of its
/// fields must never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedBlockCopy {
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
pub(crate) struct ParkedBlockCopies {
    next_id: u64,
    copies: ParkedBlockPages,
    by_needs: IdIndex,
    by_location: IdIndex,
    by_medium: [usize; Medium::ALL.len()],
    /// For each medium, an id below which it has no copy.
    searched: [u64; Medium::ALL.len()],
}

impl ParkedBlockCopies {
    pub(crate) fn len(&self) -> usize {
        self.by_medium.iter().sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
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
        self.before(id).count() as u64
    }

    fn before(&self, end: u64) -> impl Iterator<Item = (u64, &ParkedBlockCopy)> {
        self.copies
            .iter_from(0)
            .take_while(move |(id, _)| *id < end)
    }

    pub(crate) fn spaces_mut(&mut self) -> impl Iterator<Item = &mut u16> {
        self.copies.iter_mut().map(|copy| &mut copy.space)
    }

    /// Oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &ParkedBlockCopy> {
        self.copies.iter_from(0).map(|(_, copy)| copy)
    }

    pub(crate) fn push(&mut self, copy: ParkedBlockCopy) {
        let id = self.next_id;
        self.next_id += 1;

        self.by_needs.insert(copy.needs.0, id);
        self.by_location
            .insert(location_key(copy.hash, copy.group, copy.medium), id);
        self.by_medium[copy.medium as usize] += 1;
        self.copies.push(id, copy);
    }

    pub(crate) fn pop_oldest(&mut self) -> Option<ParkedBlockCopy> {
        let (id, _) = self.copies.iter_from(0).next()?;
        self.remove(id)
    }

    pub(crate) fn pop_oldest_on(&mut self, medium: Medium) -> Option<ParkedBlockCopy> {
        let id = self
            .copies
            .iter_from(self.searched[medium as usize])
            .find(|(_, copy)| copy.medium == medium)
            .map_or(self.next_id, |(id, _)| id);

        self.searched[medium as usize] = id;
        self.remove(id)
    }

    pub(crate) fn remove(&mut self, id: u64) -> Option<ParkedBlockCopy> {
        let copy = self.copies.remove(id)?;
        self.by_needs.remove(copy.needs.0, id);
        self.by_location
            .remove(location_key(copy.hash, copy.group, copy.medium), id);
        self.by_medium[copy.medium as usize] -= 1;
        Some(copy)
    }

    /// Whether a copy waits for `hash`.
    pub(crate) fn is_needed(&self, hash: EngineHash) -> bool {
        self.waiting_for(hash).next().is_some()
    }

    /// The copies that wait for `hash` with their ids, oldest first.
    pub(crate) fn needing(&self, hash: EngineHash) -> Vec<(u64, ParkedBlockCopy)> {
        self.waiting_for(hash).collect()
    }

    fn waiting_for(&self, hash: EngineHash) -> impl Iterator<Item = (u64, ParkedBlockCopy)> {
        let ids = self.by_needs.candidates(hash.0);
        ids.filter_map(|id| Some((id, *self.copies.get(id)?)))
            .filter(move |(_, copy)| copy.needs == hash)
    }

    /// The id of the oldest copy of `hash` in this group and medium.
    pub(crate) fn oldest_copy(&self, hash: EngineHash, group: u16, medium: Medium) -> Option<u64> {
        let is_there =
            |copy: &ParkedBlockCopy| (copy.hash, copy.group, copy.medium) == (hash, group, medium);
        self.by_location
            .candidates(location_key(hash, group, medium))
            .find(|id| self.copies.get(*id).is_some_and(is_there))
    }

    /// The index of that copy's key space.
    pub(crate) fn space_of(&self, hash: EngineHash, group: u16, medium: Medium) -> Option<u16> {
        let id = self.oldest_copy(hash, group, medium)?;
        Some(self.copies.get(id)?.space)
    }

    /// Removes that copy; false if there is none.
    pub(crate) fn take_copy(&mut self, hash: EngineHash, group: u16, medium: Medium) -> bool {
        let oldest = self.oldest_copy(hash, group, medium);
        oldest.is_some_and(|id| self.remove(id).is_some())
    }

    /// Drops the copies that match, and returns their number.
    pub(crate) fn drop_where(&mut self, is_dropped: impl Fn(&ParkedBlockCopy) -> bool) -> usize {
        self.drop_before(self.next_id, is_dropped)
    }

    /// As [`Self::drop_where`], among the copies with a lower id than `end`.
    pub(crate) fn drop_before(
        &mut self,
        end: u64,
        is_dropped: impl Fn(&ParkedBlockCopy) -> bool,
    ) -> usize {
        let copies = self.before(end).filter(|(_, copy)| is_dropped(copy));
        let ids: Vec<u64> = copies.map(|(id, _)| id).collect();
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

fn location_key(hash: EngineHash, group: u16, medium: Medium) -> u64 {
    hash.0 ^ (u64::from(group) << 32) ^ ((medium as u64) << 48)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// More than there are short hashes, so many of those collide.
    const COPIES: u64 = 100_000;

    /// Copy number `n` waits for number `n - 1`.
    fn chain() -> ParkedBlockCopies {
        let mut parked = ParkedBlockCopies::default();
        for number in 1..=COPIES {
            parked.push(ParkedBlockCopy {
                hash: EngineHash(number),
                needs: EngineHash(number - 1),
                local: Some(LocalHash(number)),
                space: 0,
                medium: Medium::Gpu,
                group: 0,
            });
        }
        parked
    }

    #[test]
    fn parked_copies_of_one_block_leave_oldest_first_on_each_medium() {
        let mut parked = ParkedBlockCopies::default();
        let mut expected = Vec::new();

        for number in 0..2000_u16 {
            let medium = Medium::ALL[usize::from(number % 2)];
            let copy = ParkedBlockCopy {
                hash: EngineHash(u64::from(number % 11)),
                needs: EngineHash(0),
                local: None,
                space: number,
                medium,
                group: 0,
            };
            parked.push(copy);
            expected.push(copy);

            if number % 5 == 0 {
                let oldest = expected.iter().position(|other| other.medium == medium);
                assert_eq!(
                    parked.pop_oldest_on(medium),
                    Some(expected.remove(oldest.unwrap()))
                );
            } else if number % 3 == 0 {
                let is_same =
                    |other: &ParkedBlockCopy| (other.hash, other.medium) == (copy.hash, medium);
                expected.remove(expected.iter().position(is_same).unwrap());
                assert!(parked.take_copy(copy.hash, 0, medium));
            }
        }

        assert!(parked.iter().eq(&expected));
        assert!(
            parked
                .needing(EngineHash(0))
                .iter()
                .map(|(_, copy)| copy)
                .eq(&expected)
        );
    }

    #[test]
    fn parked_copies_are_found_only_by_their_own_hashes() {
        let mut parked = chain();
        let snapshot = parked.clone();
        let is_kept = |number: u64| number.is_multiple_of(5);

        parked.drop_where(|copy| !is_kept(copy.hash.0));

        for number in 1..=COPIES {
            let id = is_kept(number).then_some(number - 1);
            let waiting = parked.needing(EngineHash(number - 1));
            assert!(waiting.iter().map(|(id, _)| *id).eq(id), "{number}");
            assert_eq!(parked.oldest_copy(EngineHash(number), 0, Medium::Gpu), id);
            assert_eq!(parked.oldest_copy(EngineHash(number), 1, Medium::Gpu), None);
        }
        assert!(snapshot.iter().map(|copy| copy.hash.0).eq(1..=COPIES));
    }
}
