//! The structures that readers see. One writer changes them while any number of readers read them,
//! through atomics only, except for [`Core::slots`].

#[cfg(test)]
mod interleave;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering, fence};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use hashbrown::HashMap;
use parking_lot::RwLock;
use proto_model::{BlockKey, Holder, Medium, MediumSet};

use crate::lanes;
use crate::lanes::{SetId, SetView};
use crate::page::GroupChecksum;
use crate::page::{PAGE, Page};
use crate::table::{KeyHash, SUB_TABLES, SubTable};

/// Words per set page; no record is longer.
pub(crate) const SET_PAGE: usize = 8192;

/// Keys that are prefetched together when blocks are scattered.
pub(crate) const PREFETCH_BATCH: usize = 16;

/// Marks a live holder in the roster.
const LIVE: u64 = 1 << 32;

/// All that readers and the writer share.
#[derive(Debug)]
pub(crate) struct SharedIndex {
    pub(crate) core: ArcSwap<Core>,
    /// Advances before a block slot, set record or holder slot is reused, and after each new
    /// `core`. A lookup that saw no change of the epoch has seen no reused slot or record.
    pub(crate) epoch: AtomicU64,
    /// Memberships refused or dropped because of the memory limit.
    pub(crate) overflowed: AtomicU64,
}

impl SharedIndex {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        Self {
            core: ArcSwap::new(core),
            epoch: AtomicU64::new(0),
            overflowed: AtomicU64::new(0),
        }
    }

    pub(crate) fn publish(&self, core: &Arc<Core>) {
        self.core.store(Arc::clone(core));
        self.bump();
    }

    /// Restarts all running lookups. A reader that sees the caller's later stores also sees the new
    /// epoch.
    pub(crate) fn bump(&self) {
        self.epoch.fetch_add(1, Ordering::AcqRel);
        fence(Ordering::Release);
    }
}

/// Pages by number. An entry is set once; only a new directory in a later core removes it.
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
pub(crate) struct SetPage(pub(crate) Box<[AtomicU64]>);

impl SetPage {
    pub(crate) fn new() -> Self {
        Self((0..SET_PAGE).map(|_| AtomicU64::new(0)).collect())
    }
}

/// A lookup followed a reference that is not valid in its core, and must restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TornRead;

/// The root of the shared structures. It is copied on write when a part is reallocated; the old and
/// the new core share all other parts.
#[derive(Debug, Clone)]
pub(crate) struct Core {
    pub(crate) seed: u64,
    pub(crate) checksum: GroupChecksum,
    pub(crate) table: Box<[SubTable]>,
    pub(crate) pages: Directory<Page>,
    pub(crate) set_pages: Directory<SetPage>,
    /// Holder slot to holder.
    pub(crate) roster: Arc<[AtomicU64]>,
    /// Holder to holder slot, for lookups among candidates. The writer locks it only when a holder
    /// begins or ends.
    pub(crate) slots: Arc<RwLock<HashMap<Holder, u32>>>,
}

/// A block's position, and the set that the block had when it was found.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Found<'a> {
    pub(crate) page: &'a Page,
    pub(crate) offset: usize,
    pub(crate) set: SetId,
}

impl Core {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            seed,
            checksum: GroupChecksum::new(seed),
            table: (0..SUB_TABLES).map(|_| SubTable::new(0)).collect(),
            pages: directory(&[], 64, |_| false),
            set_pages: directory(&[], 1024, |_| false),
            roster: (0..64).map(|_| AtomicU64::new(0)).collect(),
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
    pub(crate) fn find(&self, key: u64) -> Result<Option<Found<'_>>, TornRead> {
        let hash = self.hash(key);
        let table = &self.table[hash.sub];

