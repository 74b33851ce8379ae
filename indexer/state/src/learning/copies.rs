//! Corrects how many copies of a block an engine is believed to hold, after events were missed.
//!
//! vLLM can hold a block twice. A missed removal leaves a count too high, and the block would stay
//! for ever. So whatever confirms a block in a sweeping revalidation sets its count to one. That
//! count may be too low, as may that of a block from an answer. The eviction of a second copy then
//! leaves a hole in a chain that is in use, and no orphan shows it. So the state asks again when
//! such a block goes.
//!
//! A store soon after a loss may be the second copy of a block whose first was missed. So one more
//! revalidation follows, whose answers show which of those blocks are in use.

use proto_model::{EngineHash, Medium, marker_hash};

use crate::changes::RemovalLocationAndCause;
use crate::groups::MARKERS;
use crate::learning_state::{BlockEvidence, RevalidationKind};
use crate::publisher::{BorrowedIndexFields, PublisherState};
use crate::table::{SlotId, UncertaintyFlags};

impl PublisherState {
    /// Counts one more copy, and updates the block's uncertainty flags. False if the count is at
    /// its maximum.
    #[inline]
    pub(crate) fn count_copy(
        &mut self,
        id: SlotId,
        column: usize,
        medium: Medium,
        origin: BlockEvidence,
    ) -> bool {
        if self.learning.revalidation(medium).is_none() {
            return self.table.add_copy(id, column, medium);
        }

        let before = self.table.uncertainty(id, medium);
        let is_confirmed =
            self.table.has_copy(id, medium) && !before.contains(UncertaintyFlags::UNCONFIRMED);
        let uncertainty = match origin {
            BlockEvidence::Event if self.may_be_overcounted(id, medium) => {
                self.limit_copies(id, medium, 0);
                UncertaintyFlags::UNCOUNTED
            }
            BlockEvidence::Event => before.without(UncertaintyFlags::OLD),
            BlockEvidence::EventBeforeGap if is_confirmed => return true,
            BlockEvidence::EventBeforeGap => UncertaintyFlags::OLD | UncertaintyFlags::UNCONFIRMED,
            BlockEvidence::Answer => before | UncertaintyFlags::OLD,
        };

        let is_counted = self.table.add_copy(id, column, medium);
        self.table.set_uncertainty(id, medium, uncertainty);
        is_counted
    }

    /// An answer has shown that the GPU has the block, but not how often.
    pub(super) fn confirm_uncounted(&mut self, id: SlotId) {
        let medium = Medium::Gpu;
        if self.may_be_overcounted(id, medium) {
            self.limit_copies(id, medium, 1);
        }

        let uncertainty = self
            .table
            .uncertainty(id, medium)
            .without(UncertaintyFlags::UNCONFIRMED);
        self.table
            .set_uncertainty(id, medium, uncertainty | UncertaintyFlags::UNCOUNTED);
    }

    /// Whether the block still has its count from before a gap.
    fn may_be_overcounted(&self, id: SlotId, medium: Medium) -> bool {
        let uncertainty = self.table.uncertainty(id, medium);
        self.learning.sweeps(medium)
            && uncertainty.contains(UncertaintyFlags::OLD)
            && !uncertainty.contains(UncertaintyFlags::UNCOUNTED)
    }

    /// Leaves the block's membership to the caller.
    pub(super) fn limit_copies(&mut self, id: SlotId, medium: Medium, limit: u16) {
        for column in 0..self.groups.columns() {
            if self.table.copies(id, column, medium) > limit {
                self.table.set_copies(id, column, medium, limit);
            }
        }
    }

    /// Takes one of the block's copies in a column away.
    pub(crate) fn take_copy(
        &mut self,
        id: SlotId,
        column: usize,
        removal: RemovalLocationAndCause,
        context: &mut BorrowedIndexFields<'_>,
    ) {
        let medium = removal.medium;
        let hash = EngineHash(self.table.hash(id));
        let uncertainty = self.table.uncertainty(id, medium);
        let left = self.table.copies(id, column, medium) - 1;
        self.table.set_copies(id, column, medium, left);

        // An answer without hashes may have confirmed this copy, and the others may be stale entries.
        if self.may_be_overcounted(id, medium)
            && !uncertainty.contains(UncertaintyFlags::UNCONFIRMED)
        {
            self.table
                .set_uncertainty(id, medium, uncertainty | UncertaintyFlags::UNCONFIRMED);
            if medium == Medium::Gpu {
                self.learning.forget_answers();
            }
        }

        self.update_member(id, medium, &mut context.deltas);
        self.table.release_and_tidy(id);

        let may_leave_hole = left == 0 && uncertainty.contains(UncertaintyFlags::UNCOUNTED);
        if may_leave_hole && medium == Medium::Gpu && removal.is_eviction {
            self.ask_again(hash, context);
        }
    }

    /// Drops all that answers may have added.
    pub(super) fn drop_uncounted_blocks(&mut self, context: &mut BorrowedIndexFields<'_>) {
        let uncounted: Vec<_> = self
            .table
            .uncertain_blocks(Medium::Gpu, UncertaintyFlags::UNCOUNTED)
            .collect();
        for id in &uncounted {
            self.limit_copies(*id, Medium::Gpu, 0);
        }
        if !uncounted.is_empty() {
            self.update_all_members(&mut context.deltas);
        }
    }

    /// The GPU has evicted the last counted copy of a block or a marker, and may have another.
    #[cold]
    fn ask_again(&mut self, evicted: EngineHash, context: &mut BorrowedIndexFields<'_>) {
        self.drop_uncounted_markers(evicted, context);
        self.require_revalidation(Medium::Gpu, RevalidationKind::Mending, context);
    }

    /// No event would remove a marker that an answer has added by mistake.
    fn drop_uncounted_markers(&mut self, block: EngineHash, context: &mut BorrowedIndexFields<'_>) {
        let medium = Medium::Gpu;
        let groups = self.spaces.iter().filter_map(|known| known.space.group());
        let markers: Vec<_> = groups
            .map(|group| marker_hash(group.number, block))
            .collect();

        for marker in markers {
            if let Some(id) = self.table.find(marker.0)
                && self
                    .table
                    .uncertainty(id, medium)
                    .contains(UncertaintyFlags::UNCOUNTED)
            {
                self.table.set_copies(id, MARKERS, medium, 0);
                self.update_member(id, medium, &mut context.deltas);
                self.table.release_and_tidy(id);
            }
        }
    }
}
