//! Applies `BlockStored` events: finds each block's parent, derives the block's key from the
//! parent's, and counts the engine's copies of the block.

use proto_model::{
    BlockKey, ContentChainHasher, EngineHash, Extras, KeySpace, LocalHash, Medium, Profile, Scope,
    StoredBlock, Trust, marker_hash,
};

use crate::changes::ChangeApplier;
use crate::groups::CacheGroupAdmissionVerdict;
use crate::learning_state::BlockEvidence;
use crate::parked::ParkedBlockCopy;
use crate::publisher::KnownKeySpace;
use crate::table::{Block, PREFETCHED_BLOCKS, SlotId, Stretch};

/// Where the copies of one change go.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BlockDestination {
    pub(crate) space: u16,
    pub(crate) medium: Medium,
    pub(crate) group: u16,
    /// Whether one copy makes a new block a member. False is always correct, and slower.
    pub(crate) decides_alone: bool,
    pub(crate) origin: BlockEvidence,
}

/// The point of a chain at which the next block is stored.
struct ChainEnd {
    chain: ContentChainHasher,
    /// `None` at the root.
    parent: Option<SlotId>,
}

/// The key of a block that is being stored, and the block from whose key it was chained.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DerivedKey {
    pub(crate) key: u64,
    pub(crate) parent: Option<SlotId>,
}

/// A block that has been given a copy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AddedBlock {
    id: SlotId,
    /// Whether the hash was not held before.
    pub(crate) is_new: bool,
}

impl ChainEnd {
    fn key_of_next(&mut self, scope: Scope, local: LocalHash) -> DerivedKey {
        DerivedKey {
            key: scope.key(self.chain.push(local)).0,
            parent: self.parent,
        }
    }
}

impl ChangeApplier<'_, '_> {
    /// A store of several blocks equals one store per block, each the child of the previous one.
    pub(crate) fn stored(
        &mut self,
        space: u16,
        medium: Medium,
        group: u16,
        mut parent: Option<EngineHash>,
        blocks: &[StoredBlock],
    ) {
        let Some(target) = self.target(space, medium, group, blocks.len()) else {
            return;
        };
        self.check_parent(parent, blocks, target);

        let KnownKeySpace { space, scope, .. } = self.space_at(target);
        if space.profile == Profile::Engine {
            return self.stored_engine(target, parent, blocks, |block| block.hash);
        }
        let scope = *scope;
        self.context.deltas.reserve(blocks.len());

        let mut following = blocks.len();
        for blocks in blocks.chunks(PREFETCHED_BLOCKS) {
            following -= blocks.len();

            // The buckets arrive while the keys are chained.
            for block in blocks {
                self.state.table.prefetch_hash(block.hash.0);
            }

            let mut added = 0;
            if let Some(mut end) = self.chain_after(parent, target.space, medium) {
                let keyed = blocks.iter().map(|block| Block {
                    hash: block.hash.0,
                    key: scope.key(end.chain.push(block.local)).0,
                });
                added = self.add_stretch(keyed, end.parent, following, target);
            }

            let (usual, unusual) = blocks.split_at(added);
            if !unusual.is_empty() {
                let parent = usual.last().map(|block| block.hash).or(parent);
                self.add_one_by_one(parent, unusual, target);
            }
            parent = blocks.last().map(|block| block.hash);
        }
    }

    /// Adds the leading blocks that are new and need nothing but a slot, and returns their number.
    /// For the others, the table's buckets are prefetched.
    #[inline]
    fn add_stretch(
        &mut self,
        keyed: impl Iterator<Item = Block>,
        parent: Option<SlotId>,
        following: usize,
        target: BlockDestination,
    ) -> usize {
        let mut buffer = [Block::default(); PREFETCHED_BLOCKS];
        let mut length = 0;
        for (slot, block) in buffer.iter_mut().zip(keyed) {
            *slot = block;
            length += 1;
        }
        let blocks = &buffer[..length];

        let parked = &self.state.parked;
        let is_awaited = |block: &Block| parked.is_needed(EngineHash(block.hash));
        if !target.decides_alone
            || self.is_isolated(target.medium)
            || self.free_capacity() < length
            || (!parked.is_empty() && blocks.iter().any(is_awaited))
        {
            self.state.table.prefetch(blocks);
            return 0;
        }

        let added = self.state.table.add_stretch(Stretch {
            blocks,
            parent,
            space: target.space,
            medium: target.medium,
            following,
        });
        for block in &blocks[..added] {
            self.context.deltas.stored(target.medium, block.key);
        }
        added
    }

