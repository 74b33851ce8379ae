//! Applies one message's changes to a publisher's blocks.
//!
//! - In profile `engine` the hash gives the key. In profile `content` a block is parked until its
//!   parent is held in the same scope, and a store by hash or a marker until its block is held.
//! - A held hash keeps its key. Another content under it counts as a copy and as a conflict. Off the
//!   GPU in a space with hidden extras it is no conflict, because such events omit extra keys. The
//!   module `tiers` has the further rules for offload tiers.
//! - `Removed` takes one copy of the held block, or else the oldest parked copy in that group and
//!   medium. It finds a marker by the group's number, because engines do not name the kind.
//! - A group becomes known on a medium with its first store there. Blocks without a copy in it then
//!   lose their membership. `GroupExcluded` holds for the rest of the incarnation.
//! - `Cleared` of everything, or of the only medium with copies, replaces the holder. Otherwise the
//!   keys are removed in ascending order.

use proto_model::{Change, EngineHash, KeySpace, Medium, Message, Trust, marker_hash};
use smallvec::SmallVec;

use crate::parked::ParkedBlockCopy;
use crate::publisher::{BorrowedIndexFields, PublisherState};
use crate::routes::MEDIUM;
use crate::table::PREFETCHED_BLOCKS;

/// One publisher while the messages of one command are applied to it.
pub(crate) struct ChangeApplier<'a, 'c> {
    pub(crate) state: &'a mut PublisherState,
    pub(crate) context: &'a mut BorrowedIndexFields<'c>,
    /// The command's spaces, and their indexes in the publisher's list once looked up.
    pub(crate) spaces: &'a [KeySpace],
    pub(crate) indexes: SmallVec<Option<u16>, 4>,
    /// Whether a search during this message has found every key space in use.
    pub(crate) are_all_spaces_used: bool,
}

/// Where copies are removed, and why.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RemovalLocationAndCause {
    pub(crate) medium: Medium,
    pub(crate) group: u16,
    /// False if the next change stores the same copies again.
    pub(crate) is_eviction: bool,
}

impl<'a, 'c> ChangeApplier<'a, 'c> {
    pub(crate) fn new(
        state: &'a mut PublisherState,
        context: &'a mut BorrowedIndexFields<'c>,
        spaces: &'a [KeySpace],
    ) -> Self {
        let indexes = smallvec::from_elem(None, spaces.len());
        Self {
            state,
            context,
            spaces,
            indexes,
            are_all_spaces_used: false,
        }
    }

    /// Applies a message that is next in order, and moves the cursor.
    pub(crate) fn message(&mut self, message: &Message) {
        self.state.position.advance(message);
        self.state.learning.note_message();
        self.are_all_spaces_used = false;
        self.learn_layout(&message.changes);

        for (index, change) in message.changes.iter().enumerate() {
            self.change(change, message.changes.get(index + 1));
        }
        self.state.advance_revalidations(self.context);
    }

    /// Begins the incarnation that the message reveals.
    pub(crate) fn restart(&mut self, message: &Message) {
        self.state.restart(message, self.context);
        self.indexes.fill(None);
    }

    fn change(&mut self, change: &Change, next: Option<&Change>) {
        if let Some(store) = self.as_markers(change) {
            return self.stored_in_group(&store);
        }

        match change {
            Change::Stored {
                space,
                medium,
                group,
                parent,
                blocks,
            } => self.stored(*space, *medium, *group, *parent, blocks),
            Change::StoredByHash {
                medium,
                group,
                space,
                hashes,
            } => self.stored_by_hash(*space, *medium, *group, hashes),
            Change::Removed {
                medium,
                group,
                hashes,
            } => self.removed(
                hashes,
                RemovalLocationAndCause::of(hashes, *medium, *group, next),
            ),
            Change::Cleared { medium: None } => {
                self.state.empty(self.context);
                // The cache is known to be empty, so earlier losses do not matter.
                self.state.trust = Trust::Exact;
            }
            Change::Cleared {
                medium: Some(medium),
            } => self.cleared(*medium),
            Change::StoredInGroup(store) => self.stored_in_group(store),
            // An ingestor that takes over cannot know that the group has had markers all along.
            Change::GroupExcluded { group } if self.has_only_markers(*group) => {}
            Change::GroupExcluded { group } => self.group_excluded(*group),
            Change::Unreadable => self.state.lower_trust(Trust::Suspect),
        }
    }

    fn removed(&mut self, hashes: &[EngineHash], removal: RemovalLocationAndCause) {
        self.context.deltas.reserve(hashes.len());
        if self.state.groups.index(removal.group).is_some() {
            return self.remove_copies(hashes, removal);
        }

        // A group that takes no part in memberships has only markers.
        let markers: SmallVec<EngineHash, PREFETCHED_BLOCKS> = hashes
            .iter()
            .map(|hash| marker_hash(removal.group, *hash))
            .collect();
        self.remove_copies(&markers, removal);
    }

