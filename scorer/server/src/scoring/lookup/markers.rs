//! Looks a prompt up in the further KV-cache groups of a hybrid model, such as sliding-window
//! layers. The index entry for a block of such a group is called a marker. Positions are in tokens.

use std::iter;
use std::ops::Range;

use hashbrown::HashMap;
use proto_model::{
    BlockKey, Holder, KeySpace, LayoutGroup, PromptWithBlockKeys, Scope, inner_marker_key,
};
use scorer_index::{Scratch, TiedHolders};

use super::index_query::IndexQuery;
use crate::models::PreparedPrompt;
use crate::scoring::keys::{BlockKeyScheme, PromptKeySource};

type ByHolder = HashMap<Holder, usize>;

/// A prompt's keys under one plan, and the index in which they are looked up.
#[derive(Clone, Copy)]
pub(super) struct KeyedPrompt<'a> {
    pub(super) query: &'a IndexQuery<'a>,
    pub(super) plan: &'a BlockKeyScheme,
    pub(super) source: &'a PromptKeySource<'a>,
    pub(super) keys: &'a [BlockKey],
}

pub(super) struct PromptMarkers<'a> {
    keyed: KeyedPrompt<'a>,
    scratch: &'a mut Scratch,
    scope: Scope,
    anchor: u32,
    has_inner: bool,
    /// One for each block size. Keys are computed when they are first needed.
    inner: Vec<InnerKeys>,
    /// The results of [`Self::prefix`] and [`Self::last_tail`], by group.
    prefixes: HashMap<u16, ByHolder>,
    tails: HashMap<(u16, Range<usize>), ByHolder>,
}

struct InnerKeys {
    space: KeySpace,
    /// The blocks whose keys are computed together.
    batch: usize,
    /// By the number of the batch.
    keys: HashMap<usize, Vec<BlockKey>>,
}

impl<'a> PromptMarkers<'a> {
    pub(super) fn new(
        keyed: KeyedPrompt<'a>,
        anchor: u32,
        has_inner: bool,
        scratch: &'a mut Scratch,
    ) -> Self {
        Self {
            keyed,
            scratch,
            scope: keyed.plan.space.scope(),
            anchor,
            has_inner,
            inner: Vec::new(),
            prefixes: HashMap::new(),
            tails: HashMap::new(),
        }
    }

    /// How many of the group's `needed` blocks before `end` each holder has, counted backwards.
    /// Holders without the last one are left out.
    pub(super) fn held_before(
        &mut self,
        group: &LayoutGroup,
        end: usize,
        needed: usize,
    ) -> ByHolder {
        // A state may have come as a whole block or as a tail.
        let mut held = self.holders_at(group.number, group.block_size, end);
        if group.tail_size < group.block_size {
            held.extend(self.holders_at(group.number, group.tail_size, end));
        }
        if needed == 1 || held.is_empty() {
            return held;
        }

        let ends = (0..needed).map(|before| end - before * group.block_size as usize);
        self.held_in_a_row(group, ends)
    }

    /// Among all holders, those that have what the group needs for a hit that ends at `end`, and perhaps some
    /// more: of the earlier blocks, only those count that end with an attention block.
    pub(super) fn tied_before(&mut self, group: &LayoutGroup, end: usize) -> Vec<TiedHolders> {
        let index = self.keyed.query.content.index();
        let size = group.block_size as usize;
        let tail_size = (group.tail_size < group.block_size).then_some(group.tail_size);

        let mut tied = Vec::new();
        for last_size in iter::once(group.block_size).chain(tail_size) {
            let last = self.key(group.number, last_size, end);
            let is_held = |key: &BlockKey| index.lookup_ties(&[*key], self.scratch).count() > 0;
            let Some(last) = last.filter(is_held) else {
                continue;
            };

            let mut keys = vec![last];
            for before in 1..group.needs.blocks(end / size, group.block_size).len() {
                let end = end - before * size;
                if end.is_multiple_of(self.anchor as usize) {
                    keys.extend(self.key(group.number, group.block_size, end));
                }
            }

            let ties = index.lookup_ties(&keys, self.scratch);
            let whole = ties.filter(|(found, _)| found.blocks as usize == keys.len());
            tied.extend(whole.map(|(_, holders)| holders));
        }
        tied
    }

