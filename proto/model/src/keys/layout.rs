//! An engine's KV-cache groups, and the lengths that its cache hits can have.
//!
//! The rules are those of vLLM 0.36's `HybridKVCacheCoordinator` and `partial_hash_hits_enabled`.

use crate::{CacheGroup, GroupNeeds, KeySpace};

/// The groups that have markers. A hit ends where the index's blocks and all groups allow it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CacheLayout {
    /// Ascending by number.
    pub groups: Vec<LayoutGroup>,
    /// The [anchor](KeySpace::anchor) of the inner markers, if the engine has had any.
    pub anchor: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LayoutGroup {
    pub number: u16,
    pub needs: GroupNeeds,
    /// The largest block that the group has announced, in tokens. It is never 0.
    pub block_size: u32,
    /// The smallest one. vLLM announces a tail as one hash unit.
    pub tail_size: u32,
}

impl CacheLayout {
    /// The layout that a publisher's key spaces describe.
    pub fn of<'a>(spaces: impl IntoIterator<Item = &'a KeySpace>) -> Self {
        let mut layout = Self::default();
        for space in spaces {
            layout.anchor = layout.anchor.max(space.anchor());
            if let Some(group) = space.group() {
                layout.add(group, space.block_size);
            }
        }
        layout.groups.sort_unstable();
        layout
    }

    fn add(&mut self, CacheGroup { number, mut needs }: CacheGroup, size: u32) {
        if size == 0 {
            needs = GroupNeeds::Unknown;
        }
        let size = size.max(1);

        let Some(known) = self.groups.iter_mut().find(|known| known.number == number) else {
            return self.groups.push(LayoutGroup {
                number,
                needs,
                block_size: size,
                tail_size: size,
            });
        };
        known.block_size = known.block_size.max(size);
        known.tail_size = known.tail_size.min(size);
        if known.needs != GroupNeeds::Unknown && needs != GroupNeeds::Tail {
            known.needs = needs;
        }
    }

    #[must_use]
    pub fn has(&self, needs: GroupNeeds) -> bool {
        self.groups.iter().any(|group| group.needs == needs)
    }

    /// The groups whose needs are known.
    pub fn known_groups(&self) -> impl Iterator<Item = &LayoutGroup> {
        self.groups
            .iter()
            .filter(|group| group.needs != GroupNeeds::Unknown)
    }

    /// The tokens that each of the engine's hashes adds. Here and below, `anchor` is the size of the
    /// index's blocks, or 0 if there are none.
    #[must_use]
    pub fn hash_unit(&self, anchor: u32) -> u32 {
        let sizes = self
            .known_groups()
            .flat_map(|group| [group.block_size, group.tail_size]);
        sizes.fold(anchor, gcd).max(1)
    }

    /// Whether hits end at any hash unit, and not only where the blocks of all groups end.
    #[must_use]
    pub fn uses_tails(&self, anchor: u32) -> bool {
        let unit = self.hash_unit(anchor);
        let coarse = || self.known_groups().filter(|group| group.block_size > unit);
        let needs_whole_blocks = |group: &LayoutGroup| {
            matches!(group.needs, GroupNeeds::Window(_) | GroupNeeds::Chunk(_))
        };

        coarse().any(|group| group.needs == GroupNeeds::State) && !coarse().any(needs_whole_blocks)
    }

    /// Every hit is a multiple of this many tokens.
    #[must_use]
    pub fn alignment(&self, anchor: u32) -> u32 {
        if self.uses_tails(anchor) {
            return self.hash_unit(anchor);
        }
        self.known_groups()
            .map(|group| group.block_size)
            .fold(anchor.max(1), lcm)
    }
}

fn gcd(one: u32, other: u32) -> u32 {
    if other == 0 {
        one
    } else {
        gcd(other, one % other)
    }
}

/// Saturates. The numbers must not be 0.
pub(super) fn lcm(one: u32, other: u32) -> u32 {
    (one / gcd(one, other)).saturating_mul(other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use GroupNeeds::{Prefix, State, Tail, Unknown, Window};

    #[test]
    fn hit_alignment_is_lcm_of_block_sizes_unless_mamba_states_have_partial_blocks() {
        for (anchor, groups, expected) in [
            (64, vec![(0, Window(1024), 16)], 64),
            (32, vec![(0, Window(128), 48)], 96),
            (16, vec![(0, Prefix, 64), (1, Unknown, 7)], 64),
            (64, vec![(0, State, 16)], 64),
            (16, vec![(0, State, 64)], 16),
            (
                512,
                vec![(0, State, 512), (0, State, 64), (1, Tail, 64)],
                64,
            ),
            (16, vec![(0, State, 64), (1, Window(8), 32)], 64),
            (0, vec![(0, Window(8), 16)], 16),
        ] {
            let mut layout = CacheLayout::default();
            for (number, needs, size) in groups {
                layout.add(CacheGroup { number, needs }, size);
            }

            assert_eq!(layout.alignment(anchor), expected, "{layout:?}");
        }
    }
}
