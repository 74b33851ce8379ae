//! The answer: endpoints with their names and scores, best first.

mod doubtful_blocks;
mod matched;
mod scored_endpoint;
mod shared_names;

pub use scored_endpoint::ScoredEndpoint;

pub(crate) use doubtful_blocks::DoubtfulBlocks;
pub(crate) use scored_endpoint::{BlockFormat, EstimatedPrefix};
pub(crate) use shared_names::SharedAddresses;

use std::cmp::Ordering;
use std::sync::Arc;

use hashbrown::HashSet;
use proto_api::v1::{EndpointScore, ScoreResponse};
use proto_api::{Candidate, EncodedScoreResponse, PromptExtent, ScoreQuery, limits};
use proto_model::{Medium, Publisher};
use scorer_replica::{KnownPublisher, PublisherDirectory, ReplicaContent, Replicas};

use super::lookup::HolderMatch;
use crate::candidates::CandidateSet;
use crate::engines::Rendering;
use crate::settings::Weights;
use crate::trust::EngineTrustEvidence;
use crate::view::{IndexReadView, Warnings};
use matched::EndpointMatch;

#[derive(Debug)]
pub struct UnencodedScoreResponse {
    /// Best first.
    pub scored_endpoints: Vec<ScoredEndpoint>,
    /// The rest of the answer. Its `endpoints` are empty until they are made from `scored_endpoints`.
    pub answer: ScoreResponse,
    /// The query's candidates that the answer repeats.
    pub(crate) aliases: Vec<Candidate>,
}

impl UnencodedScoreResponse {
    /// `request_id` is the request's.
    pub fn into_response(mut self, request_id: String) -> ScoreResponse {
        let mut answer = self.take_answer(request_id);
        answer.endpoints.reserve(self.scored_endpoints.len());
        for (shared, run) in self.runs() {
            let scored_endpoints = run
                .iter()
                .map(|scored| scored.identity().with(shared.clone()));
            answer.endpoints.extend(scored_endpoints);
        }
        answer
    }

    pub(crate) fn into_encoded(mut self, request_id: String) -> EncodedScoreResponse {
        let mut answer = EncodedScoreResponse::with_capacity(
            self.take_answer(request_id),
            self.scored_endpoints.len(),
        );
        for (shared, run) in self.runs() {
            answer.add_run(&shared, run.iter().map(ScoredEndpoint::identity));
        }
        answer
    }

    /// The answer without its `endpoints`.
    pub(crate) fn take_answer(&mut self, request_id: String) -> ScoreResponse {
        let first_size = self
            .scored_endpoints
            .first()
            .map_or(0, ScoredEndpoint::block_size);
        let is_common = self
            .scored_endpoints
            .iter()
            .all(|scored| scored.block_size() == first_size);
        ScoreResponse {
            request_id,
            block_size: if is_common { first_size } else { 0 },
            ..std::mem::take(&mut self.answer)
        }
    }

    /// Runs of endpoints that differ only in their identity, each with the fields that they share.
    pub(crate) fn runs(&self) -> impl Iterator<Item = (EndpointScore, &[ScoredEndpoint])> {
        let aliases = (!self.aliases.is_empty()).then(|| CandidateSet::new(&self.aliases));
        let runs = self
            .scored_endpoints
            .chunk_by(|a, b| self.aliases.is_empty() && a.is_like(b));

        runs.map(move |run| {
            let mut shared = run[0].without_identity();
            if let Some(aliases) = &aliases
                && let Some(first) = aliases.matching(&run[0].publisher).min()
            {
                shared.candidate = self.aliases[first].to_string();
            }
            (shared, run)
        })
    }
}

/// The inputs of a score besides the matched blocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WeightsAndPromptLength<'a> {
    pub(crate) weights: &'a Weights,
    /// Tokens of the whole prompt, if known.
    pub(crate) prompt_tokens: Option<u32>,
    /// The number of keys, if the caller sent keys instead of tokens.
    pub(crate) keys: u32,
}

impl WeightsAndPromptLength<'_> {
    /// Sets the numbers that follow from the endpoint's match.
    pub(super) fn rate(&self, scored: &mut ScoredEndpoint) {
        let size = f64::from(scored.block_size());
        let prompt = match self.prompt_tokens {
            Some(tokens) => f64::from(tokens),
            None => f64::from(self.keys) * size,
        };

        let held = &scored.held;
        let weighted =
            |medium| self.weights.get(medium) * f64::from(held.reusable_on[medium as usize]) * size;
        let sum: f64 = Medium::ALL.into_iter().map(weighted).sum();
        let tail = self.weights.gpu * f64::from(held.tail_tokens);

        scored.weighted_hit = sum + tail;
        scored.score = (scored.weighted_hit / prompt.max(1.0)).clamp(0.0, 1.0);
    }
}

/// One score per publisher that matched, in the order of their names.
///
/// Estimated holders are left out. So are holders that the directory does not know, which have
/// ended since the lookup.
pub(crate) fn score_matches(
    directory: &PublisherDirectory,
    found: &[HolderMatch<'_>],
    basis: &WeightsAndPromptLength<'_>,
) -> Vec<ScoredEndpoint> {
    let scored = |best: &EndpointMatch<'_>| {
        let format = BlockFormat::from(best.space);
        let mut scored = ScoredEndpoint::unmatched(best.known, Some(format));
        scored.held = best.held;
        basis.rate(&mut scored);
        scored
    };
    matched::best_of_each(directory, found, scored)
}

