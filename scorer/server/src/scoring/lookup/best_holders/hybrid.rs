//! The best holders of a hybrid model.
//!
//! Finding a hit takes time for each holder, and thousands may hold a system prompt. So hits are first found
//! for a sample: the holders with the most attention blocks, and those with the last state or window. These
//! two draws also bound the ratings of all other holders, as in Fagin's threshold algorithm. Only if the
//! sample falls short of that bound are the hits of all holders found.

use proto_model::Medium;
use scorer_index::{HolderFilter, TiedHolders};
use scorer_replica::KnownPublisher;

use super::draw::{DrawnHolder, HolderDraw};
use super::{BestHolderSelector, MatchRating};
use crate::scoring::keys::{BlockKeyScheme, PromptKeySource};
use crate::scoring::lookup::index_query::{HolderMatch, IndexQuery};
use crate::scoring::lookup::layout::LayoutLookup;
use crate::scoring::lookup::matches::{LookupBuffers, add_matches};
use crate::scoring::lookup::reuse::ReuseLimits;

/// Up to so many engines with one group are all in the sample, such as a canary or engines that have just
/// started.
const SAMPLED_WITH_ONE_GROUP_MAX: usize = 32;

struct HolderSample {
    holders: HolderFilter,
    /// No other holder has a longer hit, or a higher worth.
    bound: MatchRating,
}

