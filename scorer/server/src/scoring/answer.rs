//! The answer: endpoints with their names and scores, best first.

mod matched;
mod shared_names;

pub(crate) use shared_names::SharedAddresses;

use std::cmp::Ordering;
use std::sync::Arc;

use hashbrown::HashSet;
use proto_api::v1::{self, EndpointScore, MediumTokens, Profile, ScoreResponse};
use proto_api::{Candidate, MediumWeights, PromptExtent, ScoreQuery, limits};
use proto_model::{Cursor, KeySpace, LearningPhase, Medium, Publisher};
use scorer_replica::{Content, Directory, KnownPublisher};
use serde::{Deserialize, Serialize};

use super::lookup::HolderMatch;
use super::resolve::CandidateSet;
use super::{Scoring, View, Warnings};
use crate::engines::Rendering;
use crate::trust::{EngineTrust, TrustBasis};
use matched::{EndpointMatch, MatchedBlocks};

#[derive(Debug)]
pub struct Outcome {
    /// Best first.
    pub rows: Vec<Row>,
    /// The rest of the answer. Its `endpoints` are empty until they are made from `rows`.
    pub answer: ScoreResponse,
    /// The query's candidates that the answer repeats.
    pub(crate) aliases: Vec<Candidate>,
}

impl Outcome {
    /// `request_id` is the request's.
    pub fn into_response(self, request_id: String) -> ScoreResponse {
        let first_size = self.rows.first().map_or(0, Row::block_size);
        let is_common = self.rows.iter().all(|row| row.block_size() == first_size);
        ScoreResponse {
            request_id,
            block_size: if is_common { first_size } else { 0 },
            endpoints: self.endpoints(),
            ..self.answer
        }
    }

    fn endpoints(&self) -> Vec<EndpointScore> {
        let mut endpoints: Vec<_> = self.rows.iter().map(Row::to_score).collect();
        if self.aliases.is_empty() {
            return endpoints;
        }

        let aliases = CandidateSet::new(&self.aliases);
        for (endpoint, row) in endpoints.iter_mut().zip(&self.rows) {
            if let Some(first) = aliases.matching(&row.publisher).min() {
                endpoint.candidate = self.aliases[first].to_string();
            }
        }
        endpoints
    }
}

/// One endpoint and rank of an outcome.
#[derive(Debug, Clone)]
pub struct Row {
    pub publisher: Arc<Publisher>,
    pub(crate) held: MatchedBlocks,
    /// The publisher's position in its events. `None` until the store has reported it, and in
    /// estimates.
    pub(crate) cursor: Option<Cursor>,
    /// The publisher's place in its directory, if the row is about its events.
    pub(crate) slot: Option<usize>,
    pub(crate) learning: Option<LearningPhase>,
    /// Set when the row is added to a [`Listing`].
    pub(crate) trust: EngineTrust,
    /// The endpoint's block format; that of its match, if there is one.
    pub(crate) format: Option<BlockFormat>,
    pub(crate) score: f64,
}

/// How prompts are cut into blocks, and what the blocks' keys are made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlockFormat {
    pub(crate) profile: Profile,
    /// Tokens per block, or bytes of text.
    pub(crate) block_size: u32,
}

impl From<&KeySpace> for BlockFormat {
    fn from(space: &KeySpace) -> Self {
        Self {
            profile: space.profile.into(),
            block_size: space.block_size,
        }
    }
}

impl BlockFormat {
    /// The format that all spaces share, if any.
    pub(crate) fn of_all<'a>(spaces: impl Iterator<Item = &'a KeySpace>) -> Option<Self> {
        let mut formats = spaces.map(Self::from);
        let first = formats.next()?;
        formats.all(|format| format == first).then_some(first)
    }
}

impl Row {
    /// Tokens per block. 0 if the endpoint has never stored a block of this model and the other
    /// endpoints do not agree on a size.
    pub fn block_size(&self) -> u32 {
        self.format.map_or(0, |format| format.block_size)
    }

