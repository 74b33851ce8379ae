//! The cache layouts of publishers, and why one may not give exact matches.

use std::sync::Arc;
use std::time::Duration;

use proto_model::{CacheLayout, GroupNeeds, Trust};

use crate::directory::{KnownPublisher, PublisherDirectory};

/// A scorer that has seen the prompt answers a question well within this time.
const PLACED_WITHIN: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InexactLayoutReason {
    /// What a hit needs of one of its groups is not known, so matches may be too long.
    UnknownGroup,
    /// Some of its events were missed, and it has not announced a group that other publishers of the
    /// model have.
    MissingGroup,
    /// No scorer has placed some of its tails or windows, so matches may be too short.
    WholeBlocksOnly,
}

impl KnownPublisher {
    /// `None` if it has announced no group with markers.
    #[inline]
    pub fn layout(&self, model: &str) -> Option<&Arc<CacheLayout>> {
        let (own_model, layout) = self.groups.layout.as_ref()?;
        (own_model == model).then_some(layout)
    }

    /// `expected` are the model's [`PublisherDirectory::expected_groups`].
    #[inline]
    pub fn layout_gap(&self, model: &str, expected: &[u16]) -> Option<InexactLayoutReason> {
        let own = self.layout(model);
        let status = self.status.as_ref();
        // A tier of chunks numbers its groups in its own way.
        let is_split = status.is_some_and(|status| status.has_split_groups) && !self.has_chunks;
        if is_split || own.is_some_and(|layout| layout.has(GroupNeeds::Unknown)) {
            return Some(InexactLayoutReason::UnknownGroup);
        }

        let has_group = |number| {
            own.is_some_and(|layout| layout.groups.iter().any(|group| group.number == number))
        };
        // Engines of one model may have different groups, so only missed events make this a gap.
        let has_missed_events = status.is_none_or(|status| status.cursor.trust != Trust::Exact);
        if has_missed_events && !expected.iter().copied().all(has_group) {
            return Some(InexactLayoutReason::MissingGroup);
        }

        if own.is_some_and(|layout| self.has_unlisted_tails(layout)) {
            return Some(InexactLayoutReason::WholeBlocksOnly);
        }
        let (_, asked_at) = self.groups.questions.front()?;
        (asked_at.elapsed() >= PLACED_WITHIN).then_some(InexactLayoutReason::WholeBlocksOnly)
    }

    /// Whether hits end at tails inside its blocks, which a store of an older format does not keep.
    fn has_unlisted_tails(&self, layout: &CacheLayout) -> bool {
        let is_block_size = |size: u32| self.spaces.iter().any(|space| space.block_size == size);
        let mut with_tails = layout
            .groups
            .iter()
            .filter(|group| group.tail_size < group.block_size);
        layout.anchor.is_none()
            && with_tails
                .any(|group| is_block_size(group.block_size) && layout.uses_tails(group.block_size))
    }
}

impl PublisherDirectory {
    /// Whether any publisher of the model has announced a group with markers.
    pub fn is_hybrid(&self, model: &str) -> bool {
        self.layouts(model).next().is_some()
    }

    /// Whether a publisher of the model has only markers, so that no lookup of blocks finds it.
    pub fn has_markers_only(&self, model: &str) -> bool {
        self.layouts(model).any(|layout| layout.anchor == Some(0))
    }

    /// The numbers of the groups that any publisher of the model has announced.
    pub fn expected_groups(&self, model: &str) -> Vec<u16> {
        let groups = self.layouts(model).flat_map(|layout| &layout.groups);
        groups
            .filter(|group| group.needs != GroupNeeds::Tail)
            .map(|group| group.number)
            .collect()
    }
}
