//! Where the hits of engines with several KV-cache groups end: at the longest prefix that all groups
//! allow. Lengths are in tokens.
//!
//! Full attention sets an upper bound. Each other group then accepts a length or lowers it, until all
//! agree, as in vLLM 0.36's `HybridKVCacheCoordinator`. Holders with the same layout and length share
//! their lookups.

use std::collections::BTreeMap;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use proto_model::{BlockKey, CacheLayout, GroupNeeds, Holder, LayoutGroup, Medium, Source, Trust};
use scorer_index::{Match, Scratch, TiedHolders};
use scorer_replica::{KnownPublisher, PublisherDirectory};

use super::index_query::{HolderMatch, IndexQuery};
use super::markers::{KeyedPrompt, PromptMarkers};
use super::reuse::ReuseLimits;
use crate::models::PreparedPrompt;
use crate::scoring::keys::{BlockKeyScheme, PromptKeySource};

/// Holders by the length that is to be tried next.
type ByLength = BTreeMap<usize, Vec<Holder>>;

/// Holders with the whole blocks that they may reuse, by layout and by [`has_inner_markers`].
type ByLayout = BTreeMap<(Arc<CacheLayout>, bool), Vec<(Holder, usize)>>;

/// One prompt under one plan, in one store.
pub(super) struct LayoutLookup<'a, 'plan> {
    pub(super) query: &'a IndexQuery<'a>,
    pub(super) plan: &'plan BlockKeyScheme,
    pub(super) source: &'a PromptKeySource<'a>,
    pub(super) keys: &'a [BlockKey],
    pub(super) reuse: ReuseLimits,
}

