//! What is uncertain about a block's copies on a medium. The module `healing` sets and reads it.
//!
//! Doubts are masks of a run, so doubting a whole table takes one step for each run. A run without
//! doubts has no masks. A block's doubts end with its last copy on the medium.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::BitOr;

use proto_model::{BlockKey, Medium};
use serde::{Deserialize, Serialize};

use super::Table;
use super::run::{DoubtMasks, has, set};
use super::run_list::{SlotId, position_of, run_of};

/// A set of doubts. Images store its bits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Doubts(u8);

impl Doubts {
    pub(crate) const NONE: Self = Self(0);
    /// The block was not stored in this round, so its ancestors have not been asked for.
    pub(crate) const OLD: Self = Self(1);
    /// Its removal may have been missed.
    pub(crate) const UNCONFIRMED: Self = Self(2);
    /// The engine may have more copies than are counted.
    pub(crate) const UNCOUNTED: Self = Self(4);
    pub(crate) const ALL: Self = Self(7);

    pub(crate) fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    pub(crate) fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    fn has_bit(self, bit: usize) -> bool {
        has(self.0.into(), bit)
    }

    /// The blocks that have one of these doubts.
    #[inline]
    pub(super) fn select(self, masks: DoubtMasks) -> u64 {
        let bits = (0..masks.len()).filter(|bit| self.has_bit(*bit));
        bits.fold(0, |blocks, bit| blocks | masks[bit])
    }
}

impl BitOr for Doubts {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl Table {
    #[inline]
    pub(crate) fn doubts(&self, id: SlotId, medium: Medium) -> Doubts {
        let masks = self.runs[run_of(id)].doubts(medium);
        let bits = (0..masks.len()).filter(|bit| has(masks[*bit], position_of(id)));
        Doubts(bits.fold(0, |doubts, bit| doubts | 1 << bit))
    }

    /// Has no effect on a block without a copy on the medium.
    pub(crate) fn set_doubts(&mut self, id: SlotId, medium: Medium, doubts: Doubts) {
        let run = &mut self.runs[run_of(id)];
        let mut masks = run.doubts(medium);
        for (bit, mask) in masks.iter_mut().enumerate() {
            set(mask, position_of(id), doubts.has_bit(bit));
        }
        run.set_doubts(medium, masks);
    }

    /// Changes the doubts of every block that has a copy on the medium.
    pub(crate) fn change_all_doubts(&mut self, medium: Medium, added: Doubts, removed: Doubts) {
        for number in self.runs.numbers() {
            let before = self.runs[number].doubts(medium);
            let mut masks = before;
            for (bit, mask) in masks.iter_mut().enumerate() {
                if added.has_bit(bit) {
                    *mask = self.runs[number].with_copies_on(medium);
                } else if removed.has_bit(bit) {
                    *mask = 0;
                }
            }

            // A write would copy a page that a snapshot shares.
            if masks != before {
                self.runs[number].set_doubts(medium, masks);
            }
        }
    }

    /// The GPU's old blocks that have a prompt's keys, each with the index of its key, in any order.
    pub(crate) fn find_old_chain(&self, keys: &[BlockKey]) -> Vec<(usize, SlotId)> {
        let mut found = Vec::new();
        let mut sought = BTreeMap::new();
        let mut seen = BTreeSet::new();
        let mut parent = None;

        for (index, key) in keys
            .iter()
            .enumerate()
            .filter(|(_, key)| seen.insert(key.0))
        {
            parent = self.find_unshared(key.0, parent);
            if let Some(id) = parent {
                found.push((index, id));
            } else {
                sought.insert(key.0, index);
            }
        }
        found.retain(|(_, id)| self.doubts(*id, Medium::Gpu).contains(Doubts::OLD));

        // These keys are shared or absent, or the list is no chain. The result must not depend on
        // the table's layout even then.
        if !sought.is_empty() {
            let old = self.doubted(Medium::Gpu, Doubts::OLD);
            found.extend(old.filter_map(|id| Some((*sought.get(&self.key(id))?, id))));
        }
        found
    }

    /// The blocks that have one of these doubts, run by run.
    pub(crate) fn doubted(&self, medium: Medium, doubts: Doubts) -> impl Iterator<Item = SlotId> {
        self.runs.ids(move |run| doubts.select(run.doubts(medium)))
    }
}
