//! Blocks that pass between engines: those in an engine's host memory, which it serves to others, and
//! those in a tier that several engines read.

use std::ops::Range;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use proto_api::Candidate;
use proto_model::{BlockKey, Endpoint, Medium, Publisher, Rank};
use scorer_replica::{KnownPublisher, PublisherDirectory};

use super::answer::{BlockFormat, ScoredEndpoint, WeightsAndPromptLength};
use super::keys::{BlockKeyScheme, PromptKeySource};
use super::lookup::{IndexQuery, ReuseLimits};
use crate::candidates::CandidateSet;
use crate::settings::SharedTierSettings;
use crate::trust::EngineTrust;
use crate::view::Warnings;

#[derive(Debug)]
pub(crate) struct SharedTier {
    pub(super) medium: Medium,
    /// An empty list means all engines.
    engines: Vec<Candidate>,
}

impl SharedTier {
    /// `None` for invalid settings.
    pub(crate) fn new(settings: &SharedTierSettings) -> Option<Self> {
        let engines = settings.endpoints.iter().map(|name| name.parse().ok());
        Some(Self {
            medium: settings.medium.parse().ok()?,
            engines: engines.collect::<Option<_>>()?,
        })
    }

    pub(super) fn has(&self, publisher: &Publisher) -> bool {
        self.engines.is_empty() || self.engines.iter().any(|engine| engine.matches(publisher))
    }
}

/// Adds what the tiers hold to the scores of one store.
pub(crate) struct TierLookup<'a> {
    pub(crate) query: &'a IndexQuery<'a>,
    pub(crate) directory: &'a PublisherDirectory,
    pub(crate) source: &'a PromptKeySource<'a>,
    pub(crate) basis: &'a WeightsAndPromptLength<'a>,
    pub(crate) candidates: &'a CandidateSet<'a>,
    /// Candidates that count as readers even if the store does not know them. An engine sends no
    /// event before its first request.
    pub(crate) named: &'a [Candidate],
}