/// The endpoints of all stores that an answer lists.
pub(crate) struct ScoreListBuilder<'a> {
    candidates: &'a CandidateSet<'a>,
    /// `None` for estimates, which rest on no events.
    trust: Option<&'a EngineTrustEvidence<'a>>,
    pub(crate) doubts: DoubtfulBlocks<'a>,
    /// Whether endpoints that hold nothing are listed, too.
    lists_unmatched: bool,
    /// For each of the query's own candidates, whether any store knows it. The best holders follow
    /// these in `candidates`, and are never called unknown.
    seen: Vec<bool>,
    scored_endpoints: Vec<ScoredEndpoint>,
    pub(crate) warnings: Warnings,
}

impl<'a> ScoreListBuilder<'a> {
    pub(crate) fn new(
        candidates: &'a CandidateSet<'a>,
        trust: Option<&'a EngineTrustEvidence<'a>>,
        query: &ScoreQuery,
        warnings: Warnings,
    ) -> Self {
        Self {
            candidates,
            trust,
            doubts: DoubtfulBlocks::default(),
            lists_unmatched: (query.include_unmatched && query.best_holders == 0)
                || !candidates.is_all(),
            seen: vec![false; query.candidates.len()],
            scored_endpoints: Vec::new(),
            warnings,
        }
    }

    /// Adds one store's scores. `unmatched` makes the score of an endpoint that holds nothing, or
    /// returns `None` if the query is not about that endpoint.
    pub(crate) fn add(
        &mut self,
        content: &ReplicaContent,
        directory: &PublisherDirectory,
        mut scored_endpoints: Vec<ScoredEndpoint>,
        unmatched: impl Fn(&KnownPublisher) -> Option<ScoredEndpoint>,
    ) {
        if self.lists_unmatched {
            self.add_unmatched(directory, &mut scored_endpoints, unmatched);
        }

        if content.has_overflowed() {
            let text = "the index has reached its memory limit; matches may be short";
            self.warnings.push(text);
        }

        if let Some(basis) = self.trust {
            let mut trust = basis.in_store(content, directory);
            for scored in &mut scored_endpoints {
                if let Some(known) = scored.slot.and_then(|slot| directory.in_slot(slot)) {
                    scored.trust = trust.of(known);
                    self.doubts.lower_trust(scored, known);
                }
            }
        }

        if self.scored_endpoints.is_empty() {
            self.scored_endpoints = scored_endpoints;
        } else {
            self.scored_endpoints.append(&mut scored_endpoints);
        }
    }

    fn add_unmatched(
        &mut self,
        directory: &PublisherDirectory,
        scored_endpoints: &mut Vec<ScoredEndpoint>,
        unmatched: impl Fn(&KnownPublisher) -> Option<ScoredEndpoint>,
    ) {
        // An endpoint that matched by a route only may not be known to serve the model.
        for scored in scored_endpoints
            .iter()
            .filter(|scored| scored.cursor.is_none())
        {
            self.set_seen(&scored.publisher);
        }

        let listed: HashSet<_> = scored_endpoints
            .iter()
            .map(|scored| Arc::as_ptr(&scored.publisher))
            .collect();
        scored_endpoints.reserve(self.candidates.len().saturating_sub(scored_endpoints.len()));
        for known in self.candidates.known(directory) {
            let is_listed = listed.contains(&Arc::as_ptr(&known.name));
            if is_listed && self.seen.is_empty() {
                continue;
            }

            let Some(scored) = unmatched(known).filter(|_| !known.name.endpoint.is_storage())
            else {
                continue;
            };
            self.set_seen(&known.name);
            if !is_listed {
                scored_endpoints.push(scored);
            }
        }
    }

    fn set_seen(&mut self, publisher: &Publisher) {
        for index in self.candidates.matching(publisher) {
            if let Some(seen) = self.seen.get_mut(index) {
                *seen = true;
            }
        }
    }

    pub(crate) fn keep_within(&mut self, rendering: &Rendering) {
        self.scored_endpoints
            .retain(|scored| rendering.covers(scored.publisher.endpoint.address()));
    }

    /// The outcome, without the fields about the model and the prompt.
    pub(crate) fn into_outcome(
        mut self,
        replicas: &Replicas,
        query: &ScoreQuery,
        view: IndexReadView,
    ) -> UnencodedScoreResponse {
        if replicas.may_share_names() {
            shared_names::deduplicate(
                &view.directories(),
                &mut self.scored_endpoints,
                &mut self.warnings,
            );
        }
        sort_and_limit(&mut self.scored_endpoints, query);

        let freshness = view.into_freshness();
        let aliases = query.candidates.iter().filter(|name| name.is_alias());
        UnencodedScoreResponse {
            aliases: aliases.cloned().collect(),
            scored_endpoints: self.scored_endpoints,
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

pub(super) fn sort_and_limit(scored_endpoints: &mut Vec<ScoredEndpoint>, query: &ScoreQuery) {
    sort(scored_endpoints);
    let limit = query.limit.unwrap_or(limits::ENDPOINTS);
    scored_endpoints.truncate(limit.min(limits::ENDPOINTS));
}

/// Best first. Ties are ordered by name, so that answers are deterministic.
pub(crate) fn sort(scored_endpoints: &mut [ScoredEndpoint]) {
    // Names are costly to compare, but each store's scores come in their order, which this sort
    // exploits.
    scored_endpoints.sort_by(|a, b| a.publisher.cmp(&b.publisher));

    scored_endpoints.sort_by(|a, b| {
        let score = b.score.partial_cmp(&a.score).unwrap_or(Ordering::Equal);
        score.then_with(|| b.matched_tokens().cmp(&a.matched_tokens()))
    });
}
