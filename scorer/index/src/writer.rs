//! Applies the store's deltas to the prefix index. There is one writer, and readers do not lock the
//! blocks, so they may see each of its atomic stores at any time.
//!
//! Below, a block's *set* lists the holders that have the block. A *group* is eight adjacent
//! blocks, with a checksum of their keys (its *sum*) and, if their sets are equal, a *common set*.
//!
//! These rules make lock-free reads correct, and `loom_tests` checks them:
//!
//! 1. Write order: a block's key comes before its set and its table entry. A block whose set is
//!    empty counts as absent, even with an entry. A set's record is written before its id. A group's
//!    sum is written before its common set, and the common set is cleared before any block of the
//!    group changes. Readers read a slot's set before its key, and a group's set before its sum, so
//!    they never pair a set with the wrong key.
//! 2. A freed block slot, set record or holder slot is *retired*, and *reclaimed* only after the
//!    epoch has advanced. A lookup restarts if the epoch changed while it ran.
//! 3. A sub-table or directory that changes size is rebuilt and published in a new root. A moved
//!    block is written to its new slot before its old slot is cleared. A reader that finds the old
//!    slot empty sees that the table entry has changed.
//!
//! An ended holder leaves the table of slots at once, so lookups skip it. Its slot is reused only after a
//! purge has removed it from every set and the epoch has advanced.
//!
//! If a removal has no memory for the resulting set, the whole block is dropped. Matches may then
//! be too short, but never too long.

mod arena;
mod blocks;
mod changes;
mod compact;
mod groups;
mod holder_slots;
#[cfg(all(test, kvatlas_loom))]
mod loom_tests;
mod prefetch;
mod purge;
mod stale;

use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use proto_model::{Delta, Holder};

use crate::intern::HolderSetInterner;
use crate::lanes::MEDIA;
use crate::page::{PAGE, Page};
use crate::shared::{IndexRoot, SharedIndex, directory};
use crate::sync::RandomState;
use crate::table::{SUB_TABLES, SubTable};
use crate::{IndexLimits, IndexStats};
use arena::Arena;
use holder_slots::HolderSlots;
use purge::PurgePass;
use stale::StaleEntry;

/// Keys handled between two calls of [`Writer::maintain`].
const CHUNK: usize = 64;

/// The most slots that the purge visits per key stored. The purge visits one slot, plus one each
/// time the ended holders' memberships amount to a quarter of all blocks. So a pass ends before
/// memory grows, even without idle time. Per key removed the purge visits one slot.
const PURGE_PER_STORE: usize = 4;

/// Retired slots and records needed before the epoch advances. A higher value wastes memory; a
/// lower one restarts more lookups.
const RETIRED_MIN: usize = 2048;

/// The most directory entries that one chunk of work can need.
const SPARE_PAGES: usize = 16;
const SPARE_SET_PAGES: usize = 512;

#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) limits: IndexLimits,
    pub(crate) shared: Arc<SharedIndex>,
    root: Arc<IndexRoot>,
    /// The number of entries in each sub-table, including the stale ones.
    counts: [u32; SUB_TABLES],
    stale: [Vec<StaleEntry>; SUB_TABLES],
    table_bytes: usize,
    arena: Arena,
    sets: HolderSetInterner,
    holder_slots: HolderSlots,
    /// The purge's current pass.
    pass: Option<PurgePass>,
    /// The page being emptied, and the next offset in it.
    victim: Option<(u32, usize)>,
    /// The first slot of the group whose common set has yet to be recomputed.
    open: Option<u32>,
    blocks: usize,
    memberships: u64,
    /// Memberships of holders that have ended since the last pass began.
    ended_memberships: u64,
}

impl Writer {
    pub(crate) fn new(limits: IndexLimits) -> Self {
        let root = Arc::new(IndexRoot::new(
            RandomState::default().build_hasher().finish(),
        ));
        let mut writer = Self {
            limits,
            shared: Arc::new(SharedIndex::new(Arc::clone(&root))),
            table_bytes: root.table.iter().map(SubTable::bytes).sum(),
            root,
            counts: [0; SUB_TABLES],
            stale: [const { Vec::new() }; SUB_TABLES],
            arena: Arena::default(),
            sets: HolderSetInterner::default(),
            holder_slots: HolderSlots::default(),
            pass: None,
            victim: None,
            open: None,
            blocks: 0,
            memberships: 0,
            ended_memberships: 0,
        };
        writer.sets.budget = writer.bytes_left();
        writer
    }