    /// Tokens that the engine will not compute again.
    pub fn reusable_tokens(&self) -> u32 {
        let whole = self.held.reusable.saturating_mul(self.block_size());
        whole.saturating_add(self.held.tail_tokens)
    }

    /// Whether the endpoint publishes events, and may hold more or less of the prompt than they say.
    pub(crate) fn has_incomplete_events(&self) -> bool {
        self.trust_only().has_incomplete_events()
    }

    pub(crate) fn is_routed_only(&self) -> bool {
        self.trust_only().trust() == v1::Trust::Estimated
    }

    /// The fields that say how far the row can be believed.
    fn trust_only(&self) -> EndpointScore {
        let learning = self.learning.map(v1::LearningPhase::from);
        EndpointScore {
            trust: self.trust.level.into(),
            trust_reason: self.trust.reason.into(),
            unheard_ms: self.trust.unheard_ms,
            learning: learning.unwrap_or_default().into(),
            ..EndpointScore::default()
        }
    }

    fn to_score(&self) -> EndpointScore {
        let block_size = self.block_size();
        let profile = self
            .format
            .map_or(Profile::Content, |format| format.profile);
        let tokens = |blocks: u32| match profile {
            Profile::Text => 0,
            _ => blocks.saturating_mul(block_size),
        };
        let [gpu, cpu, disk, remote] = self.held.reusable_on.map(tokens);

        EndpointScore {
            cluster: self.publisher.endpoint.cluster().to_owned(),
            address: self.publisher.endpoint.address().to_owned(),
            rank: self.publisher.rank.0,
            matched_blocks: self.held.matched,
            matched_tokens: tokens(self.held.matched).saturating_add(self.held.tail_tokens),
            reusable_tokens: self.reusable_tokens(),
            by_medium: Some(MediumTokens {
                gpu: gpu.saturating_add(self.held.tail_tokens),
                cpu,
                disk,
                remote,
            }),
            score: self.score,
            incarnation: self.cursor.map_or(0, |cursor| cursor.incarnation.0),
            block_size,
            profile: profile.into(),
            last_event_us: self.cursor.map_or(0, |cursor| cursor.timestamp.0),
            speculative_tokens: tokens(self.held.speculative),
            servable_tokens: tokens(self.held.servable),
            ..self.trust_only()
        }
    }

    pub(crate) fn clear_match(&mut self) {
        self.held = MatchedBlocks::default();
        self.score = 0.0;
    }

    pub(crate) fn unmatched(known: &KnownPublisher, format: Option<BlockFormat>) -> Self {
        Self {
            publisher: Arc::clone(&known.name),
            held: MatchedBlocks::default(),
            cursor: known.status.as_ref().map(|status| status.cursor),
            slot: Some(known.slot),
            learning: known.learning.map(|learning| learning.phase),
            trust: EngineTrust::NO_EVENTS,
            format,
            score: 0.0,
        }
    }

    /// A row estimated from the prompt's text.
    pub(crate) fn of_text(
        known: &KnownPublisher,
        format: BlockFormat,
        blocks: u32,
        prompt_blocks: u32,
    ) -> Self {
        Self {
            publisher: Arc::clone(&known.name),
            held: MatchedBlocks::of_text(blocks),
            cursor: None,
            slot: None,
            learning: None,
            trust: EngineTrust::NO_EVENTS,
            format: Some(format),
            score: (f64::from(blocks) / f64::from(prompt_blocks.max(1))).clamp(0.0, 1.0),
        }
    }
}

/// The inputs of a score besides the matched blocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ScoreBasis<'a> {
    pub(crate) weights: &'a Weights,
    /// Tokens of the whole prompt, if known.
    pub(crate) prompt_tokens: Option<u32>,
    /// The number of keys, if the caller sent keys instead of tokens.
    pub(crate) keys: u32,
}

