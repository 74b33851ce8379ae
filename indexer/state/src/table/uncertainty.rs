//! Flags for blocks whose index entries may be wrong after missed events. The module `learning`
//! sets and reads them.
//!
//! The flags are bit masks of a run of blocks, so flagging a whole table takes one step for each
//! run. A run without flags has no masks. A block loses its flags with its last copy on the cache
//! tier.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::BitOr;

use proto_model::{BlockKey, Medium};
use serde::{Deserialize, Serialize};

use super::BlockTable;
use super::run::{UncertaintyMasks, has, set};
use super::run_list::{SlotId, position_of, run_of};

/// What is uncertain about a block's copies on one medium. Images store the bits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UncertaintyFlags(u8);

impl UncertaintyFlags {
    pub(crate) const NONE: Self = Self(0);
    /// The block was not stored in this revalidation, so its ancestors have not been asked for.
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

    /// The blocks that have one of these flags.
    #[inline]
    pub(super) fn select(self, masks: UncertaintyMasks) -> u64 {
        let bits = (0..masks.len()).filter(|bit| self.has_bit(*bit));
        bits.fold(0, |blocks, bit| blocks | masks[bit])
    }
}

impl BitOr for UncertaintyFlags {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BlockTable {
    #[inline]
    pub(crate) fn uncertainty(&self, id: SlotId, medium: Medium) -> UncertaintyFlags {
        let masks = self.runs[run_of(id)].uncertainty(medium);
        let bits = (0..masks.len()).filter(|bit| has(masks[*bit], position_of(id)));
        UncertaintyFlags(bits.fold(0, |uncertainty, bit| uncertainty | 1 << bit))
    }

    /// Has no effect on a block without a copy on the medium.
    pub(crate) fn set_uncertainty(
        &mut self,
        id: SlotId,
        medium: Medium,
        uncertainty: UncertaintyFlags,
    ) {
        let run = &mut self.runs[run_of(id)];
        let mut masks = run.uncertainty(medium);
        for (bit, mask) in masks.iter_mut().enumerate() {
            set(mask, position_of(id), uncertainty.has_bit(bit));
        }
        run.set_uncertainty(medium, masks);
    }

    /// Changes the flags of every block that has a copy on the medium.
    pub(crate) fn change_all_uncertainty(
        &mut self,
        medium: Medium,
        added: UncertaintyFlags,
        removed: UncertaintyFlags,
    ) {
        for number in self.runs.numbers() {
            let before = self.runs[number].uncertainty(medium);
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
                self.runs[number].set_uncertainty(medium, masks);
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
        found.retain(|(_, id)| {
            self.uncertainty(*id, Medium::Gpu)
                .contains(UncertaintyFlags::OLD)
        });

        // These keys are shared or absent, or the list is no chain. The result must not depend on
        // the table's layout even then.
        if !sought.is_empty() {
            let old = self.uncertain_blocks(Medium::Gpu, UncertaintyFlags::OLD);
            found.extend(old.filter_map(|id| Some((*sought.get(&self.key(id))?, id))));
        }
        found
    }

    /// The blocks that have one of these flags, run by run.
    pub(crate) fn uncertain_blocks(
        &self,
        medium: Medium,
        uncertainty: UncertaintyFlags,
    ) -> impl Iterator<Item = SlotId> {
        self.runs
            .ids(move |run| uncertainty.select(run.uncertainty(medium)))
    }
}