impl BestHolderSelector<'_> {
    /// As [`Self::add`]. `workspace` has the plan's keys.
    pub(in crate::scoring::lookup) fn add_hybrid(
        &mut self,
        named: &IndexQuery<'_>,
        plan: &BlockKeyScheme,
        source: &PromptKeySource<'_>,
        workspace: &mut LookupBuffers,
    ) {
        let mut matches = Vec::new();

        if let Some(HolderSample { holders, bound }) = self.sample(named, plan, source, workspace) {
            let found_before = self.found.len();
            add_matches(&named.among(holders), plan, source, workspace, &mut matches);
            let reached = self.keep_best_of(named, &matches);
            if reached.hit >= bound.hit && reached.worth >= bound.worth {
                return;
            }

            self.found.truncate(found_before);
            matches.clear();
        }

        add_matches(&named.among_all(), plan, source, workspace, &mut matches);
        self.keep_best_of(named, &matches);
    }

    /// `None` if some holders have no attention blocks by which they could be drawn.
    fn sample(
        &mut self,
        named: &IndexQuery<'_>,
        plan: &BlockKeyScheme,
        source: &PromptKeySource<'_>,
        LookupBuffers { keys, scratch }: &mut LookupBuffers,
    ) -> Option<HolderSample> {
        let model = &plan.space.model;
        let index = named.content.index();
        let directory = named.content.directory();
        if directory.has_markers_only(model) {
            return None;
        }

        let query = self.query;
        let rendering = self.rendering;
        let new_draw =
            || HolderDraw::new(query, rendering, index, &directory).of_hybrid_model(model);
        let mut holders = named.filter.clone().unwrap_or_default();

        let ties: Vec<_> = index.lookup_ties(keys, scratch).collect();
        let block_size = plan.space.block_size;
        let rate = |(found, tied): &(_, _)| (self.rate(found, block_size, false), *tied);
        let mut runs: Vec<_> = ties.iter().map(rate).collect();
        let mut by_attention = new_draw();
        by_attention.take_best(&mut runs, MatchRating::by_worth, &mut self.ties);

        // What the holders may have that were not drawn.
        let attention = by_attention.cutoff().unwrap_or_default().worth;
        let remaining = ties.into_iter().map(|(found, _)| found);
        let remaining: Vec<_> = remaining
            .filter(|found| self.weighted_tokens(found, block_size) <= attention)
            .collect();

        // Engines with one group can reuse all their blocks.
        let mut hit: f64 = 0.0;
        let with_one_group = directory.publishers_without_layout(model);
        let with_one_group: Vec<_> = with_one_group
            .take(SAMPLED_WITH_ONE_GROUP_MAX + 1)
            .collect();
        if with_one_group.len() > SAMPLED_WITH_ONE_GROUP_MAX {
            hit = attention;
        } else {
            holders.extend(with_one_group.into_iter().flat_map(KnownPublisher::holders));
        }

        let lookup = LayoutLookup {
            query: &named.among_all(),
            plan,
            source,
            keys,
            reuse: ReuseLimits::of(source, plan, keys),
        };
        let mut longest_common_state: f64 = 0.0;
        for layout in directory.layouts(model) {
            let Some(possible_hits) = lookup.possible_hits(layout, &remaining, scratch) else {
                hit = hit.max(attention);
                continue;
            };

            let mut by_state = new_draw();
            let state = self.draw_by_state(&mut by_state, possible_hits);
            holders.extend(by_state.holders().map(|drawn| drawn.holder));
            longest_common_state = longest_common_state.max(state);

            let longest_tail = block_size.saturating_sub(layout.alignment(block_size));
            hit = hit.max(state.min(attention + self.weights.gpu * f64::from(longest_tail)));
        }

        // Holders at the cutoff are needless if enough others have a state after as many blocks.
        let needless_max = longest_common_state.min(attention);
        let needed = by_attention.holders();
        let needed = needed.filter(|drawn| drawn.rating.worth > needless_max);
        holders.extend(needed.map(|drawn| drawn.holder));

        let bound = MatchRating::of(hit, attention);
        Some(HolderSample { holders, bound })
    }

    /// Returns the most weighted tokens that a holder may reuse if it was not drawn.
    fn draw_by_state(
        &mut self,
        draw: &mut HolderDraw<'_>,
        possible_hits: impl Iterator<Item = (usize, Vec<TiedHolders>)>,
    ) -> f64 {
        let weights = Medium::ALL.map(|medium| self.weights.get(medium));
        let weight_max = weights.into_iter().fold(0.0, f64::max);

        for (tokens, tied) in possible_hits {
            let rating = MatchRating::of(weight_max * tokens as f64, 0.0);
            let mut runs: Vec<_> = tied.into_iter().map(|tied| (rating, tied)).collect();
            draw.take_best(&mut runs, MatchRating::by_hit, &mut self.ties);
            if let Some(cutoff) = draw.cutoff() {
                return cutoff.hit;
            }
        }
        0.0
    }

    /// Takes the best of these matches by their worth, and the best by their hits. Returns the worth and the
    /// hit that a further holder would have to exceed.
    fn keep_best_of(&mut self, named: &IndexQuery<'_>, matches: &[HolderMatch<'_>]) -> MatchRating {
        // Matches come in no fixed order, and a seed must draw the same holders in every call.
        let rate = |found: &HolderMatch<'_>| (self.rate_hybrid(found, named), found.holder);
        let mut rated: Vec<_> = matches.iter().map(rate).collect();
        rated.sort_unstable_by_key(|(rating, holder)| (!rating.is_named, holder.0));

        let run = |(rating, holder)| (rating, TiedHolders::one(holder));
        let mut runs: Vec<_> = rated.into_iter().map(run).collect();

        let index = named.content.index();
        let directory = named.content.directory();
        let mut by_worth = HolderDraw::new(self.query, self.rendering, index, &directory);
        by_worth.take_best(&mut runs, MatchRating::by_worth, &mut self.ties);
        self.keep(&by_worth);
        let reached = by_worth.cutoff().unwrap_or_default();

        let is_all_hit = |drawn: &DrawnHolder<'_>| drawn.rating.hit == drawn.rating.worth;
        if by_worth.holders().all(is_all_hit) {
            return reached;
        }

        runs.retain(|(rating, _)| rating.hit > 0.0);
        let mut by_hit = HolderDraw::new(self.query, self.rendering, index, &directory);
        by_hit.take_best(&mut runs, MatchRating::by_hit, &mut self.ties);
        self.keep(&by_hit);
        MatchRating {
            hit: by_hit.cutoff().unwrap_or_default().hit,
            ..reached
        }
    }

    fn rate_hybrid(&self, found: &HolderMatch<'_>, named: &IndexQuery<'_>) -> MatchRating {
        let tokens = |blocks| self.weighted_tokens(blocks, found.space.block_size);
        let hit = tokens(&found.full) + self.weights.gpu * f64::from(found.tail_tokens);
        let attention = found.attention.as_ref().map_or(0.0, tokens);

        let named = named.filter.as_ref();
        MatchRating {
            blocks: found.full.blocks,
            is_named: named.is_some_and(|named| named.contains(&found.holder)),
            ..MatchRating::of(hit, attention)
        }
    }
}
