//! Translates the GPU's `BlockStored` events of KV-cache groups that keep only some blocks, such as
//! sliding windows and Mamba states. Such blocks get their own kind of index entry, *markers*.

use proto_model::{
    CacheGroup, Change, Extras, GroupBlocksStored, GroupNeeds, Medium, Placement, Profile,
};

use super::hashed::{HashedEvent, HashedStoreEvent, StoreEventAttributes, StoredBlocks};
use super::placement::SparseBlockStoredEvent;
use super::{TranslateContext, Translator};
use crate::translate::pending::PendingMessage;

impl Translator {
    /// If the engine's needs are unknown, the change has no markers and only announces the group.
    pub(super) fn translate_markers(
        &mut self,
        store: HashedStoreEvent,
        needs: GroupNeeds,
        pending: &mut PendingMessage,
        context: &TranslateContext,
    ) {
        let group = CacheGroup {
            number: store.kind.group.number,
            needs,
        };
        let mut kind = StoreEventAttributes {
            extras: Extras::Group(group),
            lora_name: None,
            lora_id: None,
            ..store.kind.clone()
        };
        if kind.block_size == 0 {
            kind.block_size = self.groups.block_size().unwrap_or(0);
        }
        self.groups.note_format(&kind, store.blocks.len());

        let metrics = &context.metrics.events;
        if store.blocks.is_empty() || needs == GroupNeeds::Unknown {
            let outcome = if store.blocks.is_empty() {
                "empty"
            } else {
                "dropped_group"
            };
            metrics.add(outcome, store.events);
            return self.push_by_hash(&kind, Vec::new(), pending);
        }
        metrics.add("marked", store.events);

        let runs = self.runs_with_content(&store, group, pending);
        if runs.is_empty() {
            return self.push_by_hash(&kind, store.blocks.into_hashes(), pending);
        }
        for run in runs {
            self.remove_previous_copies(&kind, run.blocks.iter().map(|block| block.hash), pending);
            pending
                .message
                .changes
                .push(Change::StoredInGroup(Box::new(run)));
        }
    }

    /// The store as runs of adjacent blocks. There are none if hashes suffice, or are all there is.
    fn runs_with_content(
        &mut self,
        store: &HashedStoreEvent,
        group: CacheGroup,
        pending: &mut PendingMessage,
    ) -> Vec<GroupBlocksStored> {
        let kind = &store.kind;
        let has_content_keys =
            self.model.profile == Profile::Content && kind.extras != Extras::Hidden;
        if !has_content_keys || self.groups.ends_with_blocks(kind.block_size) {
            return Vec::new();
        }

        let mut run = GroupBlocksStored {
            space: pending.space_index(self.spaces.of(&self.model, kind)),
            group,
            parent: store.parent,
            skipped: Vec::new(),
            blocks: Vec::new(),
            placement: Placement::Stated,
        };
        if let StoredBlocks::Hashed(blocks) = &store.blocks {
            run.blocks.clone_from(blocks);
            return vec![run];
        }

        let sparse = store
            .original
            .as_deref()
            .and_then(SparseBlockStoredEvent::new);
        sparse.map_or_else(Vec::new, |event| event.runs(&run, pending))
    }
}

/// Puts the events of groups with markers behind those of full attention, whose blocks give markers
/// their positions and keys. The events of one group keep their order, and none passes a clear.
pub(super) fn move_behind_blocks(events: &mut [HashedEvent]) {
    let mut groups: Vec<u16> = events.iter().filter_map(group_with_markers).collect();
    if groups.is_empty() {
        return;
    }
    groups.sort_unstable();

    let has_markers = |number: u16| groups.binary_search(&number).is_ok();
    let clears_gpu = |event: &HashedEvent| {
        matches!(
            event,
            HashedEvent::Cleared {
                medium: None | Some(Medium::Gpu)
            }
        )
    };
    for part in events.split_mut(clears_gpu) {
        part.sort_by_key(|event| match event {
            HashedEvent::Stored(HashedStoreEvent {
                kind:
                    StoreEventAttributes {
                        medium: Medium::Gpu,
                        group,
                        ..
                    },
                ..
            })
            | HashedEvent::Removed {
                medium: Medium::Gpu,
                group,
                ..
            } => EventSortKey::Gpu {
                has_markers: has_markers(group.number),
            },
            _ => EventSortKey::Offloaded,
        });
    }
}

/// Offload tiers come last and keep their order, as vLLM sends them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum EventSortKey {
    Gpu { has_markers: bool },
    Offloaded,
}

fn group_with_markers(event: &HashedEvent) -> Option<u16> {
    let HashedEvent::Stored(HashedStoreEvent { kind, .. }) = event else {
        return None;
    };
    let is_sparse = !kind.group.kind.as_ref()?.is_prefix_complete();
    (is_sparse && kind.medium == Medium::Gpu).then_some(kind.group.number)
}
