//! Stores: parents, keys, copies, and copies that must wait for a parent.

use std::collections::VecDeque;

use proto_model::{
    BlockKey, ContentChain, EngineHash, Extras, KeySpace, LocalHash, Medium, Profile, StoredBlock,
    Trust, marker_hash,
};

use crate::changes::Changes;
use crate::groups::GroupEffect;
use crate::parked::ParkedCopy;
use crate::publisher::KnownSpace;
use crate::table::{NewBlock, RUN, SlotId};

/// Where the copies of one change go.
#[derive(Debug, Clone, Copy)]
struct CopyTarget {
    space: u16,
    medium: Medium,
    group: u16,
    /// Whether one copy makes a new block a member. False is always correct, and slower.
    decides_alone: bool,
}

/// A block that has been given a copy.
#[derive(Debug, Clone, Copy)]
struct AddedBlock {
    /// The key of its hash, which an earlier store may have decided.
    key: u64,
    /// Whether the hash was not held before.
    new: bool,
}

impl Changes<'_, '_> {
    /// A run of blocks equals one store per block, each the child of the previous one.
    pub(crate) fn stored(
        &mut self,
        space: u16,
        medium: Medium,
        group: u16,
        parent: Option<EngineHash>,
        blocks: &[StoredBlock],
    ) {
        let Some(target) = self.target(space, medium, group, blocks.len()) else {
            return;
        };
        let KnownSpace { space, scope, .. } = self.space_at(target);
        let (scope, profile, extras) = (*scope, space.profile, space.extras);
        if profile == Profile::Engine {
            return self.stored_engine(target, blocks, |block| block.hash);
        }
        self.context.deltas.reserve(blocks.len());
        let may_be_copy = medium != Medium::Gpu && extras == Extras::Hidden;
        let mut parent = parent;
        for blocks in blocks.chunks(RUN) {
            let added = self
                .chain_after(parent, target.space)
                .map_or(0, |mut chain| {
                    let keyed =
                        |block: &StoredBlock| (block.hash, scope.key(chain.push(block.local)));
                    self.add_run(blocks.iter().map(keyed), target)
                });
            let (added, others) = blocks.split_at(added);
            parent = added.last().map(|block| block.hash).or(parent);
            // The chain after the parent, if the previous iteration computed it.
            let mut known = None;
            for block in others {
                let parent = parent.replace(block.hash);
                let chain = known.take();
                if may_be_copy && let Some(id) = self.state.table.find(block.hash.0) {
                    // The event hides the block's extras, but its key is already known.
                    self.add_copy(id, target);
                } else if let Some(mut chain) =
                    chain.or_else(|| self.chain_after(parent, target.space))
                {
                    let key = scope.key(chain.push(block.local)).0;
                    let held = self.add_and_resolve(block.hash, key, target);
                    known = (held == Some(key)).then_some(chain);
                } else {
                    let needs = parent.unwrap_or(block.hash);
                    self.park(block.hash, needs, Some(block.local), target);
                }
            }
        }
    }

