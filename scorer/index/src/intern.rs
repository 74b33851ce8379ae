//! Interns holder sets: each distinct set is stored once, and edits map one set to another.
//!
//! A set with one holder is encoded in its id. Any other set has a record in the set pages, which
//! is looked up by content and counts the blocks that refer to it. A record without references is
//! retired, and reused after the epoch has advanced.

mod allocator;
mod edits;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use proto_model::MediumSet;

use crate::lanes;
use crate::lanes::{DecodedHolderSet, HolderSetId};
use crate::shared::{HolderSetPage, IndexRoot, SET_PAGE};
use crate::sync::{AtomicU64, spare_word};
use allocator::Allocator;
use edits::EditCache;

pub(crate) use edits::HolderSetEdit;

/// One reference in a record's header.
const REFERENCE: u64 = 1 << 16;

/// There is no memory for another record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HolderSetMemoryFull;

#[derive(Debug, Default)]
pub(crate) struct HolderSetInterner {
    by_content: HashTable<u32>,
    allocator: Allocator,
    /// Records that may have no reference.
    retired: Vec<u32>,
    edits: EditCache,
    /// Lanes of the set being built.
    building: Vec<u64>,
    /// The remaining memory budget in bytes. The writer sets it; allocations subtract from it.
    pub(crate) budget: usize,
}

impl HolderSetInterner {
    /// Bytes of the metadata and the pages.
    pub(crate) fn bytes(&self) -> usize {
        self.by_content.allocation_size()
            + self.allocator.bytes()
            + (self.retired.capacity() * 4)
            + self.building.capacity() * 8
            + self.edits.bytes()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_content.len()
    }

    /// The records of at most `limit` sets.
    pub(crate) fn records(&self, limit: usize) -> Vec<u32> {
        self.by_content.iter().take(limit).copied().collect()
    }

    /// The number of records that may be reclaimable.
    pub(crate) fn retired(&self) -> usize {
        self.retired.len()
    }

    /// The number of set pages ever used.
    pub(crate) fn high_water_mark(&self) -> usize {
        self.allocator.high_water_mark()
    }

    /// The set after an edit. A record that is new has no reference yet.
    #[inline]
    pub(crate) fn edit(
        &mut self,
        root: &IndexRoot,
        set: HolderSetId,
        edit: HolderSetEdit,
    ) -> Result<HolderSetId, HolderSetMemoryFull> {
        // A set of at most one holder is encoded in its id, so these edits need no record.
        match (set.view(), edit) {
            (DecodedHolderSet::Empty, HolderSetEdit::Add { slot, medium }) => {
                return Ok(HolderSetId::one(slot, MediumSet::EMPTY.with(medium)));
            }
            (DecodedHolderSet::One { slot: only, media }, HolderSetEdit::Add { slot, medium })
                if only == slot =>
            {
                return Ok(HolderSetId::one(slot, media.with(medium)));
            }
            (
                DecodedHolderSet::One { slot: only, media },
                HolderSetEdit::Remove { slot, medium },
            ) => {
                if only != slot {
                    return Ok(set);
                }
                return Ok(HolderSetId::one(slot, media.without(medium)));
            }
            _ => {}
        }

        if let Some(cached) = self.edits.get(set, edit) {
            return Ok(cached);
        }

        self.load(root, set);
        // Interning an unchanged set from a condemned page would give it a new id, and the edit
        // would seem to have changed something.
        let after = if edit.apply(&mut self.building) {
            self.intern(root)?
        } else {
            set
        };
        self.edits.put(set, edit, after);
        Ok(after)
    }

