//! The endpoints that hold the most of a prompt, for a query with `best_holders`. They are chosen
//! before any score is made, and then count as candidates. Among equals the query's own candidates come
//! first, because every further endpoint costs scorer and caller time.
//!
//! With a hybrid model, attention blocks after the hit count too. The best hit is always among the chosen.

mod draw;
mod hybrid;

use std::cmp::Ordering;

use hashbrown::HashSet;
use proto_api::{Candidate, ScoreQuery};
use proto_model::{ATTENTION_ONLY_WEIGHT, BlockKey, Endpoint, Medium};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use scorer_index::{Match, Scratch, TiedHolders};

use super::index_query::IndexQuery;
use crate::candidates::CandidateSet;
use crate::engines::Rendering;
use crate::settings::Weights;
use crate::view::IndexReadView;
use draw::HolderDraw;

pub(crate) struct BestHolderSelector<'a> {
    query: &'a ScoreQuery,
    /// If it is set, only its engines are drawn.
    rendering: Option<&'a Rendering>,
    weights: Weights,
    ties: SmallRng,
    /// From each draw, one endpoint more than was asked for.
    found: Vec<RankedHolder>,
}

struct RankedHolder {
    rating: MatchRating,
    /// Orders the remaining ties at random.
    tie: u32,
    endpoint: Endpoint,
}

/// What holders with equal matches have in common.
#[derive(Clone, Copy, Default, PartialEq)]
struct MatchRating {
    /// Matched tokens, weighted by medium. With a hybrid model they end at the hit.
    hit: f64,
    /// `hit`, plus the worth of the attention blocks that follow it.
    worth: f64,
    blocks: u32,
    /// Whether the holders belong to the query's own candidates.
    is_named: bool,
}

/// One of the two orders of ratings, best first. They differ only with a hybrid model.
type Order = fn(&MatchRating, &MatchRating) -> Ordering;

pub(crate) struct BestCandidates {
    /// The query's candidates, followed by the best holders that they lack.
    pub(crate) candidates: Vec<Candidate>,
    /// The matched blocks of the best hit that is left out.
    pub(crate) unlisted_blocks: u32,
}

/// A query without a seed gets a random one. Otherwise all requests for a popular prefix would get the
/// same endpoints.
pub(crate) fn tie_seed(query: &ScoreQuery) -> u64 {
    match query.seed {
        0 => rand::random(),
        seed => seed,
    }
}

impl<'a> BestHolderSelector<'a> {
    /// `None` if the query does not ask for them.
    pub(crate) fn new(
        query: &'a ScoreQuery,
        rendering: Option<&'a Rendering>,
        weights: &Weights,
    ) -> Option<Self> {
        (query.best_holders > 0).then(|| Self {
            query,
            rendering,
            weights: weights.overridden(&query.weights),
            ties: SmallRng::seed_from_u64(tie_seed(query)),
            found: Vec::new(),
        })
    }

    /// For each store, the holders of the query's own candidates.
    pub(crate) fn named<'v>(&self, view: &'v IndexReadView) -> Vec<IndexQuery<'v>> {
        let named = CandidateSet::new(&self.query.candidates);
        IndexQuery::of_all(view, &named, |known| {
            [known.holder, known.speculative, known.estimated]
        })
    }

    /// Takes the best holders in one store. Only those that are drawn are looked up in the directory.
    pub(crate) fn add(
        &mut self,
        IndexQuery { content, filter }: &IndexQuery<'_>,
        keys: &[BlockKey],
        block_size: u32,
        scratch: &mut Scratch,
    ) {
        let index = content.index();
        let mut runs = Vec::new();
        if filter.is_some() {
            let named = index.lookup(keys, scratch, filter.as_ref()).iter();
            runs.extend(named.map(|found| {
                (
                    self.rate(&found, block_size, true),
                    TiedHolders::one(found.holder),
                )
            }));
        }

        let ties = index.lookup_ties(keys, scratch);
        runs.extend(ties.map(|(found, holders)| (self.rate(&found, block_size, false), holders)));

        let directory = content.directory();
        let mut draw = HolderDraw::new(self.query, self.rendering, index, &directory);
        draw.take_best(&mut runs, MatchRating::by_worth, &mut self.ties);
        self.keep(&draw);
    }

    fn rate(&self, found: &Match, block_size: u32, is_named: bool) -> MatchRating {
        let tokens = self.weighted_tokens(found, block_size);
        MatchRating {
            blocks: found.blocks,
            is_named,
            ..MatchRating::of(tokens, tokens)
        }
    }

    fn weighted_tokens(&self, found: &Match, block_size: u32) -> f64 {
        let weighted = |medium| self.weights.get(medium) * f64::from(found.fastest_on(medium));
        let weighted_blocks: f64 = Medium::ALL.into_iter().map(weighted).sum();
        weighted_blocks * f64::from(block_size)
    }

    fn keep(&mut self, draw: &HolderDraw<'_>) {
        let ranked = draw.best_of_each_endpoint().map(|drawn| RankedHolder {
            rating: drawn.rating,
            tie: self.ties.random(),
            endpoint: drawn.endpoint.clone(),
        });
        self.found.extend(ranked);
    }

    pub(crate) fn into_candidates(mut self) -> BestCandidates {
        self.found
            .sort_by(|a, b| a.compare(b, MatchRating::by_worth));
        let by_hit = |a: &&RankedHolder, b: &&RankedHolder| a.compare(b, MatchRating::by_hit);
        let best_hit = self.found.iter().min_by(by_hit);

        let mut candidates = self.query.candidates.clone();
        // A holder that the query names is not added again, unless its other ranks would be missing.
        let names_ranks = candidates.iter().any(|named| named.rank().is_some());
        // An endpoint may have been drawn several times.
        let mut listed = HashSet::with_capacity(self.found.len());
        for holding in best_hit.into_iter().chain(&self.found) {
            if listed.len() < self.query.best_holders
                && listed.insert(&holding.endpoint)
                && (!holding.rating.is_named || names_ranks)
            {
                candidates.push(Candidate::from(holding.endpoint.clone()));
            }
        }

        candidates.extend_from_slice(&self.query.further_holders);

        let unlisted = self.found.iter();
        let unlisted = unlisted.filter(|holding| !listed.contains(&holding.endpoint));
        BestCandidates {
            candidates,
            unlisted_blocks: unlisted.min_by(by_hit).map_or(0, |next| next.rating.blocks),
        }
    }
}

impl RankedHolder {
    fn compare(&self, other: &Self, order: Order) -> Ordering {
        order(&self.rating, &other.rating)
            .then(other.rating.is_named.cmp(&self.rating.is_named))
            .then(self.tie.cmp(&other.tie))
    }
}

impl MatchRating {
    /// Both are weighted tokens from the prompt's start.
    fn of(hit: f64, attention: f64) -> Self {
        Self {
            hit,
            worth: hit + ATTENTION_ONLY_WEIGHT * (attention - hit).max(0.0),
            ..Self::default()
        }
    }

    fn by_worth(&self, other: &Self) -> Ordering {
        other.worth.total_cmp(&self.worth)
    }

    fn by_hit(&self, other: &Self) -> Ordering {
        other.hit.total_cmp(&self.hit).then(self.by_worth(other))
    }
}
