//! Learns an engine's KV-cache groups and their block sizes from its events.
//!
//! | a store on the GPU | is kept as |
//! |---|---|
//! | full attention with the smallest block size, the *anchor* | blocks |
//! | full attention with a larger one, a window, a chunk or a state | markers (module `markers`) |
//! | a *tail*: one hash unit at the end of a prompt, inside a block | a marker, if hits can end there |
//!
//! An event does not say whether it is a tail, so the anchor can turn out to be wrong (module `anchor`).
//! Markers whose position no event shows wait for a scorer's answer (module `unplaced`). The ingestors
//! keep none of this knowledge, so it outlasts them.
//!
//! Nothing here applies before [`Rules::FOURTH`](proto_model::Rules::FOURTH), or to a single group of
//! full attention.

mod anchor;
mod markers;
mod unplaced;

use proto_model::{
    CacheGroup, CacheLayout, Change, EngineHash, GroupBlocksStored, GroupNeeds, KeySpace, Medium,
    Placement, Profile, StoredBlock, Trust, marker_hash,
};

use crate::block_sizes::BlockSizes;
use crate::changes::ChangeApplier;
use crate::publisher::PublisherState;
use crate::table::{GROUPS_MAX, SlotId};

/// Ingestors join the stores of two tails that follow each other. A longer store has whole blocks.
const JOINED_TAILS_MAX: usize = 2;

/// A store of full attention on the GPU.
struct FullAttentionEvent<'a> {
    space: u16,
    size: u32,
    group: u16,
    parent: Option<EngineHash>,
    blocks: &'a [StoredBlock],
}

impl BlockSizes {
    /// The table has blocks already if it comes from an older format.
    #[cold]
    fn of_table(state: &PublisherState) -> Self {
        let is_gpu_block =
            |id: &SlotId| !state.is_marker(*id) && state.table.has_copy(*id, Medium::Gpu);
        let blocks = state.table.ids().filter(is_gpu_block);
        let largest = blocks.map(|id| state.space_of(id).space.block_size).max();

        let on_gpu = state
            .groups
            .on(Medium::Gpu)
            .map(|column| state.groups.list()[column].id);
        Self {
            is_hybrid: true,
            by_group: on_gpu.filter_map(|group| Some((group, largest?))).collect(),
            tail: 0,
        }
    }
}

impl PublisherState {
    pub(crate) fn layout(&self) -> CacheLayout {
        CacheLayout::of(self.spaces.iter().map(|known| &known.space))
    }

    /// The index of a space for the group's markers of whole blocks.
    pub(crate) fn space_of_group(&self, number: u16) -> Option<u16> {
        let mut groups = self.spaces.iter().map(|known| known.space.group());
        let index = groups.position(|group| group.is_some_and(|group| group.number == number))?;
        u16::try_from(index).ok()
    }
}

impl ChangeApplier<'_, '_> {
    /// Reads a whole message before it is applied, because a store's meaning depends on the other groups.
    #[inline]
    pub(crate) fn learn_layout(&mut self, changes: &[Change]) {
        if !self.state.sizes.is_hybrid
            && self.context.limits.supports_learning()
            && self.shows_groups(changes)
        {
            self.state.sizes = BlockSizes::of_table(self.state);
        }
        if self.state.sizes.is_hybrid {
            self.learn_groups(changes);
            self.learn_sizes(changes);
        }
    }

    #[inline]
    fn shows_groups(&self, changes: &[Change]) -> bool {
        let mut first = None;
        changes.iter().any(|change| match change {
            Change::Stored {
                medium: Medium::Gpu,
                group,
                ..
            } => first.get_or_insert(*group) != group,
            Change::StoredByHash {
                medium: Medium::Gpu,
                space,
                ..
            } => self.spaces[usize::from(*space)].holds_markers(),
            Change::StoredInGroup(_) => true,
            _ => false,
        })
    }

    fn learn_groups(&mut self, changes: &[Change]) {
        for change in changes {
            let space = match change {
                Change::StoredInGroup(store) => {
                    &self.spaces[usize::from(store.space)].of_group(store.group)
                }
                Change::StoredByHash {
                    medium: Medium::Gpu,
                    space,
                    ..
                } => &self.spaces[usize::from(*space)],
                _ => continue,
            };
            if let Some(group) = space.group() {
                self.replace_unknown_needs(group);
                self.intern(space);
            }
        }
    }