impl TierLookup<'_> {
    pub(crate) fn add(
        &self,
        plan: &BlockKeyScheme,
        shared: &[SharedTier],
        wants_servable: bool,
        scored_endpoints: &mut Vec<ScoredEndpoint>,
    ) {
        let mut keys = Vec::new();
        self.source.fill(plan, &mut Warnings::default(), &mut keys);
        if wants_servable {
            self.set_servable(plan, &keys, scored_endpoints);
        }

        for tier in shared {
            self.extend_by_tier(plan, tier, &keys, scored_endpoints);
        }
    }

    /// Lengthens the match of each of the tier's readers by the blocks that the tier has next.
    fn extend_by_tier(
        &self,
        plan: &BlockKeyScheme,
        tier: &SharedTier,
        keys: &[BlockKey],
        scored_endpoints: &mut Vec<ScoredEndpoint>,
    ) {
        let model = &plan.space.model;
        let is_writer = |holder| {
            self.directory.holder(holder).is_some_and(|(known, _)| {
                let is_in_tier = tier.has(&known.name) || known.name.endpoint.is_storage();
                is_in_tier && self.can_share(Some(known), model)
            })
        };
        let index = self.query.content.index();
        let ranges = index.ranges_on(keys, tier.medium, is_writer);

        // With the first block in the tier, even an engine that holds nothing has a match.
        if ranges.first().is_some_and(|first| first.start == 0) {
            self.add_readers(plan, tier, scored_endpoints);
        }

        let reuse = ReuseLimits::of(self.source, plan, keys);
        let format = BlockFormat::from(&*plan.space);
        for scored in scored_endpoints {
            let known = scored.slot.and_then(|slot| self.directory.in_slot(slot));
            let is_reader = tier.has(&scored.publisher) && self.can_share(known, model);
            if scored.format != Some(format) || !is_reader {
                continue;
            }

            let continues =
                |range: &&Range<u32>| (range.start..=range.end).contains(&scored.held.matched);
            if let Some(range) = ranges.iter().find(continues) {
                scored
                    .held
                    .extend(tier.medium, range.end, reuse.of_offloaded(range.end));
                self.basis.rate(scored);
            }
        }
    }

    /// An engine with several cache groups also needs their states, which a tier's events do not name. So
    /// where a model has such engines, only those share blocks that have been seen to have one group.
    fn can_share(&self, known: Option<&KnownPublisher>, model: &str) -> bool {
        let has_one_group = |known: &KnownPublisher| {
            let has_stored = !known.spaces.is_empty() && !known.name.endpoint.is_storage();
            has_stored && known.layout(model).is_none()
        };
        !self.directory.is_hybrid(model) || known.is_some_and(has_one_group)
    }

    /// Sets how many blocks each endpoint could serve as a P2P source.
    fn set_servable(
        &self,
        plan: &BlockKeyScheme,
        keys: &[BlockKey],
        scored_endpoints: &mut [ScoredEndpoint],
    ) {
        let index = self.query.content.index();
        let prefixes: HashMap<_, u32> = index
            .prefixes_on(keys, Medium::Cpu, self.query.filter.as_ref())
            .into_iter()
            .filter_map(|(holder, blocks)| {
                let (known, _) = self.directory.holder(holder)?;
                Some((&known.name, blocks))
            })
            .collect();

        let format = Some(BlockFormat::from(&*plan.space));
        for scored in scored_endpoints
            .iter_mut()
            .filter(|scored| scored.format == format)
        {
            let blocks = prefixes.get(&scored.publisher).copied().unwrap_or(0);
            scored.held.servable = scored.held.servable.max(blocks.min(scored.held.reusable));
        }
    }

    /// Adds an empty score for each reader of the tier that has none.
    fn add_readers(
        &self,
        plan: &BlockKeyScheme,
        tier: &SharedTier,
        scored_endpoints: &mut Vec<ScoredEndpoint>,
    ) {
        let model = &plan.space.model;
        let format = BlockFormat::from(&*plan.space);
        let listed: HashSet<_> = scored_endpoints
            .iter()
            .map(|scored| Arc::clone(&scored.publisher))
            .collect();
        let is_new_reader = |name: &Publisher| {
            tier.has(name) && !name.endpoint.is_storage() && !listed.contains(name)
        };

        for known in self.candidates.known(self.directory) {
            if may_read(known, model, format)
                && self.can_share(Some(known), model)
                && is_new_reader(&known.name)
            {
                scored_endpoints.push(ScoredEndpoint::unmatched(known, Some(format)));
            }
        }

        if !self.can_share(None, model) {
            return;
        }

        // Candidates that the store does not know are taken to be in the cluster of the others.
        let is_member = |known: &&KnownPublisher| known.serves(model) && tier.has(&known.name);
        let Some(member) = self.directory.publishers().find(is_member) else {
            return;
        };
        let unknown: HashSet<_> = self
            .named
            .iter()
            .filter_map(|candidate| self.name_if_unknown(candidate, member.name.endpoint.cluster()))
            .filter(is_new_reader)
            .collect();
        scored_endpoints.extend(unknown.into_iter().map(|name| ScoredEndpoint {
            estimate: Default::default(),
            publisher: Arc::new(name),
            held: Default::default(),
            cursor: None,
            slot: None,
            learning: None,
            trust: EngineTrust::NO_EVENTS,
            format: Some(format),
            weighted_hit: 0.0,
            score: 0.0,
        }));
    }

    /// The name that a candidate would have as rank 0 in `cluster`; `None` if the store knows it.
    fn name_if_unknown(&self, candidate: &Candidate, cluster: &str) -> Option<Publisher> {
        let mut at_address = self.directory.at_address(candidate.address());
        if at_address.any(|known| candidate.matches(&known.name)) {
            return None;
        }

        let name = Publisher {
            endpoint: Endpoint::new(cluster, candidate.address()).ok()?,
            rank: Rank(0),
        };
        candidate.matches(&name).then_some(name)
    }
}

/// Whether nothing is known against the publisher's reading blocks of this model and format.
fn may_read(known: &KnownPublisher, model: &str, format: BlockFormat) -> bool {
    let spaces = known.spaces.iter().filter(|space| space.model == model);
    let own_format = BlockFormat::of_all(spaces.map(|space| &**space));
    (known.is_routed_only() || known.serves(model)) && own_format.is_none_or(|own| own == format)
}
