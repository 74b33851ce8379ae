//! What is needed only while processes of older releases share a store with newer ones.

use crate::{
    Batch, Change, Command, EventsCommand, Extras, GroupBlocksStored, GroupNeeds, KeySpace, Medium,
    Rules,
};

impl KeySpace {
    /// Whether the first release cannot read this space. That release knows neither lookahead nor
    /// KV-cache groups.
    #[must_use]
    pub fn is_unreadable_by_first_release(&self) -> bool {
        !matches!(self.extras, Extras::Published | Extras::Hidden)
    }
}

impl Batch {
    /// Rewrites events for a store before [`Rules::FOURTH`], such as that of 0.1.0 (Raft 5). Groups
    /// that those rules cannot follow get unknown needs.
    pub fn omit_inner_markers(&mut self) {
        for command in &mut self.commands {
            if let Command::Events(events) = command {
                events.omit_inner_markers();
            }
        }
    }
}

impl EventsCommand {
    fn omit_inner_markers(&mut self) {
        let changes = self.messages.iter().flat_map(|message| &message.changes);
        let block_size = changes
            .filter_map(|change| gpu_block_size(change, &self.spaces))
            .max();

        for change in self
            .messages
            .iter_mut()
            .flat_map(|message| &mut message.changes)
        {
            if let Change::StoredInGroup(store) = change {
                *change =
                    by_hash(store, block_size, &mut self.spaces).unwrap_or(Change::Unreadable);
            }
        }

        for space in &mut self.spaces {
            if let Extras::Group(group) = &mut space.extras
                && group.needs.rules_needed() >= Rules::FOURTH
            {
                group.needs = GroupNeeds::Unknown;
            }
        }
    }
}

fn gpu_block_size(change: &Change, spaces: &[KeySpace]) -> Option<u32> {
    let Change::Stored {
        space,
        medium: Medium::Gpu,
        ..
    } = change
    else {
        return None;
    };
    Some(spaces.get(usize::from(*space))?.block_size)
}

fn by_hash(
    store: &GroupBlocksStored,
    block_size: Option<u32>,
    spaces: &mut Vec<KeySpace>,
) -> Option<Change> {
    let own = spaces.get(usize::from(store.space))?;
    let mut group = store.group;
    let mut hashes: Vec<_> = store.blocks.iter().map(|block| block.hash).collect();

    // A state at the end of a whole block is of use without the others.
    let has_inner_blocks = block_size.is_some_and(|size| !own.block_size.is_multiple_of(size));
    if has_inner_blocks && group.needs != GroupNeeds::State {
        group.needs = GroupNeeds::Unknown;
        hashes.clear();
    }

    let space = own.of_group(group);
    let index = spaces
        .iter()
        .position(|known| *known == space)
        .unwrap_or(spaces.len());
    if index == spaces.len() {
        spaces.push(space);
    }
    Some(Change::StoredByHash {
        medium: Medium::Gpu,
        group: group.number,
        space: u16::try_from(index).ok()?,
        hashes,
    })
}