    /// The general way for a chain in profile `content`.
    fn add_one_by_one(
        &mut self,
        mut parent: Option<EngineHash>,
        blocks: &[StoredBlock],
        target: BlockDestination,
    ) {
        let KnownKeySpace { space, scope, .. } = self.space_at(target);
        let scope = *scope;
        let may_be_copy = target.medium != Medium::Gpu && space.extras == Extras::Hidden;

        // The chain after the parent, if the previous iteration computed it.
        let mut known_end = None;
        for block in blocks {
            let parent = parent.replace(block.hash);
            let end = known_end.take();

            if may_be_copy && let Some(id) = self.original_of(block.hash, target) {
                // The event hides the block's extras, but its key is already known.
                self.add_copy(id, target);
                continue;
            }
            let Some(mut end) =
                end.or_else(|| self.chain_after(parent, target.space, target.medium))
            else {
                self.add_orphan(*block, parent.unwrap_or(block.hash), target);
                continue;
            };

            let derived = end.key_of_next(scope, block.local);
            if let Some(id) = self.add_and_resolve(block.hash, derived, target)
                && self.state.table.key(id) == derived.key
            {
                end.parent = Some(id);
                known_end = Some(end);
            }
        }
    }

    /// The held block that a tier's block copies. A chunk is no copy of the block that it ends with.
    fn original_of(&self, hash: EngineHash, target: BlockDestination) -> Option<SlotId> {
        let id = self.entry_on(target.medium, hash)?;
        let size = self.state.space_of(id).space.block_size;
        let is_same_size = size == self.space_at(target).space.block_size;
        (is_same_size || !self.is_isolated(target.medium)).then_some(id)
    }

    /// A block whose parent has no key is parked, unless an earlier store has given it its own.
    fn add_orphan(&mut self, block: StoredBlock, parent: EngineHash, target: BlockDestination) {
        if self.context.limits.supports_learning()
            && let Some(id) = self.entry_on(target.medium, block.hash)
            && self.state.space_of(id).scope == self.space_at(target).scope
        {
            self.add_copy(id, target);
        } else {
            self.park(block.hash, parent, Some(block.local), target);
        }
    }

    pub(crate) fn stored_by_hash(
        &mut self,
        space: u16,
        medium: Medium,
        group: u16,
        hashes: &[EngineHash],
    ) {
        let is_group = |space: &KeySpace| space.group().is_some();
        if self.spaces.get(usize::from(space)).is_some_and(is_group) {
            return self.stored_markers(space, medium, group, hashes);
        }

        // A group of full attention with larger blocks has markers too, which ingestors do not know.
        if self.is_isolated(medium)
            && let Some(space) = self.marker_space(group)
        {
            let target = BlockDestination {
                medium,
                ..BlockDestination::of_marker(space, group)
            };
            for hash in hashes {
                self.add_marker(*hash, target);
            }
            return;
        }

        let Some(target) = self.target(space, medium, group, hashes.len()) else {
            return;
        };
        if self.space_at(target).space.profile == Profile::Engine {
            return self.stored_engine(target, None, hashes, |hash| *hash);
        }

        for hash in hashes {
            match self.entry_on(medium, *hash) {
                Some(id) => self.add_copy(id, target),
                None => self.park(*hash, *hash, None, target),
            }
        }
    }

    /// Records that the group has these blocks. Without blocks, the group is only announced.
    fn stored_markers(&mut self, space: u16, medium: Medium, group: u16, blocks: &[EngineHash]) {
        if self.state.groups.index(group).is_some() {
            self.group_excluded(group);
        }
        let Some(space) = self.space(space) else {
            // Readers do not learn of the group, so they overrate what the engine can reuse.
            return self.state.lower_trust(Trust::Suspect);
        };

        let target = BlockDestination {
            space,
            medium,
            group,
            decides_alone: false,
            origin: BlockEvidence::Event,
        };
        self.context.deltas.reserve(blocks.len());

        for blocks in blocks.chunks(PREFETCHED_BLOCKS) {
            for block in blocks {
                self.state.table.prefetch_hash(marker_hash(group, *block).0);
            }
            for block in blocks {
                self.add_marker(*block, target);
            }
        }
    }

