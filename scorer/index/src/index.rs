//! The index as its users see it.

use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use hashbrown::HashSet;
use parking_lot::Mutex;
use proto_model::{BlockKey, Delta, Holder, Medium, MediumSet};

use crate::lookup::lookup;
use crate::shared::{Core, SharedIndex, Torn};
use crate::sharing::{SETS, sharing};
use crate::writer::Writer;
use crate::{Matches, Scratch, Sharing};

/// Times that a lookup begins again before it waits for the writer instead.
const TRIES: usize = 16;

/// Which holder holds which blocks. Shared by reference: one writer at a time,
/// any number of readers.
#[derive(Debug)]
pub struct PrefixIndex {
    shared: Arc<SharedIndex>,
    writer: Mutex<Writer>,
}

impl PrefixIndex {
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

    /// For every living holder (of `candidates`, if given) that holds
    /// `keys[0..n]` for some n of at least 1, the largest such n, with media.
    /// The order of the answer means nothing.
    pub fn lookup<'s>(
        &self,
        keys: &[BlockKey],
        scratch: &'s mut Scratch,
        candidates: Option<&HolderFilter>,
    ) -> Matches<'s> {
        let whole = self.read(|core| lookup(core, keys, scratch, candidates));
        if whole.is_err() {
            scratch.report.clear();
        }
        scratch.report.matches()
    }

    /// Who holds one block, and on which media.
    pub fn holders(&self, key: BlockKey) -> Vec<(Holder, MediumSet)> {
        self.read(|core| core.holders(key.0)).unwrap_or_default()
    }

    /// How many blocks a holder holds, in the order of [`Medium::ALL`].
    pub fn held_by(&self, holder: Holder) -> [u64; Medium::ALL.len()] {
        self.writer.lock().held_by(holder)
    }

    /// Does up to `budget` steps (block slots visited) of the work that ended
    /// holders left behind; applies do a little of it, too. Returns whether more
    /// is left. Call it now and then while there is nothing to apply.
    pub fn sweep(&self, budget: usize) -> bool {
        self.writer.lock().tidy(budget)
    }

    pub fn stats(&self) -> IndexStats {
        self.writer.lock().stats()
    }

    /// What holders have in common. The writer waits only while sets are listed.
    pub fn sharing(&self) -> Sharing {
        let records = self.writer.lock().set_records(SETS);
        Sharing {
            is_partial: records.len() == SETS,
            ..sharing(&self.shared.core.load(), &records)
        }
    }

    /// Bytes of all structures, as [`IndexStats::bytes`] has them.
    pub fn bytes(&self) -> usize {
        self.writer.lock().bytes()
    }

    /// Bounds what is applied from now on. What is held beyond a lower bound
    /// stays.
    pub fn set_limits(&self, limits: IndexLimits) {
        self.writer.lock().set_limits(limits);
    }

    /// Memberships refused or forgotten because of the memory limit. While this
    /// is not 0 answers may be too short, and must say so.
    pub fn overflowed(&self) -> u64 {
        self.shared.overflowed.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(crate) fn inspect(&self, look: impl FnOnce(&Core)) {
        look(self.writer.lock().core());
    }

    /// Looks until no name has changed its meaning meanwhile; at last while no
    /// writer changes anything.
    fn read<T>(&self, mut look: impl FnMut(&Core) -> Result<T, Torn>) -> Result<T, Torn> {
        for _ in 0..TRIES {
            let epoch = self.shared.epoch.load(Ordering::Acquire);
            let seen = look(&self.shared.core.load());
            fence(Ordering::Acquire);
            if seen.is_ok() && self.shared.epoch.load(Ordering::Relaxed) == epoch {
                return seen;
            }
        }
        let seen = look(self.writer.lock().core());
        debug_assert!(seen.is_ok(), "the writer's own core is complete");
        seen
    }
}

/// The holders that a lookup may report; all others count as holding nothing.
pub type HolderFilter = HashSet<Holder>;

/// Bounds on the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexLimits {
    /// Most bytes that the index's structures may take. Beyond it, further
    /// memberships are refused and counted; nothing else changes.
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
    /// the sweep has not reached.
    pub blocks: usize,
    /// (holder, medium, key) triples of living holders.
    pub memberships: u64,
    pub holders: usize,
    /// Distinct sets of two or more (holder, media) that blocks refer to.
    pub holder_sets: usize,
    /// Bytes of all structures, from their capacities.
    pub bytes: usize,
    /// Block slots that the sweep still has to visit for ended holders.
    pub pending_sweep: usize,
    /// Memberships refused or forgotten because of [`IndexLimits::max_bytes`].
    pub overflowed: u64,
}
