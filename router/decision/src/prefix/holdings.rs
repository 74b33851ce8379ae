//! A score response, indexed by endpoint address.

use hashbrown::HashMap;
use pool_monitor::EngineId;
use proto_api::v1;
use smallvec::SmallVec;

use crate::SubsetEntry;
use crate::memory::Placement;

/// The matches of one prompt, by tokens or by text.
#[derive(Debug, Default)]
pub(crate) struct Holdings {
    scores: Vec<v1::EndpointScore>,
    /// Indexes in `scores`, one for each rank.
    by_address: HashMap<SubsetEntry, SmallVec<usize, 2>>,
    /// The prompt's keys, one list for each block size and profile.
    keys: Vec<v1::RouteKeys>,
    /// Empty where all engines make the same tokens of the prompt.
    renderings: Vec<v1::PromptRendering>,
    /// Indexes in `renderings`.
    rendering_by_address: HashMap<SubsetEntry, usize>,
}

impl Holdings {
    /// Ignores scores whose endpoint is not an IP address: requests cannot be routed to a name.
    pub(super) fn new(scores: Vec<v1::EndpointScore>, keys: Vec<v1::RouteKeys>) -> Self {
        let mut by_address = HashMap::<_, SmallVec<_, _>>::with_capacity(scores.len());
        for (index, score) in scores.iter().enumerate() {
            if let Some(address) = SubsetEntry::parse(&score.address) {
                by_address.entry(address).or_default().push(index);
            }
        }

        Self {
            scores,
            by_address,
            keys,
            ..Self::default()
        }
    }

    pub(super) fn with_renderings(mut self, renderings: Vec<v1::PromptRendering>) -> Self {
        for (index, rendering) in renderings.iter().enumerate() {
            let addresses = rendering
                .addresses
                .iter()
                .filter_map(|address| SubsetEntry::parse(address));
            self.rendering_by_address
                .extend(addresses.map(|address| (address, index)));
        }
        self.renderings = renderings;
        self
    }

    /// The prompt as this engine renders it, if engines differ in that.
    pub(super) fn rendering(&self, engine: EngineId) -> Option<&v1::PromptRendering> {
        let mut exact_first = SubsetEntry::covering(engine.address).into_iter().rev();
        let index = exact_first.find_map(|address| self.rendering_by_address.get(&address))?;
        self.renderings.get(*index)
    }

    /// A prompt that is shorter than a block has none.
    pub(crate) fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    /// The prompt's keys in an endpoint's rendering, block size and profile. An endpoint without a
    /// score is taken to be like the others, if those are alike.
    pub(crate) fn keys(&self, placement: Placement) -> Option<&v1::RouteKeys> {
        let (profile, block_size) = match (self.of(placement), &self.keys[..]) {
            (Some(score), _) => (score.profile, score.block_size),
            (None, [only]) => (only.profile, only.block_size),
            (None, _) => return None,
        };
        self.key_lists(placement.engine)
            .find(|list| list.profile == profile && list.block_size == block_size)
    }

    /// Whether two engines make the same first `tokens` of the prompt, in blocks of this size.
    pub(crate) fn render_alike(
        &self,
        engines: [EngineId; 2],
        tokens: u32,
        block_size: u32,
    ) -> bool {
        let last_block = (tokens / block_size.max(1)).saturating_sub(1) as usize;
        let [one, other] = engines.map(|engine| {
            let list = self
                .key_lists(engine)
                .find(|list| list.block_size == block_size)?;
            list.keys.get(last_block)
        });
        one == other
    }

    /// The first list of each format is the engine's.
    fn key_lists(&self, engine: EngineId) -> impl Iterator<Item = &v1::RouteKeys> {
        let own = self
            .rendering(engine)
            .into_iter()
            .flat_map(|rendering| &rendering.route_keys);
        own.chain(&self.keys)
    }

    /// The scores of an engine. They have the index's name for it, not the pool's: engines often name
    /// themselves without a port.
    pub(crate) fn scores(&self, engine: EngineId) -> impl Iterator<Item = &v1::EndpointScore> {
        // The index cannot tell engines apart that share an address and differ in their URL.
        let is_indexed = engine.url == 0;
        let addresses = is_indexed.then(|| SubsetEntry::covering(engine.address));

        addresses
            .into_iter()
            .flatten()
            .filter_map(|address| self.by_address.get(&address))
            .flatten()
            .map(|index| &self.scores[*index])
    }

    /// The match with the most blocks, then the best score, then the most attention blocks, then the lowest
    /// rank.
    pub(crate) fn of(&self, placement: Placement) -> Option<&v1::EndpointScore> {
        self.scores(placement.engine)
            .filter(|score| placement.rank.is_none_or(|rank| score.rank == rank))
            .max_by(|one, other| {
                one.matched_blocks
                    .cmp(&other.matched_blocks)
                    .then(one.score.total_cmp(&other.score))
                    .then(one.matched_tokens.cmp(&other.matched_tokens))
                    .then(other.rank.cmp(&one.rank))
            })
    }

    /// The data-parallel ranks that the index knows of an engine, in order.
    pub(crate) fn ranks(&self, engine: EngineId) -> SmallVec<u32, 8> {
        let mut ranks: SmallVec<_, _> = self.scores(engine).map(|score| score.rank).collect();
        ranks.sort_unstable();
        ranks.dedup();
        ranks
    }

    /// Whether the engine will choose among several ranks itself.
    pub(crate) fn is_rank_unknown(&self, placement: Placement) -> bool {
        placement.rank.is_none() && self.ranks(placement.engine).len() > 1
    }

    /// The block sizes that engines announce.
    pub(super) fn block_sizes(&self) -> impl Iterator<Item = u32> {
        self.scores
            .iter()
            .map(|score| score.block_size)
            .filter(|size| *size > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn score(address: &str, rank: u32, matched_blocks: u32) -> v1::EndpointScore {
        v1::EndpointScore {
            address: address.to_owned(),
            rank,
            matched_blocks,
            block_size: 16,
            ..Default::default()
        }
    }

    fn best(holdings: &Holdings, address: &str) -> Option<(u32, u32, Option<u32>)> {
        let engine = pool_monitor::Engine::at(address.parse().unwrap()).id;
        let (score, ranks) = (
            holdings.of(Placement::whole(engine))?,
            holdings.ranks(engine),
        );
        Some((
            score.matched_blocks,
            score.rank,
            (ranks.len() > 1).then(|| ranks[0]),
        ))
    }

    #[test]
    fn prefix_match_of_an_address_is_that_of_its_best_rank() {
        let scores = vec![
            score("10.0.0.1:80", 0, 1),
            score("10.0.0.1:80", 2, 5),
            score("10.0.0.1:80", 1, 5),
            score("10.0.0.2", 0, 3),
            score("10.0.0.2:81", 0, 4),
            score("[fd00::1]:80", 0, 6),
            score("pod-1:80", 0, 9),
        ];

        let holdings = Holdings::new(scores, Vec::new());

        assert_eq!(best(&holdings, "10.0.0.1:80"), Some((5, 1, Some(0))));
        assert_eq!(best(&holdings, "10.0.0.1:81"), None);
        assert_eq!(best(&holdings, "10.0.0.2:80"), Some((3, 0, None)));
        assert_eq!(best(&holdings, "10.0.0.2:81"), Some((4, 0, None)));
        assert_eq!(best(&holdings, "[fd00::1]:80"), Some((6, 0, None)));
        assert_eq!(best(&holdings, "10.0.0.3:80"), None);
    }
}