        let mut bucket = table.home(hash.tag);
        for _ in 0..table.bucket_count() {
            let scan = table.scan(bucket, hash.tag);
            for position in scan.candidates() {
                if let Some(found) = self.follow(table, position, hash.tag, key)? {
                    return Ok(Some(found));
                }
            }
            if scan.is_last() {
                return Ok(None);
            }
            bucket = table.next(bucket);
        }
        Ok(None)
    }

    /// The block that a table entry points to, if it has this tag and key.
    #[inline]
    fn follow(
        &self,
        table: &SubTable,
        position: usize,
        tag: u32,
        key: u64,
    ) -> Result<Option<Found<'_>>, TornRead> {
        loop {
            let entry = table.get(position);
            if entry.tag != tag {
                return Ok(None);
            }

            let found = self.block_at(entry.slot, key)?;
            // If the entry has changed, the block has just moved, and the next round follows it.
            if found.is_some() || table.get(position) == entry {
                return Ok(found);
            }
        }
    }

    /// The block in a slot, if the slot is occupied and has this key.
    #[inline]
    fn block_at(&self, slot: u32, key: u64) -> Result<Option<Found<'_>>, TornRead> {
        #[cfg(test)]
        interleave::now(self);
        let (page, offset) = self.page(slot)?;
        page.prefetch_run(offset);
        Ok(page
            .set_of(offset, key)
            .map(|set| Found { page, offset, set }))
    }

    /// Prefetches the table entries and then the blocks of the keys, so that their cache misses
    /// overlap.
    pub(crate) fn prefetch_keys(&self, keys: &[BlockKey]) {
        let mut hashes = [KeyHash::default(); PREFETCH_BATCH];
        for (hash, key) in hashes.iter_mut().zip(keys) {
            *hash = self.prefetch_entry(key.0);
        }
        for hash in &hashes[..keys.len().min(PREFETCH_BATCH)] {
            self.prefetch_block(*hash);
        }
    }

    /// Prefetches the key's home bucket and returns the key's hash.
    #[inline]
    pub(crate) fn prefetch_entry(&self, key: u64) -> KeyHash {
        let hash = self.hash(key);
        self.table[hash.sub].prefetch(hash.tag);
        hash
    }

    #[inline]
    pub(crate) fn prefetch_entry_to_write(&self, key: u64) -> KeyHash {
        let hash = self.hash(key);
        self.table[hash.sub].prefetch_to_write(hash.tag);
        hash
    }

    /// Prefetches the block that probably has this hash.
    #[inline]
    pub(crate) fn prefetch_block(&self, hash: KeyHash) {
        if let Some(slot) = self.table[hash.sub].likely_slot(hash.tag)
            && let Ok((page, offset)) = self.page(slot)
        {
            page.prefetch(offset);
        }
    }

    /// The lanes of a record.
    #[inline]
    pub(crate) fn lanes(&self, record: u32) -> Result<&[AtomicU64], TornRead> {
        let page = record as usize / SET_PAGE;
        let words = &self
            .set_pages
            .get(page)
            .and_then(OnceLock::get)
            .ok_or(TornRead)?
            .0;

        let header = record as usize % SET_PAGE;
        let lane_count = words[header].load(Ordering::Acquire) & 0xffff;
        words
            .get(header + 1..header + 1 + lane_count as usize)
            .ok_or(TornRead)
    }

    /// Replaces `into` by the lanes of a set.
    #[inline]
    pub(crate) fn read_set(&self, set: SetId, into: &mut Vec<u64>) -> Result<(), TornRead> {
        into.clear();
        match set.view() {
            SetView::Empty => {}
            SetView::One { slot, media } => into.extend(lanes::singleton(slot, media)),
            SetView::Record(record) => {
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
        if let SetView::One { slot, media } = found.set.view() {
            let holder = self.holder(slot);
            return Ok(Vec::from_iter(holder.map(|holder| (holder, media))));
        }

        let mut lanes = Vec::new();
        self.read_set(found.set, &mut lanes)?;

        let mut media = BTreeMap::new();
        for lane in lanes {
            let medium = Medium::ALL[lanes::medium(lane)];
            for slot in lanes::members(lane) {
                let held = media.entry(slot).or_insert(MediumSet::EMPTY);
                *held = held.with(medium);
            }
        }

        Ok(media
            .into_iter()
            .filter_map(|(slot, media)| Some((self.holder(slot)?, media)))
            .collect())
    }

    /// The holder in a slot, unless it has ended.
    #[inline]
    pub(crate) fn holder(&self, slot: u32) -> Option<Holder> {
        live_holder(self.roster.get(slot as usize)?)
    }

    /// The roster from a slot on.
    #[inline]
    pub(crate) fn roster_from(&self, first: u32) -> &[AtomicU64] {
        self.roster.get(first as usize..).unwrap_or_default()
    }

    /// Shows readers the holder of a slot, or with `None` that the slot's holder has ended.
    pub(crate) fn put_holder(&self, slot: u32, holder: Option<Holder>) {
        let mut slots = self.slots.write();
        if let Some(ended) = self.holder(slot) {
            slots.remove(&ended);
        }
        slots.extend(holder.map(|holder| (holder, slot)));

        let word = holder.map_or(0, |holder| LIVE | u64::from(holder.0));
        self.roster[slot as usize].store(word, Ordering::Release);
    }
}

#[inline]
pub(crate) fn live_holder(entry: &AtomicU64) -> Option<Holder> {
    let word = entry.load(Ordering::Acquire);
    (word & LIVE != 0).then_some(Holder(word as u32))
}