impl ScoreBasis<'_> {
    pub(super) fn score(&self, held: &MatchedBlocks, block_size: u32) -> f64 {
        let size = f64::from(block_size);
        let prompt = match self.prompt_tokens {
            Some(tokens) => f64::from(tokens),
            None => f64::from(self.keys) * size,
        };

        let weighted =
            |medium| self.weights.get(medium) * f64::from(held.reusable_on[medium as usize]) * size;
        let sum: f64 = Medium::ALL.into_iter().map(weighted).sum();
        let tail = self.weights.gpu * f64::from(held.tail_tokens);
        ((sum + tail) / prompt.max(1.0)).clamp(0.0, 1.0)
    }
}

/// One row per publisher that matched. `one_plan` says that no holder can occur twice in `found`.
///
/// Estimated holders are left out. So are holders that the directory does not know, which have
/// ended since the lookup.
pub(crate) fn matched_rows(
    directory: &Directory,
    found: &[HolderMatch],
    basis: &ScoreBasis<'_>,
    one_plan: bool,
) -> Vec<Row> {
    let row = |best: EndpointMatch<'_>| {
        let format = BlockFormat::from(best.space);
        Row {
            held: best.held,
            score: basis.score(&best.held, format.block_size),
            ..Row::unmatched(best.known, Some(format))
        }
    };
    let best = matched::best_of_each(directory, found, one_plan);
    best.into_iter().map(row).collect()
}

/// The endpoints of all stores that an answer lists.
pub(crate) struct Listing<'a> {
    candidates: &'a CandidateSet<'a>,
    /// `None` for estimates, which rest on no events.
    trust: Option<&'a TrustBasis<'a>>,
    /// Whether endpoints that hold nothing are listed, too.
    lists_unmatched: bool,
    /// For each candidate, whether any store knows it.
    seen: Vec<bool>,
    rows: Vec<Row>,
    pub(crate) warnings: Warnings,
}

impl<'a> Listing<'a> {
    pub(crate) fn new(
        candidates: &'a CandidateSet<'a>,
        trust: Option<&'a TrustBasis<'a>>,
        query: &ScoreQuery,
        warnings: Warnings,
    ) -> Self {
        Self {
            candidates,
            trust,
            lists_unmatched: (query.include_unmatched && query.best_holders == 0)
                || !candidates.is_all(),
            seen: vec![false; candidates.len()],
            rows: Vec::new(),
            warnings,
        }
    }

    /// Adds one store's rows. `unmatched` makes the row of an endpoint that holds nothing, or
    /// returns `None` if the query is not about that endpoint.
    pub(crate) fn add(
        &mut self,
        content: &Content,
        directory: &Directory,
        mut rows: Vec<Row>,
        unmatched: impl Fn(&KnownPublisher) -> Option<Row>,
    ) {
        if self.lists_unmatched {
            self.add_unmatched(directory, &mut rows, unmatched);
        }

        if content.has_overflowed() {
            let text = "the index has reached its memory limit; matches may be short";
            self.warnings.push(text);
        }

        if let Some(basis) = self.trust {
            for row in &mut rows {
                if let Some(known) = row.slot.and_then(|slot| directory.in_slot(slot)) {
                    row.trust = basis.trust_of(content, directory, known);
                }
            }
        }
        self.rows.append(&mut rows);
    }

    fn add_unmatched(
        &mut self,
        directory: &Directory,
        rows: &mut Vec<Row>,
        unmatched: impl Fn(&KnownPublisher) -> Option<Row>,
    ) {
        // An endpoint that matched by a route only may not be known to serve the model.
        for row in rows.iter().filter(|row| row.cursor.is_none()) {
            self.set_seen(&row.publisher);
        }

        let listed: HashSet<_> = rows.iter().map(|row| Arc::as_ptr(&row.publisher)).collect();
        rows.reserve(self.candidates.len());
        for known in self.candidates.known(directory) {
            let Some(row) = unmatched(known).filter(|_| !known.name.endpoint.is_storage()) else {
                continue;
            };
            self.set_seen(&known.name);
            if !listed.contains(&Arc::as_ptr(&known.name)) {
                rows.push(row);
            }
        }
    }