    pub(crate) fn add_marker(&mut self, block: EngineHash, target: BlockDestination) {
        let hash = marker_hash(target.group, block);
        if let Some(id) = self.state.table.find(hash.0) {
            self.add_copy(id, target);
        } else if let Some(derived) = self.marker_key(block, target.group) {
            self.add_new(hash, derived, target);
        } else {
            self.park(hash, block, None, target);
        }
    }

    /// The key of a group's marker for a block, if the block's own key is known.
    fn marker_key(&self, block: EngineHash, group: u16) -> Option<DerivedKey> {
        let id = self.state.table.find(block.0)?;
        let KnownKeySpace { space, scope, .. } = self.state.space_of(id);
        let key = BlockKey(self.state.table.key(id));
        Some(DerivedKey {
            key: space.marker_key(*scope, group, key).0,
            parent: None,
        })
    }

    /// In profile `engine` the hash gives the key. The parent only decides where a block lies.
    fn stored_engine<B>(
        &mut self,
        target: BlockDestination,
        mut parent: Option<EngineHash>,
        blocks: &[B],
        hash_of: fn(&B) -> EngineHash,
    ) {
        let scope = self.space_at(target).scope;
        self.context.deltas.reserve(blocks.len());

        let mut following = blocks.len();
        for blocks in blocks.chunks(PREFETCHED_BLOCKS) {
            following -= blocks.len();
            let keyed = blocks.iter().map(hash_of).map(|hash| Block {
                hash: hash.0,
                key: scope.engine_key(hash).0,
            });

            let mut parent_id = parent.and_then(|hash| self.state.table.find(hash.0));
            let added = self.add_stretch(keyed.clone(), parent_id, following, target);
            if added > 0 {
                parent_id = None;
            }

            for Block { hash, key } in keyed.skip(added) {
                let derived = DerivedKey {
                    key,
                    parent: parent_id,
                };
                parent_id = self.add_and_resolve(EngineHash(hash), derived, target);
            }
            parent = blocks.last().map(hash_of);
        }
    }

    /// Looks up the space and the group; `None` if the copies do not count.
    fn target(
        &mut self,
        space: u16,
        medium: Medium,
        group: u16,
        blocks: usize,
    ) -> Option<BlockDestination> {
        if blocks == 0 {
            return None;
        }
        if self.is_isolated(medium) && !self.admits_tier(space, group) {
            self.note_uncounted(blocks, medium);
            return None;
        }
        let Some(space) = self.space(space) else {
            self.context.counters.blocks_without_space += blocks as u64;
            self.refuse_blocks(blocks, medium);
            return None;
        };

        match self.state.groups.stored(group, medium) {
            CacheGroupAdmissionVerdict::Known => {}
            // Blocks without a copy in the group stop being members on the medium.
            CacheGroupAdmissionVerdict::NewOnMedium if self.state.table.members(medium) > 0 => {
                self.state.update_all_members(&mut self.context.deltas);
            }
            CacheGroupAdmissionVerdict::NewOnMedium => {}
            CacheGroupAdmissionVerdict::Excluded => return None,
            CacheGroupAdmissionVerdict::TooMany => {
                self.note_uncounted(blocks, medium);
                return None;
            }
        }

        let is_group = self.state.spaces[usize::from(space)].is_group;
        Some(BlockDestination {
            space,
            medium,
            group,
            decides_alone: !is_group && self.state.groups.decides_alone(group, medium),
            origin: BlockEvidence::Event,
        })
    }

    pub(crate) fn space_at(&self, target: BlockDestination) -> &KnownKeySpace {
        &self.state.spaces[usize::from(target.space)]
    }

