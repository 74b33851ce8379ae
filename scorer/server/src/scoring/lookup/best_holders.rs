//! The endpoints that hold the most of a prompt, for a query with `best_holders`. They are chosen
//! before any score is made, and then count as candidates. Among equals the query's own candidates come
//! first, because every further endpoint costs scorer and caller time.

use hashbrown::HashSet;
use proto_api::{Candidate, ScoreQuery};
use proto_model::{BlockKey, Endpoint, Holder, Medium};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use scorer_index::{Match, PrefixIndex, Scratch, TiedHolders};
use scorer_replica::ReplicaContent;

use super::index_query::{HolderMatch, IndexQuery};
use crate::candidates::CandidateSet;
use crate::engines::Rendering;
use crate::settings::Weights;
use crate::view::IndexReadView;

pub(crate) struct BestHolderSelector<'a> {
    query: &'a ScoreQuery,
    /// If it is set, only its engines are drawn.
    rendering: Option<&'a Rendering>,
    weights: Weights,
    ties: SmallRng,
    /// From each lookup, one endpoint more than was asked for.
    found: Vec<RankedHolder>,
}

struct RankedHolder {
    /// Matched tokens, weighted by medium.
    worth: f64,
    /// Whether it belongs to the query's own candidates, which come first among equal matches.
    is_named: bool,
    /// Orders the remaining ties at random.
    tie: u32,
    blocks: u32,
    endpoint: Endpoint,
}

/// What holders with equal matches have in common.
#[derive(Clone, Copy, PartialEq)]
struct MatchRating {
    worth: f64,
    blocks: u32,
    /// Whether the holders belong to the query's own candidates.
    is_named: bool,
}

pub(crate) struct BestCandidates {
    /// The query's candidates, followed by the best holders that they lack.
    pub(crate) candidates: Vec<Candidate>,
    /// The matched blocks of the next best holder.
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
        self.draw(runs, content);
    }

    /// As [`Self::add`], from the matches of all holders.
    pub(super) fn add_matches(&mut self, named: &IndexQuery<'_>, matches: &[HolderMatch<'_>]) {
        let mut runs = Vec::new();
        for found in matches {
            let is_named = named
                .filter
                .as_ref()
                .is_some_and(|filter| filter.contains(&found.holder));
            let rating = self.rate(&found.full, found.space.block_size, is_named);
            runs.push((rating, TiedHolders::one(found.holder)));
        }

        runs.sort_by_key(|(rating, _)| !rating.is_named);
        self.draw(runs, named.content);
    }

    fn rate(&self, found: &Match, block_size: u32, is_named: bool) -> MatchRating {
        let weighted = |medium| self.weights.get(medium) * f64::from(found.fastest_on(medium));
        let weighted_blocks: f64 = Medium::ALL.into_iter().map(weighted).sum();
        MatchRating {
            worth: weighted_blocks * f64::from(block_size),
            blocks: found.blocks,
            is_named,
        }
    }

    /// Takes endpoints from the best runs of holders, at random among equals, until there is one more
    /// than was asked for.
    fn draw(&mut self, mut runs: Vec<(MatchRating, TiedHolders)>, content: &ReplicaContent) {
        // The sort is stable, so the named ones stay first among equals.
        runs.sort_by(|(a, _), (b, _)| b.worth.total_cmp(&a.worth).then(b.blocks.cmp(&a.blocks)));

        let directory = content.directory();
        let mut listed = HashSet::with_capacity(self.query.best_holders.min(directory.len()) + 1);
        for equal in runs.chunk_by(|(a, _), (b, _)| a == b) {
            let (rating, _) = equal[0];
            let mut tied = EquallyRatedHolders::new(equal.iter().map(|(_, holders)| *holders));

            while let Some(holder) = tied.draw(content.index(), &mut self.ties) {
                if listed.len() > self.query.best_holders {
                    return;
                }
                if let Some((known, _)) = directory.holder(holder)
                    && self
                        .rendering
                        .is_none_or(|rendering| rendering.covers(known.name.endpoint.address()))
                    && !known.name.endpoint.is_storage()
                    && listed.insert(&known.name.endpoint)
                {
                    self.found.push(RankedHolder {
                        worth: rating.worth,
                        is_named: rating.is_named,
                        tie: self.ties.random(),
                        blocks: rating.blocks,
                        endpoint: known.name.endpoint.clone(),
                    });
                }
            }
        }
    }

    pub(crate) fn into_candidates(mut self) -> BestCandidates {
        self.found.sort_by(|a, b| {
            b.worth
                .total_cmp(&a.worth)
                .then(b.is_named.cmp(&a.is_named))
                .then(a.tie.cmp(&b.tie))
        });

        // An endpoint may have matched in several lookups.
        let mut listed = HashSet::with_capacity(self.found.len());
        let mut best = self
            .found
            .iter()
            .filter(|holding| listed.insert(&holding.endpoint));

        let mut candidates = self.query.candidates.clone();
        // A holder that the query names is not added again, unless its other ranks would be missing.
        let names_ranks = candidates.iter().any(|named| named.rank().is_some());
        for holding in best.by_ref().take(self.query.best_holders) {
            if !holding.is_named || names_ranks {
                candidates.push(Candidate::from(holding.endpoint.clone()));
            }
        }

        BestCandidates {
            candidates,
            unlisted_blocks: best.next().map_or(0, |next| next.blocks),
        }
    }
}

/// All holders with one rating that have not been drawn yet.
struct EquallyRatedHolders {
    groups: Vec<TiedHolders>,
    largest_group: usize,
}

impl EquallyRatedHolders {
    fn new(groups: impl Iterator<Item = TiedHolders>) -> Self {
        let groups: Vec<_> = groups.collect();
        let largest_group = groups.iter().map(TiedHolders::len).fold(1, usize::max);
        Self {
            groups,
            largest_group,
        }
    }

    /// A position that its group lacks is drawn again, so all holders have the same chance.
    fn draw(&mut self, index: &PrefixIndex, random: &mut SmallRng) -> Option<Holder> {
        while !self.groups.is_empty() {
            let number = random.random_range(0..self.groups.len());
            let position = random.random_range(0..self.largest_group);
            let group = &mut self.groups[number];

            if group.is_empty() {
                self.groups.swap_remove(number);
            } else if position < group.len()
                && let Some(holder) = index.take_tied(group, position)
            {
                return Some(holder);
            }
        }
        None
    }
}
