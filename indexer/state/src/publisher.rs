//! What the state knows of one publisher: its blocks, how far they can be trusted, and which of
//! them readers see as cached. Those are its *members*.
//!
//! A block is a member on a medium if every group known there has a copy, because an engine
//! can reuse the block only then. A marker, which says that some other group has a block, is a
//! member wherever it has a copy.
//!
//! | event | trust becomes |
//! |---|---|
//! | a new incarnation, a reset, `Cleared` of all media | exact |
//! | `Gap` for an unknown publisher, or under rules with learning for one without a message | partial |
//! | any other `Gap`, an unreadable message | at most suspect |
//! | a block or a parked copy is refused or dropped for lack of capacity | at most partial |
//! | an excluded group gets a space while blocks are held, which earlier writers left out | at most partial |
//! | a copy is not counted, or a held hash is stored with another content | at most suspect |
//! | the state is restored from a backup | at most suspect, until a message is applied or the newest is repeated |
//! | an answer adds a block | at most partial |
//! | a sweep begins | at most suspect |
//! | the GPU's revalidation after the last loss has ended, and no sweep runs (module `learning`) | at least partial |
//!
//! `Cleared` of one medium does not make a publisher exact, because lost messages may concern another
//! medium. A parked copy leaves the trust, because no prompt can hit it without its parent.

use proto_model::{
    Cursor, Delta, EngineHash, Holder, Incarnation, KeySpace, Medium, Message, Publisher,
    PublisherStatus, Scope, Source, SpaceAnnounced, Trust,
};

use crate::block_sizes::BlockSizes;
use crate::deltas::{DeltaWriter, HolderIdAllocator};
use crate::groups::{KnownCacheGroups, MARKERS};
use crate::learning_state::LearningState;
use crate::limits::{Counters, StateLimits};
use crate::order::PublisherPosition;
use crate::parked::ParkedBlockCopies;
use crate::table::{BlockTable, SlotId};

/// A key space of a publisher. Runs name it by its index in the publisher's list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KnownKeySpace {
    pub(crate) space: KeySpace,
    pub(crate) scope: Scope,
    /// Whether it holds a group's markers, and no blocks.
    pub(crate) is_group: bool,
}