    fn remove_copies(&mut self, evicted: &[EngineHash], removal: RemovalLocationAndCause) {
        let RemovalLocationAndCause { medium, group, .. } = removal;
        let is_followed = removal.is_eviction && self.state.learning.follows_evictions();
        if is_followed {
            self.state.count_evictions(evicted, medium, group);
            if medium == Medium::Gpu && self.context.limits.sweeps_on_command() {
                self.state.spare_offloaded_copies(evicted);
            }
        }

        // A stretch does not find a tier's private entries.
        let is_private = |hash: &EngineHash| self.private_entry(medium, *hash).is_some();
        if self.is_isolated(medium) && evicted.iter().any(is_private) {
            for hash in evicted {
                self.remove_copy(*hash, removal);
            }
            return;
        }

        let mut hashes = evicted;
        while !hashes.is_empty() {
            let deltas = &mut self.context.deltas;
            let mut done = self.state.remove_stretch(hashes, medium, group, deltas);

            if done == 0 {
                // Unusual blocks come in stretches too.
                done = hashes.len().min(PREFETCHED_BLOCKS);
                for hash in &hashes[..done] {
                    self.remove_copy(*hash, removal);
                }
            }
            hashes = &hashes[done..];
        }

        if is_followed {
            self.follow_proof_blocks(evicted, medium, group);
        }
    }

    #[inline(never)]
    fn remove_copy(&mut self, hash: EngineHash, removal: RemovalLocationAndCause) {
        let RemovalLocationAndCause { medium, group, .. } = removal;
        if let Some(id) = self.entry_on(medium, hash)
            && let Some(column) = self.state.column(id, group)
            && self.state.table.copies(id, column, medium) > 0
        {
            self.state.take_copy(id, column, removal, self.context);
        } else if self.state.parked.take_copy(hash, group, medium) {
            *self.context.parked_total -= 1;
        } else if !self.remove_tail_or_unplaced(hash, removal)
            && !self.state.groups.is_excluded(group)
        {
            self.context.counters.removals_unknown += 1;
        }
    }

    pub(crate) fn cleared(&mut self, medium: Medium) {
        self.drop_parked(|copy| copy.medium == medium);
        self.state.cancel_revalidation(medium, self.context);
        self.context.cache_ended |= medium == MEDIUM;
        if !self.state.table.has_copies_off(medium) {
            return self.state.empty_table(self.context);
        }

        let columns = self.state.groups.columns();
        let slots: Vec<_> = self.state.table.ids().collect();
        for id in slots {
            for column in 0..columns {
                self.state.table.set_copies(id, column, medium, 0);
            }
        }
        self.state.update_all_members(&mut self.context.deltas);
    }

    pub(crate) fn group_excluded(&mut self, group: u16) {
        self.drop_parked(|copy| copy.group == group);
        let was_on_gpu = self
            .state
            .groups
            .list()
            .iter()
            .any(|known| known.id == group && known.media.contains(Medium::Gpu));
        let Some(column) = self.state.groups.exclude(group) else {
            return;
        };

        // The eviction of a proof block in this group would go unnoticed.
        if was_on_gpu {
            self.state.close_all_questions(self.context);
        }

        // The last group takes the excluded one's column.
        let last = self.state.groups.list().len();
        let slots = self.state.table.ids();
        let blocks: Vec<_> = slots.filter(|id| !self.state.is_marker(*id)).collect();
        for id in blocks {
            let table = &mut self.state.table;
            for medium in Medium::ALL {
                let moved = if column == last {
                    0
                } else {
                    table.copies(id, last, medium)
                };
                table.set_copies(id, column, medium, moved);
                table.set_copies(id, last, medium, 0);
            }
        }
        self.state.update_all_members(&mut self.context.deltas);
    }

    pub(crate) fn drop_parked(&mut self, dropped: impl Fn(&ParkedBlockCopy) -> bool) {
        *self.context.parked_total -= self.state.parked.drop_where(dropped);
    }
}

impl RemovalLocationAndCause {
    /// Where an engine announces reused blocks again, ingestors put a removal before each store.
    fn of(hashes: &[EngineHash], medium: Medium, group: u16, next: Option<&Change>) -> Self {
        let place = (&medium, &group);
        let is_stored_next = match next {
            Some(Change::Stored {
                medium,
                group,
                blocks,
                ..
            }) => (medium, group) == place && blocks.iter().map(|block| &block.hash).eq(hashes),
            Some(Change::StoredByHash {
                medium,
                group,
                hashes: stored,
                ..
            }) => (medium, group) == place && stored == hashes,
            Some(Change::StoredInGroup(store)) => {
                (&Medium::Gpu, &store.group.number) == place
                    && store.blocks.iter().map(|block| &block.hash).eq(hashes)
            }
            _ => false,
        };

        Self {
            medium,
            group,
            is_eviction: !is_stored_next,
        }
    }
}