    /// The set without the slots in `ended` (one word per span). A record in a condemned page is
    /// copied to another page.
    pub(crate) fn clean(
        &mut self,
        root: &IndexRoot,
        set: HolderSetId,
        ended: &[u64],
    ) -> Result<HolderSetId, HolderSetMemoryFull> {
        let ended_in = |span: u32| ended.get(span as usize).copied().unwrap_or(0);
        match set.view() {
            DecodedHolderSet::Empty => return Ok(set),
            DecodedHolderSet::One { slot, .. } => {
                let (span, bit) = lanes::locate(slot);
                let has_ended = ended_in(span) & bit != 0;
                return Ok(if has_ended { HolderSetId::EMPTY } else { set });
            }
            DecodedHolderSet::Record(_) => {}
        }

        if let Some(cached) = self.edits.get(set, HolderSetEdit::Clean) {
            return Ok(cached);
        }

        self.load(root, set);
        for lane in &mut self.building {
            *lane &= !ended_in(lanes::span(*lane));
        }
        self.building.retain(|lane| lane & lanes::SLOTS != 0);

        let after = self.intern(root)?;
        self.edits.put(set, HolderSetEdit::Clean, after);
        Ok(after)
    }

    /// Notes that `count` more blocks refer to the set.
    pub(crate) fn refer(&mut self, root: &IndexRoot, set: HolderSetId, count: u32) {
        if let DecodedHolderSet::Record(record) = set.view() {
            let header = word(root, record);
            let updated = header.load(Ordering::Relaxed) + REFERENCE * u64::from(count);
            header.store(updated, Ordering::Relaxed);
        }
    }

    /// Notes that `count` fewer blocks refer to the set.
    pub(crate) fn release(&mut self, root: &IndexRoot, set: HolderSetId, count: u32) {
        if let DecodedHolderSet::Record(record) = set.view() {
            let header = word(root, record);
            let updated = header.load(Ordering::Relaxed) - REFERENCE * u64::from(count);
            header.store(updated, Ordering::Relaxed);
            if updated < REFERENCE {
                self.retired.push(record);
            }
        }
    }

    /// Frees the retired records that have no references. The epoch must have advanced since they
    /// were retired.
    pub(crate) fn reclaim(&mut self, root: &IndexRoot) {
        let mut retired = std::mem::take(&mut self.retired);
        let mut freed = false;
        for record in retired.drain(..) {
            let header = word(root, record);
            // Without references, the header is just the number of lanes. A record may be listed
            // twice, and its header is 0 the second time.
            let lane_count = header.load(Ordering::Relaxed);
            if lane_count >= REFERENCE || lane_count == 0 {
                continue;
            }

            let hash = content_hash(root, record);
            if let Ok(entry) = self.by_content.find_entry(hash, |other| *other == record) {
                entry.remove();
            }
            header.store(0, Ordering::Relaxed);
            self.allocator.give_back(record, lane_count as usize + 1);
            freed = true;
        }
        self.retired = retired;

        if freed {
            self.edits.clear();
            self.shrink(root);
        }
    }

    /// Whether much of the set pages is unused.
    pub(crate) fn is_sparse(&self) -> bool {
        self.allocator.is_sparse()
    }

    /// Condemns all set pages if they are sparse. Their records leave the lookup by content, so
    /// [`HolderSetInterner::clean`] moves them all once the edit cache is cleared.
    pub(crate) fn condemn_if_sparse(&mut self) -> bool {
        let sparse = self.allocator.condemn_if_sparse();
        if sparse {
            self.by_content
                .retain(|record| !self.allocator.is_condemned(*record));
        }
        sparse
    }

    /// Clears the edit cache, because the meaning of [`HolderSetEdit::Clean`] is about to change.
    pub(crate) fn forget_edits(&mut self) {
        self.edits.clear();
    }

    /// The emptied pages, for the writer to drop. Call only when no record is retired.
    pub(crate) fn take_emptied(&mut self) -> Vec<u32> {
        self.allocator.take_condemned()
    }

    fn shrink(&mut self, root: &IndexRoot) {
        if self.by_content.capacity() > 1024
            && self.by_content.len() < self.by_content.capacity() / 8
        {
            self.by_content
                .shrink_to(0, |record| content_hash(root, *record));
        }
    }

    /// Puts the set's lanes into `building`.
    fn load(&mut self, root: &IndexRoot, set: HolderSetId) {
        // Cannot fail: the writer's root has all sets.
        let _infallible = root.read_set(set, &mut self.building);
    }

