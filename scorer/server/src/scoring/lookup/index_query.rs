//! A lookup in one store's index, and what it finds for a holder.

use std::sync::Arc;

use proto_model::{Holder, KeySpace};
use scorer_index::{HolderFilter, Match};
use scorer_replica::{KnownPublisher, ReplicaContent};

use crate::candidates::CandidateSet;
use crate::view::IndexReadView;

/// A lookup in one store's index, among the holders in `filter`; `None` means all.
#[derive(Debug)]
pub(crate) struct IndexQuery<'a> {
    pub(crate) content: &'a ReplicaContent,
    pub(crate) filter: Option<HolderFilter>,
}

impl<'a> IndexQuery<'a> {
    /// One query per store. `holders` selects which holders of each candidate are looked up.
    pub(crate) fn of_all<I: IntoIterator<Item = Option<Holder>>>(
        view: &'a IndexReadView,
        candidates: &CandidateSet<'_>,
        holders: impl Fn(&KnownPublisher) -> I,
    ) -> Vec<Self> {
        let named = |content: &ReplicaContent| {
            let directory = content.directory();
            let known = candidates.known(&directory);
            let mut filter = HolderFilter::with_capacity(known.len());
            filter.extend(known.into_iter().flat_map(&holders).flatten());
            filter
        };
        let query = |content: &'a Arc<ReplicaContent>| Self {
            content,
            filter: (!candidates.is_all()).then(|| named(content)),
        };
        view.contents().iter().map(query).collect()
    }

    /// The same query among other holders.
    pub(crate) fn among(&self, holders: HolderFilter) -> Self {
        Self {
            content: self.content,
            filter: Some(holders),
        }
    }

    /// The same query among all holders.
    pub(crate) fn among_all(&self) -> Self {
        Self {
            content: self.content,
            filter: None,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct HolderMatch<'a> {
    pub(crate) holder: Holder,
    /// The space in which it matched.
    pub(crate) space: &'a KeySpace,
    /// All matched blocks, including the prompt's last one. With a hybrid model they end at the hit.
    pub(crate) full: Match,
    /// A hybrid model's whole match of attention blocks, with or without a state or a window.
    pub(crate) attention: Option<Match>,
    /// The matched blocks that the engine will reuse; `None` if there are none.
    pub(crate) reusable: Option<Match>,
    /// Reusable tokens after the last whole block.
    pub(crate) tail_tokens: u32,
}

impl HolderMatch<'_> {
    /// Blocks that the engine will not compute again.
    pub(crate) fn reusable_blocks(&self) -> u32 {
        self.reusable.map_or(0, |reusable| reusable.blocks)
    }

    /// The matched blocks, and the attention blocks that follow a hybrid model's hit.
    pub(crate) fn attention_blocks(&self) -> u32 {
        let attention = self.attention.map_or(0, |attention| attention.blocks);
        attention.max(self.full.blocks)
    }

    /// Reusable and matched tokens, by which matches are compared.
    pub(crate) fn tokens(&self) -> (u64, u64) {
        let tokens = |blocks: u32| {
            u64::from(blocks) * u64::from(self.space.block_size) + u64::from(self.tail_tokens)
        };
        (tokens(self.reusable_blocks()), tokens(self.full.blocks))
    }
}