impl<'plan> LayoutLookup<'_, 'plan> {
    /// The hit of every holder that has a layout. `ends` has the blocks of those that reuse fewer than
    /// they match.
    pub(super) fn hits(
        &self,
        found: &[HolderMatch<'_>],
        ends: &HashMap<Holder, usize>,
        scratch: &mut Scratch,
    ) -> HashMap<Holder, usize> {
        let mut hits = self.replayed_hits(found, ends);
        for ((layout, has_inner), holders) in self.by_layout(found, ends, &mut hits) {
            let anchor = layout.anchor.unwrap_or(self.plan.space.block_size);
            let mut search = HitSearch {
                markers: PromptMarkers::new(self.keyed_prompt(), anchor, has_inner, scratch),
                groups: layout
                    .known_groups()
                    .map(|group| self.configured(*group))
                    .collect(),
                anchor: anchor as usize,
                alignment: layout.alignment(anchor) as usize,
            };

            let bounds = search.upper_bounds(holders, self.longest_hit(), self.reuse.drops_last);

            // With blocks, `ends` has taken off the one that a draft model recomputes.
            let recomputed = if anchor == 0 && self.reuse.drops_last {
                search.alignment
            } else {
                0
            };
            for (holder, length) in search.settle(bounds) {
                hits.insert(holder, length.saturating_sub(recomputed));
            }
        }
        hits
    }

    /// Appends the matches to `found`. Only blocks that an engine can continue from count as matched, and
    /// the whole match is kept beside them.
    pub(super) fn cut_to_hits(
        &self,
        matches: Vec<HolderMatch<'plan>>,
        hits: HashMap<Holder, usize>,
        found: &mut Vec<HolderMatch<'plan>>,
    ) {
        let mut uncut = HashMap::with_capacity(hits.len());
        for one in matches {
            if hits.contains_key(&one.holder) {
                uncut.insert(one.holder, (one.full, one.reusable));
            } else {
                found.push(one);
            }
        }

        let directory = self.query.content.directory();
        let block_size = self.plan.space.block_size.max(1) as usize;
        for (holder, tokens) in hits {
            let (attention, prefix) = uncut.remove(&holder).unzip();

            // A request that bypasses the cache does not make the engine keep a state.
            let is_confirmed = matches!(directory.holder(holder), Some((_, Source::Confirmed)));
            let attention = attention.filter(|_| is_confirmed && !self.reuse.bypasses_cache);
            if tokens == 0 && attention.is_none() {
                continue;
            }

            let without_blocks = || Match::on_gpu(holder, (tokens / block_size) as u32);
            let full = prefix.flatten().unwrap_or_else(without_blocks);
            found.push(HolderMatch {
                holder,
                space: &self.plan.space,
                full,
                attention,
                reusable: Some(full),
                tail_tokens: (tokens % block_size) as u32,
            });
        }
    }

    /// The lengths at which holders with these `attention` matches may have a hit, longest first, each with
    /// the holders that have one group's state or window there. The cost does not grow with the holders.
    /// `None` if no such group limits all their hits.
    pub(super) fn possible_hits<'s>(
        &'s self,
        layout: &CacheLayout,
        attention: &[Match],
        scratch: &'s mut Scratch,
    ) -> Option<impl Iterator<Item = (usize, Vec<TiedHolders>)> + use<'s>> {
        let groups = layout.known_groups().filter(|group| ends_every_hit(group));
        let group = *groups.max_by_key(|group| group.needs)?;
        if !attention.iter().all(|full| self.applies(layout, full)) {
            return None;
        }

        // A tail can reach into the next block.
        let anchor = self.plan.space.block_size;
        let blocks = attention.iter().map(|full| full.blocks).max().unwrap_or(0);
        let blocks = (blocks as usize + 1).saturating_sub(self.reuse.drops_last.into());
        let mut longest = (blocks * anchor as usize).saturating_sub(1);

        let index = self.query.content.index();
        if longest > self.longest_hit()
            && self
                .reuse
                .holders_that_load_last(index, self.keys)
                .is_empty()
        {
            longest = self.longest_hit();
        }

        let alignment = layout.alignment(anchor) as usize;
        let lengths = (1..=longest / alignment).rev().map(move |n| n * alignment);
        let has_inner = layout.anchor.is_some();
        let mut markers = PromptMarkers::new(self.keyed_prompt(), anchor, has_inner, scratch);
        let with_holders = lengths.map(move |length| (length, markers.tied_before(&group, length)));
        Some(with_holders.filter(|(_, tied)| !tied.is_empty()))
    }

    /// An engine that computes its window again announces no group for it, and takes no hit that lies
    /// within that window.
    fn replayed_hits(
        &self,
        found: &[HolderMatch<'_>],
        ends: &HashMap<Holder, usize>,
    ) -> HashMap<Holder, usize> {
        let space = &self.plan.space;
        let Some(window) = self
            .source
            .library
            .replayed_window(&self.source.target.model)
        else {
            return HashMap::new();
        };

        let is_within = |found: &&HolderMatch<'_>| {
            reused_blocks(&found.full, ends) * space.block_size as usize <= window as usize
        };
        found
            .iter()
            .filter(is_within)
            .map(|found| (found.holder, 0))
            .collect()
    }

    /// A route says nothing about what groups will hold, so routed holders get 0 tokens in `hits`.
    fn by_layout(
        &self,
        found: &[HolderMatch<'_>],
        ends: &HashMap<Holder, usize>,
        hits: &mut HashMap<Holder, usize>,
    ) -> ByLayout {
        let directory = self.query.content.directory();
        let model = &self.plan.space.model;
        let mut by_layout = ByLayout::new();
        if !directory.is_hybrid(model) {
            return by_layout;
        }

        let matched = found.iter().map(|found| found.full);
        for full in matched.chain(self.unmatched(&directory, found)) {
            let Some((known, source)) = directory.holder(full.holder) else {
                continue;
            };
            let layout = known.layout(model);

            if is_route_to_hybrid_engine(known, source, model) {
                hits.insert(full.holder, 0);
            } else if let Some(layout) = layout.filter(|layout| self.applies(layout, &full)) {
                let blocks = reused_blocks(&full, ends);
                let key = (Arc::clone(layout), has_inner_markers(known, layout));
                by_layout
                    .entry(key)
                    .or_default()
                    .push((full.holder, blocks));
            }
        }
        by_layout
    }

    /// Empty matches for the holders without the first block, if the model has hits without it.
    fn unmatched(&self, directory: &PublisherDirectory, found: &[HolderMatch<'_>]) -> Vec<Match> {
        let needs_no_block =
            |layout: &Arc<CacheLayout>| layout.anchor == Some(0) || layout.has(GroupNeeds::Tail);
        if !directory
            .layouts(&self.plan.space.model)
            .any(needs_no_block)
        {
            return Vec::new();
        }

        let mut holders: Vec<Holder> = match &self.query.filter {
            Some(filter) => filter.iter().copied().collect(),
            None => directory
                .publishers()
                .filter_map(|known| known.holder)
                .collect(),
        };
        let matched: HashSet<_> = found.iter().map(|found| found.holder).collect();
        holders.retain(|holder| !matched.contains(holder));
        holders
            .into_iter()
            .map(|holder| Match::on_gpu(holder, 0))
            .collect()
    }

    /// Whether the plan has the layout's blocks, and not an offload tier's chunks, which have no markers.
    fn applies(&self, layout: &CacheLayout, full: &Match) -> bool {
        let size = self.plan.space.block_size;
        let is_group_size = layout.known_groups().any(|group| group.block_size == size);
        match layout.anchor {
            Some(0) => is_group_size && full.blocks == 0,
            Some(anchor) => anchor == size,
            None => is_group_size || (size > 0 && full.fastest_on(Medium::Gpu) > 0),
        }
    }

    /// Events do not carry the size of a chunk.
    fn configured(&self, mut group: LayoutGroup) -> LayoutGroup {
        if let GroupNeeds::Chunk(tokens) = &mut group.needs
            && let Some(configured) = self
                .source
                .library
                .attention_chunk_size(&self.source.target.model)
        {
            *tokens = configured;
        }
        group
    }

    /// The most tokens that any engine would reuse from its GPU.
    fn longest_hit(&self) -> usize {
        let space = &self.plan.space;
        let keyed = match self.source.prepared {
            _ if self.reuse.bypasses_cache => 0,
            PreparedPrompt::Tokens(prompt) => prompt
                .text
                .ids()
                .len()
                .saturating_sub(space.lookahead().into()),
            PreparedPrompt::Keys(_) => usize::MAX,
        };

        let reusable = self.source.prepared.reusable_tokens().unwrap_or(u32::MAX);
        let before_next_block =
            ((self.keys.len() + 1) * space.block_size as usize).saturating_sub(1);
        keyed.min(reusable as usize).min(before_next_block)
    }

    fn keyed_prompt(&self) -> KeyedPrompt<'_> {
        KeyedPrompt {
            query: self.query,
            plan: self.plan,
            source: self.source,
            keys: self.keys,
        }
    }
}

