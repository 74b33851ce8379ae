//! Keeps the events of an offload tier from changing what is believed of any other medium.
//!
//! Media share the table, in which a hash has one key. Only the GPU's events give an engine hash
//! that key. A tier's block shares the GPU's entry if their keys agree. Otherwise the block gets a
//! *private* entry, under a hash that only this tier's events lead to. So one engine hash can name
//! both a GPU block and the larger chunk that ends with it.
//!
//! Parked copies keep the engine's hashes, and get their entry with their key. A tier's conflicts
//! and orphans leave the trust as it is, because they add nothing to the index.
//!
//! Nothing here applies before [`Rules::FOURTH`](proto_model::Rules::FOURTH).

use proto_model::{EngineHash, Medium, Profile, Trust, tier_hash};

use crate::changes::ChangeApplier;
use crate::stored::{BlockDestination, DerivedKey};
use crate::table::SlotId;

impl ChangeApplier<'_, '_> {
    #[inline]
    pub(crate) fn is_isolated(&self, medium: Medium) -> bool {
        medium != Medium::Gpu && self.context.limits.supports_learning()
    }

    /// The entry that the medium's events mean by the hash.
    #[inline]
    pub(crate) fn entry_on(&self, medium: Medium, hash: EngineHash) -> Option<SlotId> {
        self.private_entry(medium, hash)
            .or_else(|| self.state.table.find(hash.0))
    }

    #[inline]
    pub(crate) fn private_entry(&self, medium: Medium, hash: EngineHash) -> Option<SlotId> {
        if !self.is_isolated(medium) {
            return None;
        }
        self.state.table.find(tier_hash(medium, hash).0)
    }

    /// The hash and key under which the table lists a block that is being stored.
    #[inline]
    pub(crate) fn listed_as(
        &self,
        hash: EngineHash,
        mut derived: DerivedKey,
        target: BlockDestination,
    ) -> (EngineHash, DerivedKey) {
        if !self.is_isolated(target.medium) {
            return (hash, derived);
        }

        let table = &self.state.table;
        let known = self.space_at(target);
        let entry = self.entry_on(target.medium, hash);
        let is_shared =
            entry.is_some_and(|id| table.hash(id) == hash.0 && table.key(id) == derived.key);
        // A marker's key comes from the GPU's block.
        if is_shared || known.is_group {
            return (hash, derived);
        }

        // The GPU may store the same key without naming the same parent; see `BlockTable::insert`.
        if known.space.profile == Profile::Engine {
            derived.parent = None;
        }
        (tier_hash(target.medium, hash), derived)
    }

    /// Whether a tier may store blocks in this group and in this space of the command. It may not
    /// turn a group of markers into one of blocks, and leaves some key spaces to the GPU.
    pub(crate) fn admits_tier(&self, space: u16, group: u16) -> bool {
        if self.marker_space(group).is_some() {
            return false;
        }

        let Some(space) = self.spaces.get(usize::from(space)) else {
            return false;
        };

        // One tier's adapters must leave room for another tier's chunks, too.
        let quarters = if space.lora.is_some() { 2 } else { 3 };
        self.state.spaces.len() < self.context.limits.spaces() * quarters / 4
            || self.state.space_index(space).is_some()
    }

    /// The publisher's key space for a group that has markers and no blocks.
    pub(crate) fn marker_space(&self, group: u16) -> Option<u16> {
        if self.state.groups.index(group).is_some() {
            return None;
        }
        self.state.space_of_group(group)
    }

    /// Records copies for which a count or the list of groups was full.
    pub(crate) fn note_uncounted(&mut self, copies: usize, medium: Medium) {
        self.context.counters.copies_uncounted += copies as u64;
        if !self.is_isolated(medium) {
            self.state.lower_trust(Trust::Suspect);
        }
    }
}
