//! The structures that readers see. One writer changes them while any number of readers read them,
//! through atomics only, except for [`IndexRoot::slots`]. Readers write nothing but the pages' shortcuts.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use hashbrown::HashMap;
use proto_model::processor::prefetch;
use proto_model::{BlockKey, Holder, Medium, MediumSet};

use crate::lanes;
use crate::lanes::{DecodedHolderSet, HolderSetId};
use crate::page::GroupChecksum;
use crate::page::{PAGE, Page};
use crate::sync::{ArcSwap, AtomicU32, AtomicU64, IS_LOOM, OnceLock, RwLock, fence};
use crate::table::{KeyHash, SUB_TABLES, SubTable};

/// Words per set page; no record is longer.
pub(crate) const SET_PAGE: usize = if IS_LOOM { 64 } else { 8192 };

/// The most keys that are prefetched together. Their lines stay in the first-level cache.
const PREFETCH_BURST: usize = 64;

/// Marks a live holder in the table of slots.
const LIVE: u64 = 1 << 32;

/// All that readers and the writer share.
#[derive(Debug)]
pub(crate) struct SharedIndex {
    pub(crate) root: ArcSwap<IndexRoot>,
    /// Advances before a block slot, set record or holder slot is reused, and after each new
    /// `root`. A lookup that saw no change of the epoch has seen no reused slot or record.
    pub(crate) epoch: AtomicU64,
    /// Memberships refused or dropped because of the memory limit.
    pub(crate) overflowed: AtomicU64,
}

impl SharedIndex {
    pub(crate) fn new(root: Arc<IndexRoot>) -> Self {
        Self {
            root: ArcSwap::new(root),
            epoch: AtomicU64::new(0),
            overflowed: AtomicU64::new(0),
        }
    }

    pub(crate) fn publish(&self, root: &Arc<IndexRoot>) {
        self.root.store(Arc::clone(root));
        self.bump();
    }

    /// Restarts all running lookups. A reader that sees the caller's later stores also sees the new
    /// epoch.
    pub(crate) fn bump(&self) {
        self.epoch.fetch_add(1, Ordering::AcqRel);
        fence(Ordering::Release);
    }
}

/// Pages by number. An entry is set once; only a new directory in a later root removes it.
pub(crate) type Directory<T> = Arc<[OnceLock<Arc<T>>]>;

/// A directory of `len` entries, with those pages of `old` for which `keep` is true.
pub(crate) fn directory<T>(
    old: &[OnceLock<Arc<T>>],
    len: usize,
    keep: impl Fn(usize) -> bool,
) -> Directory<T> {
    let entry = |number: usize| {
        let page = OnceLock::new();
        if let Some(old) = old.get(number).and_then(OnceLock::get)
            && keep(number)
        {
            let _first = page.set(Arc::clone(old));
        }
        page
    };
    (0..len).map(entry).collect()
}

/// Records of holder sets: a header, then the lanes. The header has the number of lanes in its low
/// 16 bits and the writer's reference count above them.
#[derive(Debug)]
pub(crate) struct HolderSetPage(pub(crate) Box<[AtomicU64]>);

impl HolderSetPage {
    pub(crate) fn new() -> Self {
        Self((0..SET_PAGE).map(|_| AtomicU64::new(0)).collect())
    }
}

/// A lookup followed a reference that is not valid in its root, and must restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TornRead;

/// The root of the shared structures. It is copied on write when a part is reallocated; the old and
/// the new root share all other parts.
#[derive(Debug, Clone)]
pub(crate) struct IndexRoot {
    pub(crate) seed: u64,
    pub(crate) checksum: GroupChecksum,
    pub(crate) table: [SubTable; SUB_TABLES],
    pub(crate) pages: Directory<Page>,
    pub(crate) set_pages: Directory<HolderSetPage>,
    /// Holder slot to holder.
    pub(crate) holder_slots: Arc<[AtomicU64]>,
    /// Holder to holder slot, for lookups among candidates. The writer locks it only when a holder
    /// begins or ends.
    pub(crate) slots: Arc<RwLock<HashMap<Holder, u32>>>,
}

