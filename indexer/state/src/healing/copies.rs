//! Counts of copies after missed events.
//!
//! vLLM can hold a block twice. A missed removal leaves a count too high, and the block would stay
//! for ever. So whatever confirms a block in a sweeping round sets its count to one. That count may be
//! too low, as may that of a block from an answer. The eviction of a second copy then leaves a hole in
//! a chain that is in use, and no orphan shows it. So the state asks again when such a block goes.
//!
//! A store soon after a loss may be the second copy of a block whose first was missed. So one more
//! round follows, whose answers show which of those blocks are in use.

use proto_model::{EngineHash, Medium, marker_hash};

use crate::changes::Removal;
use crate::groups::MARKERS;
use crate::healing_state::{CopyOrigin, RoundKind};
use crate::publisher::{ApplyContext, PublisherState};
use crate::table::{Doubts, SlotId};

impl PublisherState {
    /// Counts one more copy, and updates the block's doubts. False if the count is at its maximum.
    #[inline]
    pub(crate) fn count_copy(
        &mut self,
        id: SlotId,
        column: usize,
        medium: Medium,
        origin: CopyOrigin,
    ) -> bool {
        if self.healing.round(medium).is_none() {
            return self.table.add_copy(id, column, medium);
        }

        let before = self.table.doubts(id, medium);
        let is_confirmed = self.table.has_copy(id, medium) && !before.contains(Doubts::UNCONFIRMED);
        let doubts = match origin {
            CopyOrigin::Event if self.may_be_overcounted(id, medium) => {
                self.limit_copies(id, medium, 0);
                Doubts::UNCOUNTED
            }
            CopyOrigin::Event => before.without(Doubts::OLD),
            CopyOrigin::EventBeforeGap if is_confirmed => return true,
            CopyOrigin::EventBeforeGap => Doubts::OLD | Doubts::UNCONFIRMED,
            CopyOrigin::Answer => before | Doubts::OLD,
        };

        let is_counted = self.table.add_copy(id, column, medium);
        self.table.set_doubts(id, medium, doubts);
        is_counted
    }

    /// An answer has shown that the GPU has the block, but not how often.
    pub(super) fn confirm_uncounted(&mut self, id: SlotId) {
        let medium = Medium::Gpu;
        if self.may_be_overcounted(id, medium) {
            self.limit_copies(id, medium, 1);
        }

        let doubts = self.table.doubts(id, medium).without(Doubts::UNCONFIRMED);
        self.table
            .set_doubts(id, medium, doubts | Doubts::UNCOUNTED);
    }

    /// Whether the block still has its count from before a gap.
    fn may_be_overcounted(&self, id: SlotId, medium: Medium) -> bool {
        let doubts = self.table.doubts(id, medium);
        self.healing.sweeps(medium)
            && doubts.contains(Doubts::OLD)
            && !doubts.contains(Doubts::UNCOUNTED)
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
        removal: Removal,
        context: &mut ApplyContext<'_>,
    ) {
        let medium = removal.medium;
        let hash = EngineHash(self.table.hash(id));
        let doubts = self.table.doubts(id, medium);
        let left = self.table.copies(id, column, medium) - 1;
        self.table.set_copies(id, column, medium, left);

        // An answer without hashes may have confirmed this copy, and the others may be ghosts.
        if self.may_be_overcounted(id, medium) && !doubts.contains(Doubts::UNCONFIRMED) {
            self.table
                .set_doubts(id, medium, doubts | Doubts::UNCONFIRMED);
            if medium == Medium::Gpu {
                self.healing.forget_answers();
            }
        }

        self.update_member(id, medium, &mut context.deltas);
        self.table.release_and_tidy(id);

        let may_leave_hole = left == 0 && doubts.contains(Doubts::UNCOUNTED);
        if may_leave_hole && medium == Medium::Gpu && removal.is_eviction {
            self.ask_again(hash, context);
        }
    }

    /// Drops all that answers may have added.
    pub(super) fn drop_uncounted_blocks(&mut self, context: &mut ApplyContext<'_>) {
        let uncounted: Vec<_> = self.table.doubted(Medium::Gpu, Doubts::UNCOUNTED).collect();
        for id in &uncounted {
            self.limit_copies(*id, Medium::Gpu, 0);
        }
        if !uncounted.is_empty() {
            self.update_all_members(&mut context.deltas);
        }
    }

    /// The GPU has evicted the last counted copy of a block or a marker, and may have another.
    #[cold]
    fn ask_again(&mut self, evicted: EngineHash, context: &mut ApplyContext<'_>) {
        self.drop_uncounted_markers(evicted, context);
        self.require_round(Medium::Gpu, RoundKind::Mending, context);
    }

    /// No event would remove a marker that an answer has added by mistake.
    fn drop_uncounted_markers(&mut self, block: EngineHash, context: &mut ApplyContext<'_>) {
        let medium = Medium::Gpu;
        let groups = self.spaces.iter().filter_map(|known| known.space.group());
        let markers: Vec<_> = groups
            .map(|group| marker_hash(group.number, block))
            .collect();

        for marker in markers {
            if let Some(id) = self.table.find(marker.0)
                && self.table.doubts(id, medium).contains(Doubts::UNCOUNTED)
            {
                self.table.set_copies(id, MARKERS, medium, 0);
                self.update_member(id, medium, &mut context.deltas);
                self.table.release_and_tidy(id);
            }
        }
    }
}
