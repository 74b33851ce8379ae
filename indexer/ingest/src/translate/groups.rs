//! Classifies KV-cache groups. Some hold every block of a prefix, and so show how much of a prompt
//! is cached. For the others, the question is what the engine needs of them to reuse a prefix.
//!
//! A group of unknown kind counts as full attention until its hashes and tokens disagree in number.
//! Its entries are then removed.

use proto_model::{Extras, GroupNeeds};

use super::hashed::{EventCacheGroup, StoreEventAttributes};
use crate::decode::CacheSpecKind;

/// The most groups that are kept per publisher. No model has more.
const GROUPS: usize = 64;

/// Events do not say how long a chunk is. This is Llama 4's size, and scorers replace it by the one in
/// the model's configuration.
const CHUNK_TOKENS: u32 = 8192;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PrefixCoverage {
    /// Holds every block of a prefix, as its kind says.
    Complete,
    /// Keeps only a window, or state other than attention.
    Incomplete(GroupNeeds),
    /// Of unknown kind; its hashes and tokens have agreed in number so far.
    AssumedComplete,
}

/// What to do with an event of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GroupEventAction {
    /// Index its blocks.
    Index,
    /// The group need not hold every block: record its blocks as markers only.
    Mark(GroupNeeds),
    /// As `Mark`, and also remove the blocks that were indexed for the group.
    Exclude(GroupNeeds),
}

/// The key space of a group's whole blocks.
#[derive(Debug)]
struct CacheGroupBlockFormat {
    number: u16,
    block_size: u32,
    extras: Extras,
    /// Whether an event had several blocks of this size. A single block may be a tail.
    is_proven: bool,
}

/// The groups of one publisher.
#[derive(Debug, Default)]
pub(super) struct GroupClassifier {
    known: Vec<(u16, PrefixCoverage)>,
    formats: Vec<CacheGroupBlockFormat>,
    /// Whether the engine's first message was seen. If not, another ingestor may have indexed
    /// blocks of incomplete groups.
    since_start: bool,
}

impl GroupClassifier {
    /// Classifies the group of a store event by its kind. Without a kind, `complete` decides:
    /// whether hashes and tokens agree in number. Only prefix-complete groups agree every time.
    pub(super) fn stored(&mut self, group: &EventCacheGroup, complete: bool) -> GroupEventAction {
        let index = self.index(group.number);
        let before = index.map(|index| self.known[index].1);
        let now = match (&group.kind, before) {
            (Some(kind), _) if kind.is_prefix_complete() => PrefixCoverage::Complete,
            (Some(kind), _) => PrefixCoverage::Incomplete(needs(kind, group.window)),
            (None, Some(known @ (PrefixCoverage::Complete | PrefixCoverage::Incomplete(_)))) => {
                known
            }
            (None, _) if complete => PrefixCoverage::AssumedComplete,
            (None, _) => PrefixCoverage::Incomplete(GroupNeeds::Unknown),
        };

        if let Some(index) = index {
            self.known[index].1 = now;
        } else if self.known.len() < GROUPS {
            self.known.push((group.number, now));
        }

        match (before, now) {
            (_, PrefixCoverage::Complete | PrefixCoverage::AssumedComplete) => {
                GroupEventAction::Index
            }
            (
                Some(PrefixCoverage::Complete | PrefixCoverage::AssumedComplete),
                PrefixCoverage::Incomplete(needs),
            ) => GroupEventAction::Exclude(needs),
            (None, PrefixCoverage::Incomplete(needs)) if !self.since_start => {
                GroupEventAction::Exclude(needs)
            }
            (_, PrefixCoverage::Incomplete(needs)) => GroupEventAction::Mark(needs),
        }
    }

    /// Records the format of a store with this many blocks. A tail does not change its group's size.
    pub(super) fn note_format(&mut self, kind: &StoreEventAttributes, blocks: usize) {
        let mut seen = CacheGroupBlockFormat {
            number: kind.group.number,
            block_size: kind.block_size,
            extras: kind.extras,
            is_proven: blocks > 1,
        };

        if let Some(known) = self
            .formats
            .iter_mut()
            .find(|known| known.number == seen.number)
        {
            seen.is_proven |= known.is_proven && known.block_size == seen.block_size;
            if seen.is_proven || seen.block_size >= known.block_size {
                *known = seen;
            }
        } else if self.formats.len() < GROUPS {
            self.formats.push(seen);
        }
    }

