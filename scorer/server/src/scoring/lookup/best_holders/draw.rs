//! Draws holders from the best runs of equal matches, at random among equals, until it has one endpoint more
//! than was asked for. A run can have thousands of holders, and only the drawn ones cost time.

use hashbrown::HashSet;
use proto_api::ScoreQuery;
use proto_model::{Endpoint, Holder};
use rand::RngExt;
use rand::rngs::SmallRng;
use scorer_index::{PrefixIndex, TiedHolders};
use scorer_replica::PublisherDirectory;

use super::{MatchRating, Order};
use crate::engines::Rendering;
use crate::scoring::lookup::layout::is_route_to_hybrid_engine;

pub(super) struct HolderDraw<'a> {
    best_holders: usize,
    rendering: Option<&'a Rendering>,
    index: &'a PrefixIndex,
    directory: &'a PublisherDirectory,
    hybrid_model: Option<&'a str>,
    endpoints: HashSet<&'a Endpoint>,
    drawn: Vec<DrawnHolder<'a>>,
}

pub(super) struct DrawnHolder<'a> {
    pub(super) holder: Holder,
    pub(super) rating: MatchRating,
    pub(super) endpoint: &'a Endpoint,
    is_first_of_endpoint: bool,
}

impl<'a> HolderDraw<'a> {
    /// With a `rendering`, only its engines are drawn.
    pub(super) fn new(
        query: &ScoreQuery,
        rendering: Option<&'a Rendering>,
        index: &'a PrefixIndex,
        directory: &'a PublisherDirectory,
    ) -> Self {
        let capacity = query.best_holders.min(directory.len()) + 1;
        Self {
            best_holders: query.best_holders,
            rendering,
            index,
            directory,
            hybrid_model: None,
            endpoints: HashSet::with_capacity(capacity),
            drawn: Vec::with_capacity(capacity),
        }
    }

    /// Passes over the routes to this model's hybrid engines, which promise no hit.
    pub(super) fn of_hybrid_model(self, model: &'a str) -> Self {
        Self {
            hybrid_model: Some(model),
            ..self
        }
    }

    /// Among equal runs, those of named holders must come first.
    pub(super) fn take_best(
        &mut self,
        runs: &mut [(MatchRating, TiedHolders)],
        order: Order,
        random: &mut SmallRng,
    ) {
        runs.sort_by(|(a, _), (b, _)| order(a, b).then(b.blocks.cmp(&a.blocks)));

        for equal in runs.chunk_by(|(a, _), (b, _)| a == b) {
            if self.cutoff().is_some() {
                return;
            }

            let (rating, _) = equal[0];
            let mut tied = EquallyRatedHolders::new(equal.iter().map(|(_, holders)| *holders));
            while self.cutoff().is_none()
                && let Some(holder) = tied.draw(self.index, random)
            {
                self.add(holder, rating);
            }
        }
    }

    /// The last rating if the draw is full. No holder that remains is better.
    pub(super) fn cutoff(&self) -> Option<MatchRating> {
        let last = self.drawn.last()?;
        (self.endpoints.len() > self.best_holders).then_some(last.rating)
    }

    pub(super) fn holders(&self) -> impl Iterator<Item = &DrawnHolder<'a>> {
        self.drawn.iter()
    }

    pub(super) fn best_of_each_endpoint(&self) -> impl Iterator<Item = &DrawnHolder<'a>> {
        self.drawn.iter().filter(|drawn| drawn.is_first_of_endpoint)
    }

    fn add(&mut self, holder: Holder, rating: MatchRating) {
        let Some((known, source)) = self.directory.holder(holder) else {
            return;
        };

        let endpoint = &known.name.endpoint;
        let is_covered = self
            .rendering
            .is_none_or(|rendering| rendering.covers(endpoint.address()));
        let promises_no_hit = self
            .hybrid_model
            .is_some_and(|model| is_route_to_hybrid_engine(known, source, model));
        if is_covered && !promises_no_hit && !endpoint.is_storage() {
            self.drawn.push(DrawnHolder {
                holder,
                rating,
                endpoint,
                is_first_of_endpoint: self.endpoints.insert(endpoint),
            });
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
