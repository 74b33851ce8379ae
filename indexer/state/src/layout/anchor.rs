//! Re-indexes a hybrid model's blocks when its *anchor*, the smallest block size of full attention,
//! becomes known or turns out to be wrong.
//!
//! For example, an engine's first prompts may be shorter than a block, so that their partial blocks
//! (*tails*) are taken for whole ones. These tails lie in the first block, where their keys do not
//! depend on the anchor. So an engine of which nothing was missed keeps all of them.

use proto_model::{
    BlockKey, CacheGroup, Delta, EngineHash, GroupNeeds, KeySpace, Medium, SpaceAnnounced, Trust,
    marker_hash,
};

use crate::changes::ChangeApplier;
use crate::groups::MARKERS;
use crate::publisher::KnownKeySpace;
use crate::stored::BlockDestination;

const GPU: Medium = Medium::Gpu;

/// A tail that was taken for a whole block, with its copies in one group.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MisclassifiedPartialBlock {
    hash: EngineHash,
    group: CacheGroup,
    key: BlockKey,
    space: KeySpace,
    copies: u16,
}

impl ChangeApplier<'_, '_> {
    #[cold]
    pub(super) fn change_anchor(&mut self, before: u32) {
        let anchor = self.state.sizes.anchor();
        let is_exact = self.state.trust == Trust::Exact;
        let were_tails =
            before == self.state.sizes.tail && before != self.state.learning.block_size;

        let mut tails = Vec::new();
        if before > 0 {
            if is_exact && were_tails {
                tails = self.mistaken_tails();
                tails.retain(|tail| tail.space.block_size == before);
            } else {
                self.state.lower_trust(Trust::Partial);
            }
            self.cleared(GPU);
            self.state.learning.block_size = 0;
            self.state.groups.forget_medium(GPU);
        }

        // After missed events, inner markers may have been chained across the ends of blocks.
        let is_void = |space: &KeySpace| {
            space.anchor().is_some() && (!is_exact || space.block_size.is_multiple_of(anchor))
        };
        if self.state.spaces.iter().any(|known| is_void(&known.space)) {
            self.state.lower_trust(Trust::Partial);
            self.drop_spaces(is_void);
        }
        self.move_inner_spaces(anchor);

        for tail in tails {
            self.restore_tail(&tail);
        }
        self.end_unused_spaces(|space| {
            !space.holds_markers() && (space.block_size < anchor || space.block_size == before)
        });
    }

    /// Sorted, because the table's order differs between copies of the state.
    fn mistaken_tails(&self) -> Vec<MisclassifiedPartialBlock> {
        let state = &self.state;
        let table = &state.table;
        let layout = state.layout();

        let mut tails = Vec::new();
        for id in table.ids().filter(|id| !state.is_marker(*id)) {
            let hash = EngineHash(table.hash(id));
            let columns = state.groups.list().iter().zip(0..);
            let full = columns
                .map(|(group, column)| (group.id, GroupNeeds::Tail, table.copies(id, column, GPU)));
            let marked = layout.known_groups().filter_map(|group| {
                let marker = table.find(marker_hash(group.number, hash).0)?;
                Some((
                    group.number,
                    group.needs,
                    table.copies(marker, MARKERS, GPU),
                ))
            });

            for (number, needs, copies) in full.chain(marked).filter(|(.., copies)| *copies > 0) {
                tails.push(MisclassifiedPartialBlock {
                    hash,
                    group: CacheGroup { number, needs },
                    key: BlockKey(table.key(id)),
                    space: state.space_of(id).space.clone(),
                    copies,
                });
            }
        }
        tails.sort_unstable();
        tails
    }

    fn restore_tail(&mut self, tail: &MisclassifiedPartialBlock) {
        self.intern(&tail.space.of_group(tail.group));
        let Some(space) = self.inner_space(&tail.space, tail.space.block_size) else {
            return;
        };

        let target = BlockDestination::of_marker(space, tail.group.number);
        for _ in 0..tail.copies {
            self.add_inner_marker(marker_hash(target.group, tail.hash), tail.key, target);
        }
    }

    /// Gives the inner spaces another anchor. Their markers stay.
    fn move_inner_spaces(&mut self, anchor: u32) {
        let publisher = self.context.publisher;
        let about = |space| SpaceAnnounced {
            publisher: publisher.clone(),
            space,
        };

        let mut outer_spaces = Vec::new();
        for known in &mut self.state.spaces {
            if known.space.anchor().is_some() {
                let moved = known.space.inner(known.space.block_size, anchor);
                let before = std::mem::replace(known, KnownKeySpace::new(&moved));
                outer_spaces.push(moved.outer());
                self.context
                    .deltas
                    .push(Delta::SpaceEnded(about(before.space)));
                self.context.deltas.push(Delta::Space(about(moved)));
            }
        }

        if !outer_spaces.is_empty() {
            self.state.repeat_questions(self.context);
        }
        for space in &outer_spaces {
            self.intern(space);
        }
    }

    /// Ends spaces of markers, with everything in them.
    pub(super) fn drop_spaces(&mut self, is_selected: impl Fn(&KeySpace) -> bool) {
        let selected: Vec<_> = self
            .state
            .spaces
            .iter()
            .map(|known| is_selected(&known.space))
            .collect();
        self.state.close_all_questions(self.context);
        self.drop_parked(|copy| selected[usize::from(copy.space)]);

        let table = &mut self.state.table;
        let markers: Vec<_> = table
            .ids()
            .filter(|id| selected[usize::from(table.space(*id))])
            .collect();
        for id in markers {
            for medium in Medium::ALL {
                table.set_copies(id, MARKERS, medium, 0);
            }
        }

        self.state.update_all_members(&mut self.context.deltas);
        self.end_unused_spaces(is_selected);
    }
}