impl KnownKeySpace {
    pub(crate) fn new(space: &KeySpace) -> Self {
        Self {
            space: space.clone(),
            scope: space.scope(),
            is_group: space.holds_markers(),
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct PublisherState {
    pub(crate) holder: Holder,
    pub(crate) incarnation: Incarnation,
    pub(crate) position: PublisherPosition,
    pub(crate) trust: Trust,
    /// Restored from a backup, and no message has shown yet that the position is the engine's.
    pub(crate) is_unconfirmed: bool,
    pub(crate) lost: u64,
    pub(crate) model: String,
    pub(crate) spaces: Vec<KnownKeySpace>,
    pub(crate) groups: KnownCacheGroups,
    pub(crate) table: BlockTable,
    pub(crate) parked: ParkedBlockCopies,
    /// Inner markers whose keys are not known; see `layout/unplaced.rs`.
    pub(crate) unplaced: ParkedBlockCopies,
    pub(crate) sizes: BlockSizes,
    pub(crate) learning: LearningState,
    /// Markers that are members, by medium.
    markers: [u64; Medium::ALL.len()],
}

/// The parts of the whole state that a change of one publisher reads and writes.
pub(crate) struct BorrowedIndexFields<'a> {
    pub(crate) publisher: &'a Publisher,
    pub(crate) deltas: DeltaWriter<'a>,
    pub(crate) limits: &'a StateLimits,
    pub(crate) counters: &'a mut Counters,
    pub(crate) parked_total: &'a mut usize,
    /// How many publishers the state has, this one included.
    pub(crate) publishers: usize,
    /// Blocks of all other publishers.
    pub(crate) blocks_elsewhere: usize,
    pub(crate) holders: &'a mut HolderIdAllocator,
    /// Set when the publisher's whole cache was dropped, including blocks unknown to the state.
    pub(crate) cache_ended: bool,
}

/// What has happened to a key's membership.
enum MembershipChange {
    Gained,
    Lost,
}

impl PublisherState {
    pub(crate) fn new(holder: Holder) -> Self {
        Self {
            holder,
            incarnation: Incarnation(1),
            position: PublisherPosition::default(),
            trust: Trust::Exact,
            is_unconfirmed: false,
            lost: 0,
            model: String::new(),
            spaces: Vec::new(),
            groups: KnownCacheGroups::default(),
            table: BlockTable::default(),
            parked: ParkedBlockCopies::default(),
            unplaced: ParkedBlockCopies::default(),
            sizes: BlockSizes::default(),
            learning: LearningState::default(),
            markers: [0; Medium::ALL.len()],
        }
    }

    pub(crate) fn cursor(&self) -> Cursor {
        let trust = if self.is_unconfirmed {
            self.trust.min(Trust::Suspect)
        } else {
            self.trust
        };

        Cursor {
            incarnation: self.incarnation,
            next: self.position.next,
            timestamp: self.position.last.unwrap_or_default(),
            trust,
        }
    }

    pub(crate) fn status(&self, publisher: &Publisher) -> PublisherStatus {
        PublisherStatus {
            publisher: publisher.clone(),
            model: self.model.clone(),
            cursor: self.cursor(),
            parked: self.parked.len() as u64,
            lost: self.lost,
            markers: self.markers,
            has_split_groups: self.groups.are_split(),
        }
    }

    /// The part of a status whose change readers must learn.
    pub(crate) fn progress(&self) -> (Cursor, usize, u64, [u64; Medium::ALL.len()]) {
        (self.cursor(), self.parked.len(), self.lost, self.markers)
    }

    /// Records a loss, from which the publisher then begins to recover.
    pub(crate) fn lower_trust(&mut self, trust: Trust) {
        self.trust = self.trust.min(trust);
        self.learning.note_loss(trust);
    }

    /// The members on the medium that are not markers.
    pub(crate) fn member_blocks(&self, medium: Medium) -> u64 {
        self.table
            .members(medium)
            .saturating_sub(self.markers[medium as usize])
    }

    /// Whether nothing has been applied in this incarnation.
    pub(crate) fn is_untouched(&self) -> bool {
        self.position.last.is_none()
    }

    /// Begins the incarnation that `message` reveals.
    pub(crate) fn restart(&mut self, message: &Message, context: &mut BorrowedIndexFields<'_>) {
        self.begin_incarnation(self.position.after_restart(message), context);
    }

    /// Ends the incarnation because a writer found the engine's clock wrong. Older timestamps are
    /// accepted afterwards, since the new engine's clock may be behind. The module `order`
    /// describes the risk.
    pub(crate) fn reset(&mut self, context: &mut BorrowedIndexFields<'_>) {
        self.begin_incarnation(PublisherPosition::after_reset(), context);
    }

    /// Ends the incarnation because a writer knows that its engine has ended.
    pub(crate) fn end(&mut self, context: &mut BorrowedIndexFields<'_>) {
        self.begin_incarnation(self.position.after_end(), context);
    }

    fn begin_incarnation(
        &mut self,
        position: PublisherPosition,
        context: &mut BorrowedIndexFields<'_>,
    ) {
        // The engine may have been started with other groups.
        self.spaces.retain(|known| !known.is_group);

        // `empty` renews the holder only of a table with members, but every incarnation needs one.
        if !self.table.has_members() {
            self.renew_holder(context);
        }
        self.empty(context);

        self.groups = KnownCacheGroups::default();
        self.learning = LearningState::default();
        self.sizes = BlockSizes::default();
        self.incarnation = Incarnation(self.incarnation.0 + 1);
        self.position = position;
        self.trust = Trust::Exact;
        self.is_unconfirmed = false;
        self.lost = 0;
        context.counters.restarts += 1;
    }

    /// Expects `next`, counts the messages before it as lost, and limits the trust.
    pub(crate) fn skip_to(&mut self, next: u64, trust: Trust) {
        let lost = next.saturating_sub(self.position.next);
        self.lost = self.lost.saturating_add(lost);
        self.position.next = next;
        self.lower_trust(trust);
    }

    /// Drops every block and every parked copy.
    pub(crate) fn empty(&mut self, context: &mut BorrowedIndexFields<'_>) {
        *context.parked_total -= self.parked.len();
        self.parked = ParkedBlockCopies::default();
        context.cache_ended = true;
        self.stop_learning(context);
        self.empty_table(context);
    }

    /// Drops every block. Readers get a new holder, unless they know of no block.
    pub(crate) fn empty_table(&mut self, context: &mut BorrowedIndexFields<'_>) {
        if self.table.has_members() {
            self.renew_holder(context);
        }
        self.table = BlockTable::default();
        self.markers = [0; Medium::ALL.len()];
    }

    fn renew_holder(&mut self, context: &mut BorrowedIndexFields<'_>) {
        let Some(holder) = context.holders.take() else {
            // Holder numbers are exhausted, so the old holder stays and its keys are removed.
            for medium in Medium::ALL {
                // The table's order differs between copies of the state, and deltas must not.
                let mut keys = self.table.member_keys(medium);
                keys.sort_unstable();
                for key in keys {
                    context.deltas.removed(medium, key.0);
                }
            }
            return;
        };

        context.deltas.push(Delta::HolderEnded {
            holder: self.holder,
        });
        context.deltas.push(Delta::HolderBegan {
            holder,
            publisher: context.publisher.clone(),
            source: Source::Confirmed,
        });

        // Readers track a group's requirements per holder, so the new holder needs them again.
        for known in self.spaces.iter().filter(|known| known.is_group) {
            context.deltas.push(Delta::Space(SpaceAnnounced {
                publisher: context.publisher.clone(),
                space: known.space.clone(),
            }));
        }

        context.deltas.switch_holder(holder);
        self.holder = holder;
    }

    pub(crate) fn space_index(&self, space: &KeySpace) -> Option<u16> {
        let found = self.spaces.iter().position(|known| known.space == *space);
        found.and_then(|index| u16::try_from(index).ok())
    }

    /// The key space that the block was stored in.
    pub(crate) fn space_of(&self, id: SlotId) -> &KnownKeySpace {
        &self.spaces[usize::from(self.table.space(id))]
    }

    pub(crate) fn is_marker(&self, id: SlotId) -> bool {
        self.space_of(id).is_group
    }

    /// Where the table counts the block's copies in the group; `None` if they do not count.
    pub(crate) fn column(&self, id: SlotId, group: u16) -> Option<usize> {
        if self.is_marker(id) {
            Some(MARKERS)
        } else {
            self.groups.index(group)
        }
    }

    /// Removes the copies of the leading blocks or markers that have only this one on the medium,
    /// and writes the deltas. Returns their number.
    #[inline]
    pub(crate) fn remove_stretch(
        &mut self,
        hashes: &[EngineHash],
        medium: Medium,
        group: u16,
        deltas: &mut DeltaWriter<'_>,
    ) -> usize {
        // A stretch counts only copies in the first column.
        let of_markers = match self.groups.index(group) {
            Some(0) => false,
            Some(_) => return 0,
            None => true,
        };

        let is_selected = |space: u16| self.spaces[usize::from(space)].is_group == of_markers;
        let on_removed = |key| deltas.removed(medium, key);
        let removed = self
            .table
            .remove_stretch(hashes, medium, is_selected, on_removed);

        if of_markers {
            self.markers[medium as usize] -= removed as u64;
        }
        removed
    }

    /// Updates the block's membership on `medium` from its copies, and writes the delta.
    pub(crate) fn update_member(
        &mut self,
        id: SlotId,
        medium: Medium,
        deltas: &mut DeltaWriter<'_>,
    ) {
        match self.sync_membership(id, medium) {
            Some(MembershipChange::Gained) => deltas.stored(medium, self.table.key(id)),
            Some(MembershipChange::Lost) => deltas.removed(medium, self.table.key(id)),
            None => {}
        }
    }

    /// Brings every membership in line with the copies, drops blocks without any, and writes the
    /// differences in ascending order of keys.
    pub(crate) fn update_all_members(&mut self, deltas: &mut DeltaWriter<'_>) {
        let slots: Vec<SlotId> = self.table.ids().collect();
        for medium in Medium::ALL {
            let mut lost = Vec::new();
            let mut gained = Vec::new();
            for id in &slots {
                match self.sync_membership(*id, medium) {
                    Some(MembershipChange::Gained) => gained.push(self.table.key(*id)),
                    Some(MembershipChange::Lost) => lost.push(self.table.key(*id)),
                    None => {}
                }
            }

            remove_common(&mut lost, &mut gained);
            for key in lost {
                deltas.removed(medium, key);
            }
            for key in gained {
                deltas.stored(medium, key);
            }
        }

        self.table.release_all();
    }

    /// Gives a restored block its copies in one column on one medium, and derives its membership.
    pub(crate) fn restore_copies(&mut self, id: SlotId, column: usize, medium: Medium, count: u16) {
        self.table.set_copies(id, column, medium, count);
        self.sync_membership(id, medium);
    }

    /// Updates the block's membership on `medium` from its copies. `Some` if that changed whether
    /// its *key* is a member.
    fn sync_membership(&mut self, id: SlotId, medium: Medium) -> Option<MembershipChange> {
        let is_marker = self.is_marker(id);
        let has_copy = |column| self.table.copies(id, column, medium) > 0;
        let is_member = if is_marker {
            has_copy(MARKERS)
        } else {
            let mut columns = self.groups.on(medium).peekable();
            columns.peek().is_some() && columns.all(has_copy)
        };

        if !self.table.set_member(id, medium, is_member) {
            return None;
        }

        if is_marker {
            let count = &mut self.markers[medium as usize];
            *count = if is_member { *count + 1 } else { *count - 1 };
        }
        if is_member {
            Some(MembershipChange::Gained)
        } else {
            Some(MembershipChange::Lost)
        }
    }
}

/// Sorts both lists and removes their common keys. A key that one hash lost and another gained in
/// the same step has not changed.
fn remove_common(lost: &mut Vec<u64>, gained: &mut Vec<u64>) {
    lost.sort_unstable();
    gained.sort_unstable();

    let both: Vec<u64> = lost
        .iter()
        .copied()
        .filter(|key| gained.binary_search(key).is_ok())
        .collect();
    lost.retain(|key| both.binary_search(key).is_err());
    gained.retain(|key| both.binary_search(key).is_err());
}