    /// The id of the set in `building`.
    fn intern(&mut self, root: &IndexRoot) -> Result<HolderSetId, HolderSetMemoryFull> {
        if self.building.is_empty() {
            return Ok(HolderSetId::EMPTY);
        }
        if let Some((slot, media)) = lanes::as_singleton(&self.building) {
            return Ok(HolderSetId::one(slot, media));
        }

        // A full table doubles in `entry`, so its growth is charged beforehand.
        if self.by_content.len() == self.by_content.capacity() {
            let growth = self.by_content.allocation_size() * 2;
            self.budget = self.budget.checked_sub(growth).ok_or(HolderSetMemoryFull)?;
        }

        let building = &self.building;
        let entry = self.by_content.entry(
            hash_lanes(building.iter().copied(), root.seed),
            |record| has_lanes(root, *record, building),
            |record| content_hash(root, *record),
        );
        let vacant = match entry {
            Entry::Occupied(occupied) => return Ok(HolderSetId(*occupied.get())),
            Entry::Vacant(vacant) => vacant,
        };

        let words = building.len() + 1;
        let record = self
            .allocator
            .take(words, &mut self.budget, |page| add_set_page(root, page))
            .ok_or(HolderSetMemoryFull)?;
        write(root, record, building);
        vacant.insert(record);

        // No block refers to the record yet, and perhaps none ever will.
        self.retired.push(record);
        Ok(HolderSetId(record))
    }
}

/// Allocates the set page with this number. Returns false if the directory has no vacant entry
/// for the page.
fn add_set_page(root: &IndexRoot, page: u32) -> bool {
    let Some(entry) = root.set_pages.get(page as usize) else {
        return false;
    };
    entry.set(Arc::new(HolderSetPage::new())).is_ok()
}

/// A word of the set pages, if its page exists.
fn find_word(root: &IndexRoot, offset: u32) -> Option<&AtomicU64> {
    let page = root.set_pages.get(offset as usize / SET_PAGE)?.get()?;
    Some(&page.0[offset as usize % SET_PAGE])
}

/// Like [`find_word`] for the writer, whose root has all pages.
fn word(root: &IndexRoot, offset: u32) -> &AtomicU64 {
    let word = find_word(root, offset);
    debug_assert!(word.is_some(), "set record {offset} lies in no page");
    word.unwrap_or_else(spare_word)
}

/// The number of blocks that refer to a record; 0 if its page has been dropped.
pub(crate) fn references(root: &IndexRoot, record: u32) -> u64 {
    let header = find_word(root, record);
    header.map_or(0, |header| header.load(Ordering::Relaxed) / REFERENCE)
}

fn write(root: &IndexRoot, record: u32, lanes: &[u64]) {
    for (offset, lane) in (record + 1..).zip(lanes) {
        word(root, offset).store(*lane, Ordering::Relaxed);
    }
    // The block that refers to this record is stored later, with release ordering.
    word(root, record).store(lanes.len() as u64, Ordering::Release);
}

fn has_lanes(root: &IndexRoot, record: u32, expected: &[u64]) -> bool {
    let lanes = root.lanes(record).unwrap_or_default();
    lanes.len() == expected.len()
        && lanes
            .iter()
            .zip(expected)
            .all(|(lane, expected)| lane.load(Ordering::Relaxed) == *expected)
}

fn content_hash(root: &IndexRoot, record: u32) -> u64 {
    let lanes = root.lanes(record).unwrap_or_default();
    hash_lanes(
        lanes.iter().map(|lane| lane.load(Ordering::Relaxed)),
        root.seed,
    )
}

fn hash_lanes(lanes: impl Iterator<Item = u64>, seed: u64) -> u64 {
    lanes.fold(seed, |hash, lane| {
        let product = u128::from(hash ^ lane) * 0x9e37_79b9_7f4a_7c15_u128;
        (product >> 64) as u64 ^ (product as u64).rotate_left(23)
    })
}