    pub(crate) fn root(&self) -> &IndexRoot {
        &self.root
    }

    pub(crate) fn apply(&mut self, delta: &Delta) {
        match delta {
            Delta::HolderBegan { holder, .. } => self.begin(*holder),
            Delta::HolderEnded { holder } => self.end(*holder),
            Delta::Stored {
                holder,
                medium,
                keys,
            } => {
                if let Some(slot) = self.holder_slots.slot(*holder) {
                    self.store(slot, *medium, keys);
                }
            }
            Delta::Removed {
                holder,
                medium,
                keys,
            } => {
                if let Some(slot) = self.holder_slots.slot(*holder) {
                    self.remove(slot, *medium, keys);
                }
            }
            Delta::Status(_)
            | Delta::Space(_)
            | Delta::PublisherRemoved { .. }
            | Delta::DrainBegan(_)
            | Delta::DrainEnded { .. }
            | Delta::LeaseRenewed { .. }
            | Delta::LeaseEnded { .. }
            | Delta::QuestionAsked(_)
            | Delta::QuestionClosed { .. }
            | Delta::Learning { .. }
            | Delta::SpaceEnded(_) => {}
        }
    }

    /// Does up to `budget` steps of deferred work. Returns whether work remains.
    pub(crate) fn run_deferred(&mut self, budget: usize) -> bool {
        let mut left = budget;
        loop {
            let steps = left.min(CHUNK);
            left -= steps;
            self.maintain(steps, steps);
            self.compact(steps.max(1), true);
            if left == 0 || !self.has_deferred_work() {
                break;
            }
        }

        if self.has_retired() {
            self.reclaim();
        }
        if !self.has_deferred_work() {
            self.remove_stale();
        }
        self.drop_empty_pages(true);
        self.shrink_table(budget) || self.has_deferred_work()
    }

