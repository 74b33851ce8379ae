//! Indexes the blocks of a hybrid model's other KV-cache groups, such as sliding windows and Mamba
//! states. Their entries are *markers*, whose keys `proto/model/src/keys/inner.rs` describes.

use proto_model::{
    BlockKey, ContentChainHasher, EngineHash, GroupBlocksStored, GroupNeeds, KeySpace, Medium,
    Placement, Trust, inner_marker_key, marker_hash,
};

use crate::changes::{ChangeApplier, RemovalLocationAndCause};
use crate::groups::MARKERS;
use crate::learning_state::BlockEvidence;
use crate::stored::{BlockDestination, DerivedKey};

const GPU: Medium = Medium::Gpu;

/// Where a store's markers go.
#[derive(Clone, Copy)]
struct MarkerBlockDestinations {
    /// For the blocks that end with one of the index's blocks.
    whole: BlockDestination,
    inner: BlockDestination,
}

impl BlockDestination {
    pub(crate) fn of_marker(space: u16, group: u16) -> Self {
        Self {
            space,
            medium: GPU,
            group,
            decides_alone: false,
            origin: BlockEvidence::Event,
        }
    }
}

impl ChangeApplier<'_, '_> {
    pub(crate) fn stored_in_group(&mut self, store: &GroupBlocksStored) {
        let group = store.group;
        if group.needs == GroupNeeds::Tail && !self.state.layout().has(GroupNeeds::State) {
            // Only a state lets a hit end at a tail.
            return;
        }
        if group.needs != GroupNeeds::Tail && self.state.groups.index(group.number).is_some() {
            self.group_excluded(group.number);
        }

        if self.add_markers(store).is_none() {
            // Readers do not learn of the group, so they overrate what the engine can reuse.
            self.state.lower_trust(Trust::Suspect);
        }
    }

    /// `None` if there is no room for a key space.
    fn add_markers(&mut self, store: &GroupBlocksStored) -> Option<()> {
        let space = &self.spaces[usize::from(store.space)];
        let of_group = space.of_group(store.group);
        let whole = BlockDestination::of_marker(self.intern(&of_group)?, store.group.number);

        let anchor = self.state.sizes.anchor();
        let layout = self.state.layout();
        let is_aligned = anchor > 0 && !layout.uses_tails(anchor);

        let are_whole = space.block_size.is_multiple_of(anchor);
        let is_single = matches!(store.group.needs, GroupNeeds::State | GroupNeeds::Tail);
        if are_whole || (is_single && is_aligned) {
            for block in &store.blocks {
                if are_whole || self.is_block(block.hash) {
                    self.add_marker(block.hash, whole);
                }
            }
            return Some(());
        }

        // A new space may change the indexes of the others.
        let inner = BlockDestination {
            space: self.inner_space(space, space.block_size)?,
            ..whole
        };
        let whole = BlockDestination {
            space: self.state.space_index(&of_group)?,
            ..whole
        };
        let targets = MarkerBlockDestinations { whole, inner };
        if anchor == 0 && !layout.has(GroupNeeds::Tail) {
            self.check_window(store, inner, &layout);
        }

        let is_one_chain = store.skipped.len() < self.space_at(inner).space.chain_length();
        match store.placement {
            Placement::Stated => self.add_chain(store, targets),
            Placement::Inferred { .. } if is_aligned && is_one_chain => {
                self.add_chain(store, targets)
            }
            Placement::Inferred { span } | Placement::Unknown { span } => {
                self.add_scattered(store, span, targets)
            }
        }
        Some(())
    }

    /// Adds blocks that follow each other.
    fn add_chain(&mut self, store: &GroupBlocksStored, targets: MarkerBlockDestinations) {
        let target = targets.inner;
        let scope = self.space_at(target).scope;
        let mut parent = store.parent;
        let mut skipped = &store.skipped[..];

        for block in &store.blocks {
            let parent = parent.replace(block.hash);
            let skipped = std::mem::take(&mut skipped);
            if self.add_by_hash(block.hash, targets) {
                continue;
            }

            let Some(mut chain) = self.inner_chain_after(parent, target) else {
                self.await_parent(*block, parent.filter(|_| skipped.is_empty()), target);
                continue;
            };
            for local in skipped {
                let _ = chain.push(*local);
            }
            let key = scope.key(chain.push(block.local));
            self.place(marker_hash(target.group, block.hash), key, target);
        }
    }

