//! The public interface of the index.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use hashbrown::HashSet;
use proto_model::{BlockKey, Delta, Holder, Medium, MediumSet};

use crate::lookup::lookup;
use crate::shared::{IndexRoot, SharedIndex, TornRead};
use crate::sharing::{MAX_SETS, sharing};
use crate::sync::{Mutex, fence};
use crate::table::SUB_TABLES;
use crate::writer::Writer;
use crate::{BlockSharingReport, Match, Matches, Scratch, TiedHolders};

/// Lock-free attempts of a lookup before it takes the writer's lock.
const LOCK_FREE_ATTEMPTS: usize = 16;

/// Which holder holds which blocks. Shared by reference: one writer at a time,
/// any number of readers.
#[derive(Debug)]
pub struct PrefixIndex {
    shared: Arc<SharedIndex>,
    pub(crate) writer: Mutex<Writer>,
}

impl PrefixIndex {
    /// The number of shards for [`keys_of_shard`](Self::keys_of_shard).
    pub const SHARDS: usize = SUB_TABLES;

    pub fn new(limits: IndexLimits) -> Self {
        let writer = Writer::new(limits);
        Self {
            shared: Arc::clone(&writer.shared),
            writer: Mutex::new(writer),
        }
    }

    /// Applies one delta. Writers wait for one another; readers do not wait.
    pub fn apply(&self, delta: &Delta) {
        self.writer.lock().apply(delta);
    }

    pub fn apply_all(&self, deltas: &[Delta]) {
        for delta in deltas {
            self.apply(delta);
        }
    }