    /// The block size and extras of the group's whole blocks or markers.
    pub(super) fn format(&self, group: u16) -> Option<(u32, Extras)> {
        let known = self.formats.iter().find(|known| known.number == group)?;
        Some((known.block_size, known.extras))
    }

    /// The smallest blocks of full attention, of which the index consists.
    pub(super) fn block_size(&self) -> Option<u32> {
        self.full_attention().map(|known| known.block_size).min()
    }

    /// Whether every block of this size surely ends with one of the index's blocks.
    pub(super) fn ends_with_blocks(&self, size: u32) -> bool {
        let smallest = self.full_attention().min_by_key(|known| known.block_size);
        smallest.is_some_and(|known| known.is_proven && size.is_multiple_of(known.block_size))
    }

    fn full_attention(&self) -> impl Iterator<Item = &CacheGroupBlockFormat> {
        self.formats
            .iter()
            .filter(|known| !matches!(known.extras, Extras::Group(_)))
    }

    /// The engine has started, perhaps with other block sizes.
    pub(super) fn note_start(&mut self) {
        self.since_start = true;
        self.formats.clear();
    }

    /// Whether the index may have blocks or markers of the group, so that its removals matter.
    pub(super) fn has_kept(&self, group: u16) -> bool {
        let known = self.index(group).map(|index| self.known[index].1);
        known != Some(PrefixCoverage::Incomplete(GroupNeeds::Unknown))
    }

    fn index(&self, group: u16) -> Option<usize> {
        self.known.iter().position(|(known, _)| *known == group)
    }
}

/// What the engine needs of a group that does not hold every block.
fn needs(kind: &CacheSpecKind, window: Option<u32>) -> GroupNeeds {
    match (kind, window) {
        (CacheSpecKind::Mamba, _) => GroupNeeds::State,
        (CacheSpecKind::SlidingWindow | CacheSpecKind::SlidingWindowMla, Some(tokens)) => {
            GroupNeeds::Window(tokens)
        }
        (CacheSpecKind::ChunkedLocalAttention, _) => GroupNeeds::Chunk(CHUNK_TOKENS),
        _ => GroupNeeds::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(number: u16, kind: Option<CacheSpecKind>) -> EventCacheGroup {
        EventCacheGroup {
            number,
            kind,
            window: Some(64),
        }
    }

    #[test]
    fn cache_group_use_follows_its_attention_kind() {
        let mut groups = GroupClassifier {
            since_start: true,
            ..GroupClassifier::default()
        };
        let mut stored = |number, kind| groups.stored(&group(number, kind), true);

        assert_eq!(
            stored(0, Some(CacheSpecKind::FullAttention)),
            GroupEventAction::Index
        );
        let window = GroupEventAction::Mark(GroupNeeds::Window(64));
        assert_eq!(stored(1, Some(CacheSpecKind::SlidingWindow)), window);
        assert_eq!(stored(1, None), window);
        assert_eq!(
            stored(2, Some(CacheSpecKind::Mamba)),
            GroupEventAction::Mark(GroupNeeds::State)
        );
        let other = CacheSpecKind::CrossAttention;
        assert_eq!(
            stored(3, Some(other)),
            GroupEventAction::Mark(GroupNeeds::Unknown)
        );
        assert_eq!(
            groups.stored(&group(0, None), false),
            GroupEventAction::Index
        );

        let removed: Vec<_> = (0..5).map(|number| groups.has_kept(number)).collect();
        assert_eq!(removed, [true, true, true, false, true]);
    }

    #[test]
    fn cache_group_of_unknown_kind_stays_excluded() {
        let (mut groups, unknown) = (GroupClassifier::default(), GroupNeeds::Unknown);
        assert_eq!(
            groups.stored(&group(2, None), true),
            GroupEventAction::Index
        );

        assert_eq!(
            groups.stored(&group(2, None), false),
            GroupEventAction::Exclude(unknown)
        );

        assert_eq!(
            groups.stored(&group(2, None), true),
            GroupEventAction::Mark(unknown)
        );
        assert!(!groups.has_kept(2));
    }
}