    fn set_seen(&mut self, publisher: &Publisher) {
        for index in self.candidates.matching(publisher) {
            self.seen[index] = true;
        }
    }

    pub(crate) fn keep_within(&mut self, rendering: &Rendering) {
        self.rows
            .retain(|row| rendering.covers(row.publisher.endpoint.address()));
    }

    /// The outcome, without the fields about the model and the prompt.
    pub(crate) fn into_outcome(
        mut self,
        scoring: &Scoring,
        query: &ScoreQuery,
        view: View,
    ) -> Outcome {
        if scoring.replicas().may_share_names() {
            shared_names::deduplicate(&view.directories(), &mut self.rows, &mut self.warnings);
        }
        sort_and_limit(&mut self.rows, query);

        // The best holders follow the query's own candidates, and are never called unknown.
        self.seen.truncate(query.candidates.len());
        let freshness = view.into_freshness();
        let aliases = query.candidates.iter().filter(|name| name.is_alias());
        Outcome {
            aliases: aliases.cloned().collect(),
            rows: self.rows,
            answer: ScoreResponse {
                revision: freshness.revision.0,
                age_ms: freshness.age_ms,
                state: freshness.state.into(),
                stores: freshness.stores,
                warnings: self.warnings.into_texts(),
                unknown_candidates: self.candidates.unseen(&self.seen),
                prompt_extent: PromptExtent::Whole.into(),
                ..ScoreResponse::default()
            },
        }
    }
}

pub(super) fn sort_and_limit(rows: &mut Vec<Row>, query: &ScoreQuery) {
    sort(rows);
    let limit = query.limit.unwrap_or(limits::ENDPOINTS);
    rows.truncate(limit.min(limits::ENDPOINTS));
}

/// Best first. Ties are ordered by name, so that answers are deterministic.
pub(crate) fn sort(rows: &mut [Row]) {
    let tokens = |row: &Row| u64::from(row.held.matched) * u64::from(row.block_size());
    // Unmatched rows are already in order, which the stable sort exploits.
    rows.sort_by(|a, b| {
        let score = b.score.partial_cmp(&a.score).unwrap_or(Ordering::Equal);
        score
            .then_with(|| tokens(b).cmp(&tokens(a)))
            .then_with(|| a.publisher.cmp(&b.publisher))
    });
}

/// What a token is worth on each medium, 0 to 1.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Weights {
    /// The weight in a score of a token that is cached in GPU memory.
    pub gpu: f64,
    /// The weight of a token in CPU memory.
    pub cpu: f64,
    /// The weight of a token on a local disk.
    pub disk: f64,
    /// The weight of a token in remote storage.
    pub remote: f64,
}

impl Default for Weights {
    /// GPU 1.0 and host memory 0.8 are llm-d's defaults. Disk 0.5 and remote 0.3 are ours: loading
    /// from there still beats recomputing, but by less.
    fn default() -> Self {
        Self {
            gpu: 1.0,
            cpu: 0.8,
            disk: 0.5,
            remote: 0.3,
        }
    }
}

impl Weights {
    pub fn get(&self, medium: Medium) -> f64 {
        match medium {
            Medium::Gpu => self.gpu,
            Medium::Cpu => self.cpu,
            Medium::Disk => self.disk,
            Medium::Remote => self.remote,
        }
    }

    /// These weights, with those that a request sets replaced.
    pub fn overridden(&self, by: &MediumWeights) -> Self {
        let weight = |medium| by.get(medium).unwrap_or_else(|| self.get(medium));
        Self {
            gpu: weight(Medium::Gpu),
            cpu: weight(Medium::Cpu),
            disk: weight(Medium::Disk),
            remote: weight(Medium::Remote),
        }
    }
}