/// A block's position, and the set that the block had when it was found.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocatedBlock<'a> {
    pub(crate) page: &'a Page,
    pub(crate) offset: usize,
    pub(crate) set: HolderSetId,
}

impl IndexRoot {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            seed,
            checksum: GroupChecksum::new(seed),
            table: std::array::from_fn(|_| SubTable::new(0)),
            pages: directory(&[], 64, |_| false),
            set_pages: directory(&[], 1024, |_| false),
            holder_slots: (0..64).map(|_| AtomicU64::new(0)).collect(),
            slots: Arc::default(),
        }
    }

    #[inline]
    pub(crate) fn hash(&self, key: u64) -> KeyHash {
        KeyHash::of(key, self.seed)
    }

    /// The page of a slot and the offset in it.
    #[inline]
    pub(crate) fn page(&self, slot: u32) -> Result<(&Page, usize), TornRead> {
        let page = self
            .pages
            .get(slot as usize / PAGE)
            .and_then(OnceLock::get)
            .ok_or(TornRead)?;
        Ok((page, slot as usize % PAGE))
    }

    #[inline]
    pub(crate) fn find(&self, key: u64) -> Result<Option<LocatedBlock<'_>>, TornRead> {
        let hash = self.hash(key);
        let mut result = Ok(None);
        self.table[hash.sub].find_entry(hash.tag, |entry| {
            result = self.follow(entry, key);
            !matches!(result, Ok(None))
        });
        result
    }

    /// The block that a table entry points to, if it has this key.
    #[inline]
    fn follow(&self, entry: &AtomicU32, key: u64) -> Result<Option<LocatedBlock<'_>>, TornRead> {
        loop {
            let slot = entry.load(Ordering::Acquire);
            let found = self.block_at(slot, key)?;
            // If the entry has changed, the block has just moved, and the next try follows it.
            if found.is_some() || entry.load(Ordering::Acquire) == slot {
                return Ok(found);
            }
        }
    }

    /// The block in a slot, if the slot is occupied and has this key.
    #[inline]
    fn block_at(&self, slot: u32, key: u64) -> Result<Option<LocatedBlock<'_>>, TornRead> {
        let (page, offset) = self.page(slot)?;
        page.prefetch(offset);
        Ok(page
            .set_of(offset, key)
            .map(|set| LocatedBlock { page, offset, set }))
    }

    /// Prefetches the table entries and then the blocks of the keys, so that their cache misses
    /// overlap.
    pub(crate) fn prefetch_keys(&self, keys: &[BlockKey]) {
        for keys in keys.chunks(PREFETCH_BURST) {
            for key in keys {
                self.prefetch_entry(key.0);
            }
            for key in keys {
                let hash = self.hash(key.0);
                self.table[hash.sub].prefetch_overflow(hash.tag);
            }
            self.prefetch_blocks(keys);
        }
    }

    /// Prefetches the key's home bucket and returns the key's hash.
    #[inline]
    pub(crate) fn prefetch_entry(&self, key: u64) -> KeyHash {
        let hash = self.hash(key);
        self.table[hash.sub].prefetch(hash.tag);
        hash
    }

    /// Prefetches the blocks that the first keys probably have. Their entries should have arrived.
    pub(crate) fn prefetch_blocks(&self, keys: &[BlockKey]) {
        let mut slots = [0; PREFETCH_BURST];
        let mut found = 0;
        for key in keys.iter().take(PREFETCH_BURST) {
            let hash = self.hash(key.0);
            if let Some(slot) = self.table[hash.sub].likely_slot(hash.tag) {
                slots[found] = slot;
                found += 1;
            }
        }

        let slots = &slots[..found];
        let entries = slots
            .iter()
            .filter_map(|slot| self.pages.get(*slot as usize / PAGE));
        entries.for_each(prefetch);
        for (page, offset) in slots.iter().filter_map(|slot| self.page(*slot).ok()) {
            page.prefetch(offset);
        }
    }

    /// Prefetches the beginning of a set's record, if it has one.
    #[inline]
    pub(crate) fn prefetch_set(&self, set: HolderSetId) {
        if let DecodedHolderSet::Record(record) = set.view()
            && let Ok(words) = self.words_from(record)
        {
            words.iter().step_by(8).take(3).for_each(prefetch);
        }
    }

    /// The lanes of a record.
    #[inline]
    pub(crate) fn lanes(&self, record: u32) -> Result<&[AtomicU64], TornRead> {
        let (header, words) = self.words_from(record)?.split_first().ok_or(TornRead)?;
        let lane_count = header.load(Ordering::Acquire) & 0xffff;
        words.get(..lane_count as usize).ok_or(TornRead)
    }

    /// The words from a record's header to the end of its page.
    #[inline]
    fn words_from(&self, record: u32) -> Result<&[AtomicU64], TornRead> {
        let entry = self.set_pages.get(record as usize / SET_PAGE);
        let page = entry.and_then(OnceLock::get).ok_or(TornRead)?;
        Ok(&page.0[record as usize % SET_PAGE..])
    }

    /// Replaces `into` by the lanes of a set.
    #[inline]
    pub(crate) fn read_set(&self, set: HolderSetId, into: &mut Vec<u64>) -> Result<(), TornRead> {
        into.clear();
        match set.view() {
            DecodedHolderSet::Empty => {}
            DecodedHolderSet::One { slot, media } => into.extend(lanes::singleton(slot, media)),
            DecodedHolderSet::Record(record) => {
                let lanes = self.lanes(record)?.iter();
                into.extend(lanes.map(|lane| lane.load(Ordering::Relaxed)));
            }
        }
        Ok(())
    }

    /// The live holders of a block, with their media.
    pub(crate) fn holders(&self, key: u64) -> Result<Vec<(Holder, MediumSet)>, TornRead> {
        let Some(found) = self.find(key)? else {
            return Ok(Vec::new());
        };
        if let DecodedHolderSet::One { slot, media } = found.set.view() {
            let holder = self.holder(slot);
            return Ok(Vec::from_iter(holder.map(|holder| (holder, media))));
        }

        let mut lanes = Vec::new();
        self.read_set(found.set, &mut lanes)?;

        let mut holders = Vec::new();
        for span in lanes.chunk_by(|a, b| lanes::span(*a) == lanes::span(*b)) {
            for slot in lanes::members(span.iter().fold(0, |all, lane| all | lane)) {
                let (_, bit) = lanes::locate(slot);
                let holding = span.iter().filter(|lane| *lane & bit != 0);
                let media = holding.fold(MediumSet::EMPTY, |media, lane| {
                    media.with(Medium::ALL[lanes::medium(*lane)])
                });
                holders.extend(self.holder(slot).map(|holder| (holder, media)));
            }
        }
        Ok(holders)
    }

    /// The holder in a slot, unless it has ended.
    #[inline]
    pub(crate) fn holder(&self, slot: u32) -> Option<Holder> {
        live_holder(self.holder_slots.get(slot as usize)?)
    }

    /// The table of slots from a slot on.
    #[inline]
    pub(crate) fn holder_slots_from(&self, first: u32) -> &[AtomicU64] {
        self.holder_slots.get(first as usize..).unwrap_or_default()
    }

    /// Shows readers the holder of a slot, or with `None` that the slot's holder has ended.
    pub(crate) fn put_holder(&self, slot: u32, holder: Option<Holder>) {
        let mut slots = self.slots.write();
        if let Some(ended) = self.holder(slot) {
            slots.remove(&ended);
        }
        slots.extend(holder.map(|holder| (holder, slot)));

        let word = holder.map_or(0, |holder| LIVE | u64::from(holder.0));
        self.holder_slots[slot as usize].store(word, Ordering::Release);
    }
}

#[inline]
pub(crate) fn live_holder(entry: &AtomicU64) -> Option<Holder> {
    let word = entry.load(Ordering::Acquire);
    (word & LIVE != 0).then_some(Holder(word as u32))
}