    /// The chain that continues after `parent`, if its key is known and belongs to the same scope.
    fn chain_after(
        &self,
        parent: Option<EngineHash>,
        space: u16,
        medium: Medium,
    ) -> Option<ChainEnd> {
        let Some(parent) = parent else {
            return Some(ChainEnd {
                chain: ContentChainHasher::root(),
                parent: None,
            });
        };

        let id = self.entry_on(medium, parent)?;
        let scope = self.state.spaces[usize::from(space)].scope;
        if scope != self.state.space_of(id).scope {
            return None;
        }

        let key = BlockKey(self.state.table.key(id));
        Some(ChainEnd {
            chain: ContentChainHasher::after(scope.chain(key)),
            parent: Some(id),
        })
    }

    /// Adds a copy, then the copies that were parked for the hash. `None` if the block was refused.
    #[inline]
    pub(crate) fn add_and_resolve(
        &mut self,
        hash: EngineHash,
        derived: DerivedKey,
        target: BlockDestination,
    ) -> Option<SlotId> {
        let added = self.add(hash, derived, target)?;
        if added.is_new && !self.state.parked.is_empty() {
            self.resolve_parked(hash);
        }
        Some(added.id)
    }

    /// Adds a copy. A hash that is held keeps the key that its first store gave it.
    #[inline]
    pub(crate) fn add(
        &mut self,
        hash: EngineHash,
        derived: DerivedKey,
        target: BlockDestination,
    ) -> Option<AddedBlock> {
        let (hash, derived) = self.listed_as(hash, derived, target);
        let Some(id) = self.state.table.find(hash.0) else {
            let id = self.add_new(hash, derived, target)?;
            return Some(AddedBlock { id, is_new: true });
        };

        if self.state.table.key(id) != derived.key {
            self.context.counters.conflicts += 1;
            if self.is_isolated(target.medium) {
                return None;
            }
            self.state.lower_trust(Trust::Suspect);
        }
        self.add_copy(id, target);
        Some(AddedBlock { id, is_new: false })
    }

    /// Adds the first copy of a hash that is not held. `None` if the block was refused.
    #[inline]
    fn add_new(
        &mut self,
        hash: EngineHash,
        derived: DerivedKey,
        target: BlockDestination,
    ) -> Option<SlotId> {
        if self.is_full() {
            self.refuse_blocks(1, target.medium);
            return None;
        }

        let block = Block {
            hash: hash.0,
            key: derived.key,
        };
        let id = self.state.table.insert(block, derived.parent, target.space);
        self.add_copy(id, target);

        let got_no_copy = self.state.table.release(id);
        if got_no_copy { None } else { Some(id) }
    }

    pub(crate) fn add_copy(&mut self, id: SlotId, target: BlockDestination) {
        let Some(column) = self.state.column(id, target.group) else {
            return;
        };
        let medium = target.medium;

        let adds_weight = column > 0 && self.state.table.copies(id, column, medium) == 0;
        if adds_weight && self.is_full() {
            self.refuse_blocks(1, medium);
        } else if !self.state.count_copy(id, column, medium, target.origin) {
            self.note_uncounted(1, medium);
        }

        let deltas = &mut self.context.deltas;
        self.state.update_member(id, medium, deltas);
    }

    /// The key of a parked copy, if the hash that it needs is known.
    pub(crate) fn key_of(&self, copy: &ParkedBlockCopy) -> Option<DerivedKey> {
        let known = &self.state.spaces[usize::from(copy.space)];
        match copy.local {
            Some(local) => {
                let mut end = self.chain_after(Some(copy.needs), copy.space, copy.medium)?;
                Some(end.key_of_next(known.scope, local))
            }
            None if known.is_group => self.marker_key(copy.needs, copy.group),
            None => {
                let id = self.entry_on(copy.medium, copy.needs)?;
                Some(DerivedKey {
                    key: self.state.table.key(id),
                    parent: None,
                })
            }
        }
    }

    /// How many more blocks the limits allow.
    fn free_capacity(&self) -> usize {
        let limits = self.context.limits;
        let left = limits.blocks.saturating_sub(self.context.blocks_elsewhere);
        let allowed = left.min(limits.blocks_per_publisher);
        allowed.saturating_sub(self.state.table.weight())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.free_capacity() == 0
    }

    pub(crate) fn refuse_blocks(&mut self, count: usize, medium: Medium) {
        self.context.counters.blocks_refused += count as u64;
        self.state.learning.note_forgotten(medium);
        self.state
            .lower_trust(self.context.limits.trust_when_full());
    }
}