/// `model` must be hybrid. An engine without events is taken to have groups, like the others.
pub(super) fn is_route_to_hybrid_engine(
    known: &KnownPublisher,
    source: Source,
    model: &str,
) -> bool {
    source != Source::Confirmed && (known.layout(model).is_some() || known.is_routed_only())
}

/// Whether every hit needs the group's block at its end. Chunked attention needs none where a chunk ends.
fn ends_every_hit(group: &LayoutGroup) -> bool {
    matches!(group.needs, GroupNeeds::State | GroupNeeds::Window(_))
}

fn reused_blocks(full: &Match, ends: &HashMap<Holder, usize>) -> usize {
    ends.get(&full.holder)
        .copied()
        .unwrap_or(full.blocks as usize)
}

/// After missed events, inner markers are learned only by the engine's hashes. Without these, a window
/// is judged by its blocks that end with the index's.
fn has_inner_markers(known: &KnownPublisher, layout: &CacheLayout) -> bool {
    let is_exact = known
        .status
        .as_ref()
        .is_some_and(|status| status.cursor.trust == Trust::Exact);
    let can_learn = known
        .learning
        .is_some_and(|learning| learning.has_proven_hashes);
    layout
        .anchor
        .is_some_and(|anchor| anchor == 0 || is_exact || can_learn)
}

