//! Blocks that pass between engines: those in an engine's host memory, which it serves to others, and
//! those in a tier that several engines read.

use std::ops::Range;
use std::sync::Arc;

use common_server::config::Mistakes;
use hashbrown::{HashMap, HashSet};
use proto_api::Candidate;
use proto_model::{BlockKey, Endpoint, Medium, Publisher, Rank};
use serde::{Deserialize, Serialize};

use super::answer::{BlockFormat, ScoreBasis};
use super::keys::{KeyPlan, KeySource};
use super::lookup::{IndexQuery, ReuseLimits};
use super::{CandidateSet, Row, Warnings, serves};
use crate::replica::{Directory, KnownPublisher};

/// A folder or store that several engines write and read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedTierSettings {
    /// The medium of a [tier that engines share](transfers.md#a-shared-folder), as their events name
    /// it: `disk` or `remote`. Required.
    pub medium: String,
    /// The engines that share it, as `[cluster/]ip[:port]`. None: all of a store.
    #[serde(default)]
    pub endpoints: Vec<String>,
}

impl SharedTierSettings {
    pub(crate) fn validate(&self, mistakes: &mut Mistakes) {
        if !self.medium.parse().is_ok_and(|it: Medium| it > Medium::Cpu) {
            mistakes.push("medium", format!("{:?}", self.medium), "disk or remote");
        }
        let parsed = self.endpoints.iter().map(|it| it.parse::<Candidate>());
        for error in parsed.filter_map(Result::err) {
            mistakes.push("endpoints", error, "endpoints as [cluster/]ip[:port]");
        }
    }
}

#[derive(Debug)]
pub(super) struct SharedTier {
    medium: Medium,
    /// Empty: all.
    engines: Vec<Candidate>,
}

impl SharedTier {
    /// `None` for invalid settings.
    pub(super) fn new(settings: &SharedTierSettings) -> Option<Self> {
        let engines = settings.endpoints.iter().map(|it| it.parse().ok());
        Some(Self {
            medium: settings.medium.parse().ok()?,
            engines: engines.collect::<Option<_>>()?,
        })
    }

    fn has(&self, publisher: &Publisher) -> bool {
        self.engines.is_empty() || self.engines.iter().any(|it| it.matches(publisher))
    }
}

/// Adds to the rows of one store.
pub(super) struct TierLookup<'a> {
    pub(super) query: &'a IndexQuery<'a>,
    pub(super) directory: &'a Directory,
    pub(super) source: &'a KeySource<'a>,
    pub(super) basis: &'a ScoreBasis<'a>,
    pub(super) candidates: &'a CandidateSet<'a>,
    /// Candidates that count as readers even if the store does not know them. An engine sends no
    /// event before its first request.
    pub(super) named: &'a [Candidate],
}

impl TierLookup<'_> {
    pub(super) fn add(
        &self,
        plan: &KeyPlan,
        shared: &[SharedTier],
        wants_servable: bool,
        rows: &mut Vec<Row>,
    ) {
        let mut keys = Vec::new();
        self.source.fill(plan, &mut Warnings::default(), &mut keys);
        if wants_servable {
            self.set_servable(plan, &keys, rows);
        }
        // A hybrid model also needs the states of its other groups.
        if self.directory.is_hybrid(&plan.space.model) {
            return;
        }
        let reuse = ReuseLimits::of(self.source, plan, &keys);
        let format = BlockFormat::from(&*plan.space);
        for tier in shared {
            let writer = |holder| self.directory.holder(holder);
            let counts = |holder| writer(holder).is_some_and(|(known, _)| tier.has(&known.name));
            let index = self.query.content.index();
            let ranges = index.ranges_on(&keys, tier.medium, counts);
            if ranges.first().is_some_and(|first| first.start == 0) {
                self.add_readers(plan, tier, rows);
            }
            let reads = |row: &&mut Row| row.format == Some(format) && tier.has(&row.publisher);
            for row in rows.iter_mut().filter(reads) {
                let goes_on = |it: &&Range<u32>| (it.start..=it.end).contains(&row.held.matched);
                if let Some(end) = ranges.iter().find(goes_on).map(|range| range.end) {
                    row.held.extend(tier.medium, end, reuse.of_offloaded(end));
                    row.score = self.basis.score(&row.held, format.block_size);
                }
            }
        }
    }

    fn set_servable(&self, plan: &KeyPlan, keys: &[BlockKey], rows: &mut [Row]) {
        let (index, filter) = (self.query.content.index(), self.query.filter.as_ref());
        let prefixes = index.prefixes_on(keys, Medium::Cpu, filter).into_iter();
        let named = |(holder, blocks)| Some((&self.directory.holder(holder)?.0.name, blocks));
        let prefixes: HashMap<_, u32> = prefixes.filter_map(named).collect();
        let format = Some(BlockFormat::from(&*plan.space));
        for row in rows.iter_mut().filter(|row| row.format == format) {
            let blocks = prefixes.get(&row.publisher).copied().unwrap_or(0);
            row.held.servable = row.held.servable.max(blocks.min(row.held.reusable));
        }
    }

    /// Adds an empty row for each reader of the tier that has none.
    fn add_readers(&self, plan: &KeyPlan, tier: &SharedTier, rows: &mut Vec<Row>) {
        let (model, format) = (&plan.space.model, BlockFormat::from(&*plan.space));
        let listed: HashSet<_> = rows.iter().map(|row| Arc::clone(&row.publisher)).collect();
        let is_new = |name: &Publisher| tier.has(name) && !listed.contains(name);
        let is_alike = |known: &&KnownPublisher| {
            let spaces = known.spaces.iter().filter(|space| space.model == *model);
            let own = BlockFormat::of_all(spaces.map(|space| &**space));
            (known.is_routed_only() || serves(known, model)) && own.is_none_or(|it| it == format)
        };
        let known = self.candidates.known(self.directory).into_iter();
        let known = known.filter(is_alike).filter(|known| is_new(&known.name));
        rows.extend(known.map(|known| Row::unmatched(known, Some(format))));
        let is_member = |known: &&KnownPublisher| serves(known, model) && tier.has(&known.name);
        let Some(member) = self.directory.publishers().find(is_member) else {
            return;
        };
        let unheard = |candidate: &Candidate| {
            let mut known = self.directory.at_address(candidate.address());
            let endpoint = Endpoint::new(member.name.endpoint.cluster(), candidate.address());
            let (endpoint, rank) = (endpoint.ok()?, Rank(0));
            let name = Publisher { endpoint, rank };
            let is_unheard = !known.any(|known| candidate.matches(&known.name));
            (is_unheard && candidate.matches(&name) && is_new(&name)).then_some(name)
        };
        let unheard: HashSet<_> = self.named.iter().filter_map(unheard).collect();
        rows.extend(unheard.into_iter().map(|name| Row {
            publisher: Arc::new(name),
            held: Default::default(),
            cursor: None,
            format: Some(format),
            score: 0.0,
        }));
    }
}