    /// Adds the leading blocks that need no more than a slot, and returns their number. For the
    /// others, the table's buckets are prefetched.
    #[inline]
    fn add_run(
        &mut self,
        blocks: impl Iterator<Item = (EngineHash, BlockKey)>,
        target: CopyTarget,
    ) -> usize {
        let (mut run, mut length) = ([NewBlock::default(); RUN], 0);
        for (new, (hash, key)) in run.iter_mut().zip(blocks) {
            (new.hash, new.key) = (hash.0, key.0);
            length += 1;
        }
        let (run, parked) = (&run[..length], &self.state.parked);
        let is_awaited = |block: &NewBlock| !parked.needing(EngineHash(block.hash)).is_empty();
        if !target.decides_alone
            || self.room() < length
            || (!parked.is_empty() && run.iter().any(is_awaited))
        {
            self.state.table.prefetch_run(run);
            return 0;
        }
        let added = self.state.table.add_run(run, target.space, target.medium);
        for block in &run[..added] {
            self.context.deltas.stored(target.medium, block.key);
        }
        added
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
        let Some(target) = self.target(space, medium, group, hashes.len()) else {
            return;
        };
        if self.space_at(target).space.profile == Profile::Engine {
            return self.stored_engine(target, hashes, |hash| *hash);
        }
        for hash in hashes {
            match self.state.table.find(hash.0) {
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
            return;
        };
        let target = CopyTarget {
            space,
            medium,
            group,
            decides_alone: false,
        };
        self.context.deltas.reserve(blocks.len());
        for block in blocks {
            let hash = marker_hash(group, *block);
            if let Some(id) = self.state.table.find(hash.0) {
                self.add_copy(id, target);
            } else if let Some(key) = self.marker_key(*block, group) {
                self.add(hash, key, target);
            } else {
                self.park(hash, *block, None, target);
            }
        }
    }

    /// The key of a group's marker for a block, if the block's own key is known.
    fn marker_key(&self, block: EngineHash, group: u16) -> Option<u64> {
        let id = self.state.table.find(block.0)?;
        let KnownSpace { space, scope, .. } = self.state.space_of(id);
        let key = BlockKey(self.state.table.key(id));
        Some(space.marker_key(*scope, group, key).0)
    }

    fn stored_engine<B>(
        &mut self,
        target: CopyTarget,
        blocks: &[B],
        hash_of: fn(&B) -> EngineHash,
    ) {
        let scope = self.space_at(target).scope;
        for blocks in blocks.chunks(RUN) {
            let keyed = blocks.iter().map(hash_of);
            let keyed = keyed.map(|hash| (hash, scope.engine_key(hash)));
            let added = self.add_run(keyed.clone(), target);
            for (hash, key) in keyed.skip(added) {
                self.add_and_resolve(hash, key.0, target);
            }
        }
    }

    /// Looks up the space and the group; `None` if the copies do not count.
    fn target(
        &mut self,
        space: u16,
        medium: Medium,
        group: u16,
        blocks: usize,
    ) -> Option<CopyTarget> {
        if blocks == 0 {
            return None;
        }
        let space = self.space(space)?;
        match self.state.groups.stored(group, medium) {
            GroupEffect::Known => {}
            // Blocks without a copy in the group stop being members on the medium.
            GroupEffect::NewOnMedium if self.state.table.members(medium) > 0 => {
                self.state.update_all_members(&mut self.context.deltas);
            }
            GroupEffect::NewOnMedium => {}
            GroupEffect::Excluded => return None,
            GroupEffect::TooMany => {
                self.context.counters.copies_uncounted += blocks as u64;
                self.state.lower_trust(Trust::Suspect);
                return None;
            }
        }
        let is_group = self.state.spaces[usize::from(space)].is_group;
        Some(CopyTarget {
            space,
            medium,
            group,
            decides_alone: !is_group && self.state.groups.decides_alone(group, medium),
        })
    }

    fn space_at(&self, target: CopyTarget) -> &KnownSpace {
        &self.state.spaces[usize::from(target.space)]
    }

    /// The chain that continues after `parent`, if its key is known and belongs to the same key
    /// space.
    fn chain_after(&self, parent: Option<EngineHash>, space: u16) -> Option<ContentChain> {
        let Some(parent) = parent else {
            return Some(ContentChain::root());
        };
        let id = self.state.table.find(parent.0)?;
        let scope = self.state.spaces[usize::from(space)].scope;
        let key = BlockKey(self.state.table.key(id));
        (scope == self.state.space_of(id).scope).then(|| ContentChain::after(scope.chain(key)))
    }

    /// Adds a copy, then the copies that were parked for the hash. Returns the key that the hash
    /// has, or `None` if the block was refused.
    #[inline]
    fn add_and_resolve(&mut self, hash: EngineHash, key: u64, target: CopyTarget) -> Option<u64> {
        let added = self.add(hash, key, target)?;
        if added.new && !self.state.parked.is_empty() {
            self.resolve_parked(hash);
        }
        Some(added.key)
    }

    #[inline]
    fn add(&mut self, hash: EngineHash, key: u64, target: CopyTarget) -> Option<AddedBlock> {
        if let Some(id) = self.state.table.find(hash.0) {
            let held = self.state.table.key(id);
            if held != key {
                self.context.counters.conflicts += 1;
                self.state.lower_trust(Trust::Suspect);
            }
            self.add_copy(id, target);
            return Some(AddedBlock {
                key: held,
                new: false,
            });
        }
        if self.is_full() {
            self.refuse_block();
            return None;
        }
        let id = self.state.table.insert(hash.0, key, target.space);
        self.add_copy(id, target);
        let kept = !self.state.table.release(id);
        kept.then_some(AddedBlock { key, new: true })
    }

    fn add_copy(&mut self, id: SlotId, target: CopyTarget) {
        let Some(column) = self.state.column(id, target.group) else {
            return;
        };
        let medium = target.medium;
        let full = column > 0 && self.state.table.copies(id, column, medium) == 0 && self.is_full();
        if full {
            self.refuse_block();
        } else if !self.state.table.add_copy(id, column, medium) {
            self.context.counters.copies_uncounted += 1;
            self.state.lower_trust(Trust::Suspect);
        }
        let deltas = &mut self.context.deltas;
        self.state.update_member(id, medium, deltas);
    }

    /// Gives keys to the copies parked for `hash`, then to those parked for them.
    fn resolve_parked(&mut self, hash: EngineHash) {
        let mut known = VecDeque::from([hash]);
        while let Some(hash) = known.pop_front() {
            for (id, copy) in self.state.parked.needing(hash) {
                let Some(key) = self.key_of(&copy) else {
                    continue;
                };
                self.state.parked.remove(id);
                *self.context.parked_total -= 1;
                let target = CopyTarget {
                    space: copy.space,
                    medium: copy.medium,
                    group: copy.group,
                    decides_alone: false,
                };
                let added = self.add(copy.hash, key, target);
                if added.is_some_and(|added| added.new) {
                    known.push_back(copy.hash);
                }
            }
        }
    }

    /// The key of a parked copy, if the hash that it needs is known.
    fn key_of(&self, copy: &ParkedCopy) -> Option<u64> {
        let known = &self.state.spaces[usize::from(copy.space)];
        match copy.local {
            Some(local) => {
                let mut chain = self.chain_after(Some(copy.needs), copy.space)?;
                Some(known.scope.key(chain.push(local)).0)
            }
            None if known.is_group => self.marker_key(copy.needs, copy.group),
            None => {
                let id = self.state.table.find(copy.needs.0)?;
                Some(self.state.table.key(id))
            }
        }
    }

    fn park(
        &mut self,
        hash: EngineHash,
        needs: EngineHash,
        local: Option<LocalHash>,
        target: CopyTarget,
    ) {
        if self.is_full() {
            return self.refuse_block();
        }
        let limits = self.context.limits;
        let full = self.state.parked.len() >= limits.parked_per_publisher
            || *self.context.parked_total >= limits.parked;
        if full {
            self.context.counters.parked_dropped += 1;
            self.state.lower_trust(Trust::Partial);
            if self.state.parked.pop_oldest().is_none() {
                return;
            }
            *self.context.parked_total -= 1;
        }
        self.state.parked.push(ParkedCopy {
            hash,
            needs,
            local,
            space: target.space,
            medium: target.medium,
            group: target.group,
        });
        *self.context.parked_total += 1;
    }

    /// How many more blocks the limits allow.
    fn room(&self) -> usize {
        let limits = self.context.limits;
        let left = limits.blocks.saturating_sub(self.context.blocks_elsewhere);
        let allowed = left.min(limits.blocks_per_publisher);
        allowed.saturating_sub(self.state.table.weight())
    }

    fn is_full(&self) -> bool {
        self.room() == 0
    }

    fn refuse_block(&mut self) {
        self.context.counters.blocks_refused += 1;
        self.state
            .lower_trust(self.context.limits.trust_when_full());
    }
}