/// The search among the holders of one layout.
struct HitSearch<'a> {
    markers: PromptMarkers<'a>,
    groups: Vec<LayoutGroup>,
    /// 0 if the holders have no blocks.
    anchor: usize,
    alignment: usize,
}

impl HitSearch<'_> {
    /// What the groups of full attention allow, each within the bound of the one before.
    fn upper_bounds(
        &mut self,
        holders: Vec<(Holder, usize)>,
        longest: usize,
        drops_last: bool,
    ) -> ByLength {
        let has_tails = !drops_last
            && self
                .groups
                .iter()
                .any(|group| group.needs == GroupNeeds::Tail);
        let most_blocks = holders.iter().map(|(_, blocks)| *blocks).max().unwrap_or(0);

        let mut bounds = ByLength::new();
        for (holder, blocks) in holders {
            let held = blocks * self.anchor;
            let mut bound = if has_tails || self.anchor == 0 {
                longest.max(held)
            } else {
                held
            };

            for group in &self.groups {
                let (in_group, size) = match group.needs {
                    // No prompt has filled the first block yet, so its size is unknown.
                    GroupNeeds::Tail if self.anchor == 0 => (0, usize::MAX),
                    GroupNeeds::Tail => (held, self.anchor),
                    GroupNeeds::Prefix => {
                        let within = (most_blocks + 1) * self.anchor + group.block_size as usize;
                        (
                            self.markers.prefix(group, within, holder),
                            group.block_size as usize,
                        )
                    }
                    _ => continue,
                };

                let whole = in_group.min(bound / size * size);
                let next_block = whole..bound.min(whole + size - 1);
                bound = self
                    .markers
                    .last_tail(group, next_block, holder)
                    .unwrap_or(whole);
            }
            bounds
                .entry(bound - bound % self.alignment)
                .or_default()
                .push(holder);
        }
        bounds
    }

    /// Tries the longest length first, because a holder that fails is tried with a shorter one.
    fn settle(&mut self, mut by_length: ByLength) -> Vec<(Holder, usize)> {
        let mut hits = Vec::new();
        while let Some((length, mut holders)) = by_length.pop_last() {
            let aligned = |tokens: usize| tokens - tokens % self.alignment;

            for group in &self.groups {
                let size = group.block_size as usize;
                let needed = match group.needs {
                    GroupNeeds::State => length.min(1),
                    GroupNeeds::Window(_) | GroupNeeds::Chunk(_) => {
                        group.needs.blocks(length / size, group.block_size).len()
                    }
                    GroupNeeds::Prefix | GroupNeeds::Tail | GroupNeeds::Unknown => 0,
                };
                if needed == 0 || holders.is_empty() {
                    continue;
                }

                let held = self.markers.held_before(group, length, needed);
                if held.is_empty() {
                    // Most lengths fail like this, at a cost that does not grow with the holders.
                    let waiting = by_length.last_key_value().map_or(0, |(length, _)| *length);
                    let mut next = aligned(length - 1);
                    while next > waiting
                        && ends_every_hit(group)
                        && self.markers.tied_before(group, next).is_empty()
                    {
                        next -= self.alignment;
                    }

                    let shorter = by_length.entry(next).or_default();
                    std::mem::swap(shorter, &mut holders);
                    shorter.append(&mut holders);
                }
                holders.retain(|holder| {
                    let held = held.get(holder).copied().unwrap_or(0);
                    if held < needed {
                        let before_missing = aligned(length - held * size - 1);
                        by_length.entry(before_missing).or_default().push(*holder);
                    }
                    held >= needed
                });
            }
            hits.extend(holders.into_iter().map(|holder| (holder, length)));
        }
        hits
    }
}