    /// An older ingestor or an older format has left the group's events out.
    fn replace_unknown_needs(&mut self, group: CacheGroup) {
        let unknown = CacheGroup {
            needs: GroupNeeds::Unknown,
            ..group
        };
        let is_unknown = |space: &KeySpace| space.group() == Some(unknown);
        if group == unknown
            || !self
                .state
                .spaces
                .iter()
                .any(|known| is_unknown(&known.space))
        {
            return;
        }

        let may_have_stale_entries = self.state.layout().anchor.is_some();
        self.state.lower_trust(if may_have_stale_entries {
            Trust::Suspect
        } else {
            Trust::Partial
        });
        self.drop_spaces(is_unknown);
    }

    fn learn_sizes(&mut self, changes: &[Change]) {
        let anchor = self.state.sizes.anchor();
        for change in changes {
            if let Some(store) = self.full_store(change) {
                self.learn_size(&store, changes);
            }
        }

        if self.state.sizes.anchor() != anchor {
            self.change_anchor(anchor);
        }
    }

    fn learn_size(&mut self, store: &FullAttentionEvent<'_>, changes: &[Change]) {
        let FullAttentionEvent { group, size, .. } = *store;
        let known = self.state.sizes.by_group.get(&group).copied().unwrap_or(0);
        let is_tail = (size < known && store.blocks.len() <= JOINED_TAILS_MAX)
            || self.is_early_tail(store, known, changes);

        let sizes = &mut self.state.sizes;
        if is_tail {
            sizes.tail = size;
            if size == known {
                sizes.by_group.remove(&group);
            }
        } else if size != known && (known > 0 || sizes.by_group.len() < GROUPS_MAX) {
            sizes.tail = if size > known {
                sizes.tail.max(known)
            } else {
                0
            };
            sizes.by_group.insert(group, size);
        }
    }

    /// Recognizes a tail before its group's first whole block: nothing was missed, yet its parent is unknown.
    fn is_early_tail(
        &self,
        store: &FullAttentionEvent<'_>,
        known_size: u32,
        changes: &[Change],
    ) -> bool {
        let state = &self.state;
        if store.blocks.len() > 1 || store.size == state.learning.block_size {
            return false;
        }
        if known_size == 0 && store.size == state.sizes.tail {
            return true;
        }
        let Some(parent) = store.parent.filter(|_| state.trust == Trust::Exact) else {
            return false;
        };

        let is_listed = |hash: EngineHash| state.table.find(hash.0).is_some();
        let has_parent =
            |other: FullAttentionEvent<'_>| other.blocks.iter().any(|block| block.hash == parent);
        !is_listed(parent)
            && !is_listed(marker_hash(store.group, parent))
            && state.layout().has(GroupNeeds::State)
            && !changes
                .iter()
                .filter_map(|change| self.full_store(change))
                .any(has_parent)
    }

    /// A store of full attention as one of markers, unless it has the index's blocks.
    #[inline]
    pub(crate) fn as_markers(&self, change: &Change) -> Option<GroupBlocksStored> {
        let sizes = &self.state.sizes;
        if !sizes.is_hybrid {
            return None;
        }

        let store = self.full_store(change)?;
        let needs = match sizes.by_group.get(&store.group) {
            Some(size) if *size > store.size => GroupNeeds::Tail,
            Some(size) if *size > sizes.anchor() => GroupNeeds::Prefix,
            None if store.size == sizes.tail => GroupNeeds::Tail,
            _ => return None,
        };
        Some(GroupBlocksStored {
            space: store.space,
            group: CacheGroup {
                number: store.group,
                needs,
            },
            parent: store.parent,
            skipped: Vec::new(),
            blocks: store.blocks.to_vec(),
            placement: Placement::Stated,
        })
    }

    /// Profile `engine` has no inner markers, and so does not tell block sizes apart.
    fn full_store<'m>(&self, change: &'m Change) -> Option<FullAttentionEvent<'m>> {
        let Change::Stored {
            space,
            medium: Medium::Gpu,
            group,
            parent,
            blocks,
        } = change
        else {
            return None;
        };

        let named = &self.spaces[usize::from(*space)];
        let counts = named.profile == Profile::Content
            && !named.holds_markers()
            && named.block_size > 0
            && !blocks.is_empty();
        counts.then_some(FullAttentionEvent {
            space: *space,
            size: named.block_size,
            group: *group,
            parent: *parent,
            blocks,
        })
    }

    pub(crate) fn has_only_markers(&self, group: u16) -> bool {
        let state = &self.state;
        state.sizes.is_hybrid
            && state.groups.index(group).is_none()
            && state
                .layout()
                .known_groups()
                .any(|known| known.number == group)
    }
}