    /// The longest prefix of `keys` that each live holder (among `candidates`, if given) holds,
    /// with its media. Holders without the first block are left out. The order is unspecified.
    pub fn lookup<'s>(
        &self,
        keys: &[BlockKey],
        scratch: &'s mut Scratch,
        candidates: Option<&HolderFilter>,
    ) -> Matches<'s> {
        scratch.collector.keeps_ties = false;
        self.collect(keys, scratch, candidates);
        scratch.collector.matches()
    }

    /// As [`lookup`](Self::lookup) among all holders, but those with equal matches stay together. That
    /// saves nearly all work for each holder. The `holder` of these matches has no meaning.
    pub fn lookup_ties<'s>(
        &self,
        keys: &[BlockKey],
        scratch: &'s mut Scratch,
    ) -> impl Iterator<Item = (Match, TiedHolders)> + use<'s> {
        scratch.collector.keeps_ties = true;
        self.collect(keys, scratch, None);
        scratch.collector.ties()
    }

    /// Removes a holder from `tied`. `None` if there is none at this position, or it has ended. If it
    /// has ended since the lookup, this may be a newer holder, so look its match up again.
    pub fn take_tied(&self, tied: &mut TiedHolders, position: usize) -> Option<Holder> {
        tied.take(position, &self.shared.root.load())
    }

    fn collect(&self, keys: &[BlockKey], scratch: &mut Scratch, candidates: Option<&HolderFilter>) {
        let result = self.read(|root| lookup(root, keys, scratch, candidates));
        if result.is_err() {
            scratch.collector.clear();
        }
    }

    /// The holders of one block, with their media.
    pub fn holders(&self, key: BlockKey) -> Vec<(Holder, MediumSet)> {
        self.read(|root| root.holders(key.0)).unwrap_or_default()
    }

    /// Begins to load what [`holders`](Self::holders) reads of these blocks, so that the waits for
    /// memory overlap. A few hundred blocks stay in the processor's cache.
    pub fn prefetch(&self, keys: &[BlockKey]) {
        if !keys.is_empty() {
            self.shared.root.load().prefetch_keys(keys);
        }
    }

    /// The keys of one shard that `is_wanted` accepts, including keys whose holders have ended. A key
    /// never changes its shard. The writer waits for the call.
    pub fn keys_of_shard(
        &self,
        shard: usize,
        is_wanted: impl Fn(BlockKey) -> bool,
    ) -> Vec<BlockKey> {
        let mut writer = self.writer.lock();
        writer.remove_stale_of(shard);
        let root = writer.root();
        let table = &root.table[shard];
        table
            .taken()
            .filter_map(|position| root.page(table.slot(position)).ok())
            .map(|(page, offset)| BlockKey(page.key(offset)))
            .filter(|key| is_wanted(*key))
            .collect()
    }

    /// How many blocks a holder holds, in the order of [`Medium::ALL`].
    pub fn held_by(&self, holder: Holder) -> [u64; Medium::ALL.len()] {
        self.writer.lock().held_by(holder)
    }

    /// Cleans up after ended holders, visiting at most `budget` block slots. Returns whether work
    /// remains. Applying deltas does a little of this too; call it periodically when idle.
    pub fn purge(&self, budget: usize) -> bool {
        self.writer.lock().run_deferred(budget)
    }

    pub fn stats(&self) -> IndexStats {
        self.writer.lock().stats()
    }

    /// The blocks that the holders accepted by `counts` have in common. The writer waits only while
    /// the holder sets are listed.
    pub fn sharing(&self, counts: &dyn Fn(Holder) -> bool) -> BlockSharingReport {
        let records = self.writer.lock().set_records(MAX_SETS);
        BlockSharingReport {
            is_partial: records.len() == MAX_SETS,
            ..sharing(&self.shared.root.load(), &records, counts)
        }
    }

    /// The same as [`IndexStats::bytes`].
    pub fn bytes(&self) -> usize {
        self.writer.lock().bytes()
    }

    /// Limits future stores. Lowering the limit evicts nothing.
    pub fn set_limits(&self, limits: IndexLimits) {
        self.writer.lock().set_limits(limits);
    }

    /// Memberships refused or dropped because of the memory limit. If this is not 0, matches may be
    /// too short, and answers must say so.
    pub fn overflowed(&self) -> u64 {
        self.shared.overflowed.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(crate) fn inspect(&self, look: impl FnOnce(&IndexRoot)) {
        let mut writer = self.writer.lock();
        writer.remove_stale();
        look(writer.root());
    }

    /// Runs `attempt` until the epoch stays the same during a run, as with a seqlock. The last
    /// resort is a run under the writer's lock.
    pub(crate) fn read<T>(
        &self,
        mut attempt: impl FnMut(&IndexRoot) -> Result<T, TornRead>,
    ) -> Result<T, TornRead> {
        for _ in 0..LOCK_FREE_ATTEMPTS {
            let epoch = self.shared.epoch.load(Ordering::Acquire);
            let result = attempt(&self.shared.root.load());
            fence(Ordering::Acquire);
            if result.is_ok() && self.shared.epoch.load(Ordering::Relaxed) == epoch {
                return result;
            }
        }

        let result = attempt(self.writer.lock().root());
        debug_assert!(result.is_ok(), "the writer's own root is complete");
        result
    }
}

/// The holders that a lookup may report; all others count as holding nothing.
pub type HolderFilter = HashSet<Holder>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexLimits {
    /// Memory limit of the index's structures. Memberships beyond it are refused and counted.
    pub max_bytes: usize,
}

impl Default for IndexLimits {
    /// Eight GiB: about 300 million blocks.
    fn default() -> Self {
        Self { max_bytes: 8 << 30 }
    }
}

/// What the index holds at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IndexStats {
    /// Distinct block keys, including those whose last holder has ended and that
    /// the purge has not reached.
    pub blocks: usize,
    /// (holder, medium, key) triples of living holders.
    pub memberships: u64,
    pub holders: usize,
    /// Distinct sets of two or more (holder, media) that blocks refer to.
    pub holder_sets: usize,
    /// Bytes of all structures, from their capacities.
    pub bytes: usize,
    /// Block slots that the purge still has to visit for ended holders.
    pub pending_purge: usize,
    /// Memberships refused or forgotten because of [`IndexLimits::max_bytes`].
    pub overflowed: u64,
}