    /// The holder's whole blocks in a group of full attention, up to `within`.
    pub(super) fn prefix(&mut self, group: &LayoutGroup, within: usize, holder: Holder) -> usize {
        let size = group.block_size as usize;
        if !self.prefixes.contains_key(&group.number) {
            let held = self.held_in_a_row(group, (size..within).step_by(size));
            self.prefixes.insert(group.number, held);
        }
        self.prefixes[&group.number]
            .get(&holder)
            .map_or(0, |blocks| blocks * size)
    }

    /// The end of the holder's last tail that lies within these tokens.
    pub(super) fn last_tail(
        &mut self,
        group: &LayoutGroup,
        tokens: Range<usize>,
        holder: Holder,
    ) -> Option<usize> {
        let size = group.tail_size as usize;
        let ends = (tokens.start + size..=tokens.end).step_by(size);
        let query = (group.number, tokens);

        if !self.tails.contains_key(&query) {
            let mut last = ByHolder::new();
            for end in ends {
                let holders = self.holders_at(group.number, group.tail_size, end);
                last.extend(holders.into_keys().map(|holder| (holder, end)));
            }
            self.tails.insert(query.clone(), last);
        }
        self.tails[&query].get(&holder).copied()
    }

    /// How many of the leading blocks each holder has. Blocks whose keys are unknown count as held.
    fn held_in_a_row(
        &mut self,
        group: &LayoutGroup,
        ends: impl ExactSizeIterator<Item = usize>,
    ) -> ByHolder {
        let count = ends.len();
        let keyed = ends.enumerate().filter_map(|(index, end)| {
            Some((index, self.key(group.number, group.block_size, end)?))
        });
        let (indexes, keys): (Vec<_>, Vec<_>) = keyed.unzip();

        let mut held = self.matches(&keys);
        for blocks in held.values_mut() {
            *blocks = indexes.get(*blocks).copied().unwrap_or(count);
        }
        held
    }

    fn holders_at(&mut self, group: u16, size: u32, end: usize) -> ByHolder {
        let key = self.key(group, size, end);
        key.map_or_else(ByHolder::new, |key| self.matches(&[key]))
    }

    fn matches(&mut self, keys: &[BlockKey]) -> ByHolder {
        let query = self.keyed.query;
        let matches = query
            .content
            .index()
            .lookup(keys, self.scratch, query.filter.as_ref());
        matches
            .iter()
            .map(|found| (found.holder, found.blocks as usize))
            .collect()
    }

    /// The marker of the group's block of `size` tokens that ends at `end`.
    fn key(&mut self, group: u16, size: u32, end: usize) -> Option<BlockKey> {
        let space = &self.keyed.plan.space;
        let index_of = |size: u32| {
            let blocks = end.checked_div(size as usize)?;
            blocks
                .checked_sub(1)
                .filter(|_| end.is_multiple_of(size as usize))
        };

        if let Some(index) = index_of(self.anchor) {
            return Some(space.marker_key(self.scope, group, *self.keyed.keys.get(index)?));
        }

        let index = index_of(size).filter(|_| self.has_inner)?;
        let key = if size == space.block_size {
            // Without an anchor, inner keys are those of whole blocks.
            *self.keyed.keys.get(index)?
        } else {
            self.inner_key(size, index)?
        };
        Some(inner_marker_key(group, key))
    }

    fn inner_key(&mut self, size: u32, index: usize) -> Option<BlockKey> {
        let KeyedPrompt {
            plan, source, keys, ..
        } = self.keyed;
        let PreparedPrompt::Tokens(prompt) = source.prepared else {
            return None;
        };
        let prompt = PromptWithBlockKeys {
            tokens: prompt.text.ids(),
            context: &prompt.extras.context(),
            form: plan.form,
            block_scope: self.scope,
            block_keys: keys,
        };

        let is_wanted = |inner: &InnerKeys| inner.space.block_size == size;
        if !self.inner.iter().any(is_wanted) {
            let space = plan.space.inner(size, self.anchor);
            // Extra keys can only be walked from the prompt's start.
            let batch = if prompt.context.is_plain() {
                space.chain_length()
            } else {
                usize::MAX
            };
            self.inner.push(InnerKeys {
                space,
                batch,
                keys: HashMap::new(),
            });
        }

        let InnerKeys { space, batch, keys } =
            self.inner.iter_mut().find(|inner| is_wanted(inner))?;
        let first = index - index % *batch;
        let computed = keys
            .entry(index / *batch)
            .or_insert_with(|| prompt.keys(space, first..first + *batch));
        computed.get(index - first).copied()
    }
}