    pub(crate) fn stats(&self) -> IndexStats {
        IndexStats {
            blocks: self.blocks,
            memberships: self.memberships,
            holders: self.holder_slots.len(),
            holder_sets: self.sets.len(),
            bytes: self.bytes(),
            pending_purge: self.pending_purge(),
            overflowed: self.shared.overflowed.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn held_by(&self, holder: Holder) -> [u64; MEDIA] {
        self.holder_slots.held_by(holder)
    }

    /// The records of at most `limit` holder sets.
    pub(crate) fn set_records(&self, limit: usize) -> Vec<u32> {
        self.sets.records(limit)
    }

    fn begin(&mut self, holder: Holder) {
        if self.holder_slots.slot(holder).is_some() {
            return;
        }

        self.maintain_for_store(CHUNK);
        let Some(slot) = self.holder_slots.begin(holder) else {
            self.refuse(1);
            return;
        };

        if slot as usize >= self.root.holder_slots.len() {
            self.double_holder_slots();
        }
        self.root.put_holder(slot, Some(holder));
    }

    fn double_holder_slots(&mut self) {
        let mut root = (*self.root).clone();
        let existing = root
            .holder_slots
            .iter()
            .map(|word| word.load(Ordering::Relaxed));
        let vacant = std::iter::repeat_n(0, root.holder_slots.len());
        root.holder_slots = existing.chain(vacant).map(Into::into).collect();
        self.publish(root);
    }

    /// Hides the holder from lookups at once. The purge removes its memberships later.
    fn end(&mut self, holder: Holder) {
        if let Some((slot, memberships)) = self.holder_slots.end(holder) {
            self.root.put_holder(slot, None);
            self.memberships = self.memberships.saturating_sub(memberships);
            self.ended_memberships += memberships;
        }
    }

    /// Does the share of deferred work that is due for storing `keys` keys.
    fn maintain_for_store(&mut self, keys: usize) {
        let unpurged =
            self.ended_memberships + self.pass.as_ref().map_or(0, PurgePass::memberships);
        let quarters = 4 * unpurged / (self.blocks as u64).max(1);
        let extra_slots = usize::try_from(quarters).unwrap_or(usize::MAX);
        let slots_per_key = extra_slots.saturating_add(1).min(PURGE_PER_STORE);
        self.maintain(keys * slots_per_key, keys);
    }

    /// Runs before each chunk of work. Purges up to `slots` slots, compacts up to `moves` blocks,
    /// and grows the directories if needed.
    fn maintain(&mut self, slots: usize, moves: usize) {
        let threshold = RETIRED_MIN.max(self.arena.present() * PAGE / 64);
        let retired = self.arena.retired() + self.sets.retired();
        let is_nearly_full = self.arena.usable() < CHUNK && self.bytes_left() < PAGE * 64;
        if retired >= threshold || (is_nearly_full && retired > 0) {
            self.reclaim();
        }

        self.purge(slots);
        self.compact(moves, false);
        self.widen_directories();
        self.sets.budget = self.bytes_left();
    }

    /// Advances the epoch and frees everything that is retired.
    fn reclaim(&mut self) {
        self.shared.bump();
        self.arena.reclaim();
        self.sets.reclaim(&self.root);
        self.holder_slots.reclaim();
        self.drop_empty_pages(false);
    }

    fn has_retired(&self) -> bool {
        self.arena.retired() + self.sets.retired() + self.holder_slots.retired() > 0
    }

    fn has_deferred_work(&self) -> bool {
        self.pass.is_some()
            || self.holder_slots.has_ended()
            || self.victim.is_some()
            || self.sets.is_sparse()
    }

    /// Doubles each directory that lacks spare entries for the next chunk of work.
    fn widen_directories(&mut self) {
        let pages = self.root.pages.len();
        let set_pages = self.root.set_pages.len();
        let needs_pages = self.arena.high_water_mark() + SPARE_PAGES > pages;
        let needs_set_pages = self.sets.high_water_mark() + SPARE_SET_PAGES > set_pages;
        if !needs_pages && !needs_set_pages {
            return;
        }

        let doubled_if = |needed: bool, len: usize| if needed { len * 2 } else { len };
        let pages = doubled_if(needs_pages, pages);
        let set_pages = doubled_if(needs_set_pages, set_pages);

        let mut root = (*self.root).clone();
        root.pages = directory(&root.pages, pages, |_| true);
        root.set_pages = directory(&root.set_pages, set_pages, |_| true);
        self.publish(root);
    }

    fn drop_empty_pages(&mut self, idle: bool) {
        if self.arena.drop_empty_pages(idle) {
            // A reader takes an entry without a page for a torn read.
            self.remove_stale();

            let mut root = (*self.root).clone();
            let keep =
                |page: usize| page < self.arena.high_water_mark() && self.arena.is_present(page);
            root.pages = directory(&root.pages, root.pages.len(), keep);
            self.publish(root);
        }
    }

    fn publish(&mut self, root: IndexRoot) {
        self.root = Arc::new(root);
        self.shared.publish(&self.root);
    }

    /// Counts memberships that the index could not keep.
    fn refuse(&self, memberships: u64) {
        self.shared
            .overflowed
            .fetch_add(memberships, Ordering::Relaxed);
    }

    pub(crate) fn set_limits(&mut self, limits: IndexLimits) {
        self.limits = limits;
        self.sets.budget = self.bytes_left();
    }

    pub(crate) fn bytes(&self) -> usize {
        // An `Arc` has two counts; a directory entry has a state and a pointer.
        let tables = self.table_bytes + SUB_TABLES * (16 + 4 + size_of::<SubTable>());
        tables
            + self.arena.present() * (size_of::<Page>() + 16)
            + self.arena.bytes()
            + self.sets.bytes()
            + (self.root.pages.len() + self.root.set_pages.len()) * 16
            + self.root.holder_slots.len() * 8
            + self.holder_slots.bytes()
            + self.pass.as_ref().map_or(0, PurgePass::bytes)
    }

    fn bytes_left(&self) -> usize {
        self.limits.max_bytes.saturating_sub(self.bytes())
    }
}
