//! Applies one message's changes to a publisher's blocks.
//!
//! - In profile `engine` the hash gives the key. In profile `content` a block is parked until its
//!   parent is held in the same scope, and a store by hash or a marker until its block is held.
//! - A held hash keeps its key. Another content under it counts as a copy and as a conflict. Off the
//!   GPU in a space with hidden extras it is no conflict, because such events omit extra keys.
//! - `Removed` takes one copy of the held block, or else the oldest parked copy in that group and
//!   medium. It finds a marker by the group's number, because engines do not name the kind.
//! - A group becomes known on a medium with its first store there. Blocks without a copy in it then
//!   lose their membership. `GroupExcluded` holds for the rest of the incarnation.
//! - `Cleared` of everything, or of the only medium with copies, replaces the holder. Otherwise the
//!   keys are removed in ascending order.

use proto_model::{
    Change, Delta, EngineHash, KeySpace, Medium, Message, SpaceAnnounced, Trust, marker_hash,
};
use smallvec::SmallVec;

use crate::parked::ParkedCopy;
use crate::publisher::{ApplyContext, KnownSpace, PublisherState};
use crate::routes::MEDIUM;
use crate::table::PREFETCHED_BLOCKS;

/// One publisher while the messages of one command are applied to it.
pub(crate) struct Changes<'a, 'c> {
    pub(crate) state: &'a mut PublisherState,
    pub(crate) context: &'a mut ApplyContext<'c>,
    /// The command's spaces, and their indexes in the publisher's list once looked up.
    pub(crate) spaces: &'a [KeySpace],
    indexes: SmallVec<[Option<u16>; 4]>,
}

impl<'a, 'c> Changes<'a, 'c> {
    pub(crate) fn new(
        state: &'a mut PublisherState,
        context: &'a mut ApplyContext<'c>,
        spaces: &'a [KeySpace],
    ) -> Self {
        let indexes = SmallVec::from_elem(None, spaces.len());
        Self {
            state,
            context,
            spaces,
            indexes,
        }
    }

    /// Applies a message that is next in order, and moves the cursor.
    pub(crate) fn message(&mut self, message: &Message) {
        self.state.position.advance(message);
        for change in &message.changes {
            self.change(change);
        }
    }

    /// Begins the incarnation that the message reveals.
    pub(crate) fn restart(&mut self, message: &Message) {
        self.state.restart(message, self.context);
        self.indexes.fill(None);
    }

    fn change(&mut self, change: &Change) {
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
            } => self.removed(hashes, *medium, *group),
            Change::Cleared { medium: None } => {
                self.state.empty(self.context);
                // The cache is known to be empty, so earlier losses do not matter.
                self.state.trust = Trust::Exact;
            }
            Change::Cleared {
                medium: Some(medium),
            } => self.cleared(*medium),
            Change::GroupExcluded { group } => self.group_excluded(*group),
            Change::Unreadable => self.state.lower_trust(Trust::Suspect),
        }
    }

    fn removed(&mut self, hashes: &[EngineHash], medium: Medium, group: u16) {
        self.context.deltas.reserve(hashes.len());
        if self.state.groups.index(group).is_some() {
            return self.remove_copies(hashes, medium, group);
        }

        // A group that takes no part in memberships has only markers.
        let markers: SmallVec<[EngineHash; PREFETCHED_BLOCKS]> = hashes
            .iter()
            .map(|hash| marker_hash(group, *hash))
            .collect();
        self.remove_copies(&markers, medium, group);
    }

    fn remove_copies(&mut self, mut hashes: &[EngineHash], medium: Medium, group: u16) {
        while !hashes.is_empty() {
            let deltas = &mut self.context.deltas;
            let mut done = self.state.remove_stretch(hashes, medium, group, deltas);

            if done == 0 {
                // Unusual blocks come in stretches too.
                done = hashes.len().min(PREFETCHED_BLOCKS);
                for hash in &hashes[..done] {
                    self.remove_copy(*hash, medium, group);
                }
            }
            hashes = &hashes[done..];
        }
    }

    #[inline(never)]
    fn remove_copy(&mut self, hash: EngineHash, medium: Medium, group: u16) {
        if let Some(id) = self.state.table.find(hash.0)
            && let Some(column) = self.state.column(id, group)
            && self.state.table.take_copy(id, column, medium)
        {
            let deltas = &mut self.context.deltas;
            self.state.update_member(id, medium, deltas);
            self.state.table.release_and_tidy(id);
        } else if self.state.parked.take_copy(hash, group, medium) {
            *self.context.parked_total -= 1;
        } else if !self.state.groups.is_excluded(group) {
            self.context.counters.removals_unknown += 1;
        }
    }

    fn cleared(&mut self, medium: Medium) {
        self.drop_parked(|copy| copy.medium == medium);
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
        let Some(column) = self.state.groups.exclude(group) else {
            return;
        };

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

    fn drop_parked(&mut self, dropped: impl Fn(&ParkedCopy) -> bool) {
        *self.context.parked_total -= self.state.parked.drop_where(dropped);
    }

    /// The publisher's index of one of the command's spaces, which is announced if it is new.
    pub(crate) fn space(&mut self, index_in_command: u16) -> Option<u16> {
        let index_in_command = usize::from(index_in_command);
        if let Some(index) = *self.indexes.get(index_in_command)? {
            return Some(index);
        }

        let space = &self.spaces[index_in_command];
        let index = match self.state.space_index(space) {
            Some(index) => index,
            None => self.announce(space)?,
        };
        self.indexes[index_in_command] = Some(index);
        Some(index)
    }

    fn announce(&mut self, space: &KeySpace) -> Option<u16> {
        let index = u16::try_from(self.state.spaces.len()).ok()?;
        if let Some(group) = space.group()
            && self.state.groups.is_excluded(group.number)
            && !self.state.spaces.iter().any(|known| known.is_group)
            && self.state.table.len() > 0
        {
            // An earlier writer did not record the blocks of excluded groups.
            self.state.lower_trust(Trust::Partial);
        }

        self.state.spaces.push(KnownSpace::new(space));
        self.context.deltas.push(Delta::Space(SpaceAnnounced {
            publisher: self.context.publisher.clone(),
            space: space.clone(),
        }));
        Some(index)
    }
}
