//! The best holders of a hybrid model.
//!
//! Finding a hit takes time for each holder, and thousands may hold a system prompt. So hits are first found
//! for a sample: the holders with the most attention blocks, and those with the last state or window. These
//! two draws also bound the ratings of all other holders, as in Fagin's threshold algorithm. Only if the
//! sample falls short of that bound are the hits of all holders found.

use proto_model::Medium;
use scorer_index::{HolderFilter, TiedHolders};

use super::draw::HolderDraw;
use super::{BestHolderSelector, MatchRating};
use crate::scoring::keys::{BlockKeyScheme, PromptKeySource};
use crate::scoring::lookup::index_query::{HolderMatch, IndexQuery};
use crate::scoring::lookup::layout::LayoutLookup;
use crate::scoring::lookup::matches::{LookupBuffers, add_matches};
use crate::scoring::lookup::reuse::ReuseLimits;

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
            let reached = self.add_matches(named, &matches);
            if reached.hit >= bound.hit && reached.worth >= bound.worth {
                return;
            }

            self.found.truncate(found_before);
            matches.clear();
        }

        add_matches(&named.among_all(), plan, source, workspace, &mut matches);
        self.add_matches(named, &matches);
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

        let rate = |(found, tied)| (self.rate(&found, plan.space.block_size, false), tied);
        let mut runs: Vec<_> = index.lookup_ties(keys, scratch).map(rate).collect();
        let mut by_attention = new_draw();
        by_attention.take_best(&mut runs, MatchRating::by_worth, &mut self.ties);
        holders.extend(by_attention.holders());

        // What the remaining holders may have. More blocks on a slower medium can be worth less.
        let attention = by_attention.last_of_full().unwrap_or_default().worth;
        let remaining = runs.iter().filter(|(rating, _)| rating.worth <= attention);
        let blocks = remaining.map(|(rating, _)| rating.blocks).max();

        let lookup = LayoutLookup {
            query: &named.among_all(),
            plan,
            source,
            keys,
            reuse: ReuseLimits::of(source, plan, keys),
        };
        let weights = Medium::ALL.map(|medium| self.weights.get(medium));
        let weight_max = weights.into_iter().fold(0.0, f64::max);

        let mut hit: f64 = 0.0;
        if directory.has_publisher_without_layout(model) {
            hit = attention;
        }
        for layout in directory.layouts(model) {
            let Some(possible_hits) = lookup.possible_hits(layout, blocks.unwrap_or(0), scratch)
            else {
                hit = hit.max(attention);
                continue;
            };

            let mut by_state = new_draw();
            for (tokens, tied) in possible_hits {
                let rating = MatchRating::of(weight_max * tokens as f64, 0.0);
                let mut runs: Vec<_> = tied.into_iter().map(|tied| (rating, tied)).collect();
                by_state.take_best(&mut runs, MatchRating::by_hit, &mut self.ties);
                if by_state.last_of_full().is_some() {
                    hit = hit.max(rating.hit);
                    break;
                }
            }
            holders.extend(by_state.holders());
        }

        let bound = MatchRating::of(hit, attention);
        Some(HolderSample { holders, bound })
    }

    /// Takes the best of these matches by their worth, and the best by their hits. Returns the worth and the
    /// hit that a further holder would have to exceed.
    fn add_matches(&mut self, named: &IndexQuery<'_>, matches: &[HolderMatch<'_>]) -> MatchRating {
        let run = |found: &HolderMatch<'_>| {
            (
                self.rate_hybrid(found, named),
                TiedHolders::one(found.holder),
            )
        };
        let mut runs: Vec<_> = matches.iter().map(run).collect();
        runs.sort_by_key(|(rating, _)| !rating.is_named);

        let directory = named.content.directory();
        let [by_worth, by_hit] = [MatchRating::by_worth, MatchRating::by_hit].map(|order| {
            let index = named.content.index();
            let mut draw = HolderDraw::new(self.query, self.rendering, index, &directory);
            draw.take_best(&mut runs, order, &mut self.ties);
            self.keep(&draw);
            draw.last_of_full().unwrap_or_default()
        });

        MatchRating {
            hit: by_hit.hit,
            ..by_worth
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