    /// Adds blocks that lie anywhere within `span` blocks.
    fn add_scattered(
        &mut self,
        store: &GroupBlocksStored,
        span: u32,
        targets: MarkerBlockDestinations,
    ) {
        let hashes = store.blocks.iter().map(|block| block.hash);
        let unplaced: Vec<_> = hashes
            .filter(|hash| !self.add_by_hash(*hash, targets))
            .collect();
        self.await_answer(&unplaced, span, targets.inner);
    }

    /// Adds the marker if its hash suffices for that.
    fn add_by_hash(&mut self, hash: EngineHash, targets: MarkerBlockDestinations) -> bool {
        let marker = marker_hash(targets.whole.group, hash);
        let is_known = self.state.table.find(marker.0).is_some() || self.is_block(hash);
        if is_known {
            self.add_marker(hash, targets.whole);
        }
        is_known
    }

    /// Whether one of the index's blocks has the hash, be it held or parked.
    fn is_block(&self, hash: EngineHash) -> bool {
        let state = &self.state;
        let mut groups = state.groups.list().iter();
        state.table.find(hash.0).is_some()
            || groups.any(|group| state.parked.oldest_copy(hash, group.id, GPU).is_some())
    }

    /// The chain of inner keys after the group's block `parent`, if its key is known.
    pub(super) fn inner_chain_after(
        &self,
        parent: Option<EngineHash>,
        target: BlockDestination,
    ) -> Option<ContentChainHasher> {
        let Some(parent) = parent else {
            return Some(ContentChainHasher::root());
        };

        let table = &self.state.table;
        if let Some(id) = table.find(parent.0) {
            let scope = self.state.space_of(id).scope;
            return Some(ContentChainHasher::after(
                scope.chain(BlockKey(table.key(id))),
            ));
        }

        let marker = table.find(marker_hash(target.group, parent).0);
        let id = marker.filter(|id| table.space(*id) == target.space)?;
        let key = inner_marker_key(target.group, BlockKey(table.key(id)));
        Some(ContentChainHasher::after(
            self.space_at(target).scope.chain(key),
        ))
    }

    /// A marker that is held keeps its key, which may be that of another block size.
    pub(super) fn add_inner_marker(
        &mut self,
        marker: EngineHash,
        key: BlockKey,
        target: BlockDestination,
    ) {
        if let Some(id) = self.state.table.find(marker.0) {
            return self.add_copy(id, target);
        }

        let key = inner_marker_key(target.group, key).0;
        self.add(marker, DerivedKey { key, parent: None }, target);

        // An offload tier may have announced its copy before the key was known.
        for medium in Medium::ALL.into_iter().filter(|medium| *medium != GPU) {
            while let Some(id) = self.state.table.find(marker.0)
                && self.state.parked.take_copy(marker, target.group, medium)
            {
                *self.context.parked_total -= 1;
                self.add_copy(
                    id,
                    BlockDestination {
                        medium,
                        origin: BlockEvidence::Event,
                        ..target
                    },
                );
            }
        }
    }

    /// The index of the inner space with the model and adapter of `like`.
    pub(crate) fn inner_space(&mut self, like: &KeySpace, block_size: u32) -> Option<u16> {
        let inner = like.inner(block_size, self.state.sizes.anchor());
        if let Some(index) = self.state.space_index(&inner) {
            return Some(index);
        }

        self.intern(&inner.outer())?;
        self.intern(&inner)
    }

    /// Removes a copy that is neither a held nor a parked block. False if the removal is unexplained.
    pub(crate) fn remove_tail_or_unplaced(
        &mut self,
        hash: EngineHash,
        removal: RemovalLocationAndCause,
    ) -> bool {
        let RemovalLocationAndCause { medium, group, .. } = removal;
        if !self.state.sizes.is_hybrid {
            return false;
        }

        let mut marker = hash;
        if self.state.groups.index(group).is_some() {
            marker = marker_hash(group, hash);
            if let Some(id) = self.state.table.find_on(marker.0, medium) {
                self.state.take_copy(id, MARKERS, removal, self.context);
                return true;
            }
        }

        // Tails that no hit can use are not kept.
        (medium == GPU && self.take_unplaced(marker, group)) || self.state.sizes.tail > 0
    }
}
