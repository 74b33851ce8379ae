//! Adds estimates to an answer, wherever KV events cannot tell. An estimate is the longest prefix of
//! the prompt's text that an estimated route has at an endpoint.

use std::cmp::Reverse;
use std::sync::Arc;

use hashbrown::HashMap;
use proto_api::v1::prefix_trace::Obstacle;
use proto_api::v1::{Profile, ScoreResponse};
use proto_api::{Candidate, Failure, PromptExtent, ScoreQuery, limits};
use proto_model::{BlockKey, Source};
use scorer_replica::{KnownPublisher, Replicas};

use super::answer::{
    BlockFormat, EstimatedPrefix, ScoreListBuilder, ScoredEndpoint, UnencodedScoreResponse,
};
use super::lookup::{self, BestHolderSelector, IndexQuery};
use crate::candidates::CandidateSet;
use crate::error::ScoreError;
use crate::prompt_text::PromptText;
use crate::settings::Weights;
use crate::view::{IndexReadView, Warnings};

/// The estimates of one query, from before its tokens are looked up until its answer.
pub(crate) struct Estimates<'a> {
    replicas: &'a Replicas,
    text: &'a PromptText,
    /// These two are the caller's.
    limit: Option<usize>,
    lists_unmatched: bool,
}

impl<'a> Estimates<'a> {
    /// Widens the query, so that its answer has the events of every endpoint that may get an estimate.
    /// Its `limit` applies only after the merge.
    pub(super) fn prepare(
        replicas: &'a Replicas,
        weights: &Weights,
        text: &'a PromptText,
        query: &mut ScoreQuery,
    ) -> Self {
        let estimates = Self {
            replicas,
            text,
            limit: query.limit.take(),
            lists_unmatched: query.include_unmatched
                || !query.candidates.is_empty()
                || query.best_holders > 0,
        };

        if !lists_only_candidates(query) && estimates.has_route() {
            let view = IndexReadView::of(replicas);
            let best = BestHolderSelector::new(query, None, weights)
                .map(|best| best.look_up_keys(&view, &text.keys).into_candidates());
            match best {
                Some(mut best) => {
                    query.further_holders = best.candidates.split_off(query.candidates.len());
                }
                None => query.include_unmatched = true,
            }
        }
        estimates
    }

    /// The answer for a prompt whose tokens were not looked up, because of `error` or by the caller's wish.
    pub(crate) fn alone(
        self,
        query: &ScoreQuery,
        error: Option<&Failure>,
    ) -> Result<UnencodedScoreResponse, ScoreError> {
        if !self.replicas.any_complete() {
            return Err(ScoreError::NotReady);
        }

        let mut outcome = self.look_up(query);
        let answer = &mut outcome.answer;
        answer.no_tokens = error.map(Into::into);
        answer.model.clone_from(&self.text.facts.model);
        answer.unknown_candidates.clear();
        answer.unlisted_blocks = (query.best_holders > 0).then_some(0);

        let routed = std::mem::take(&mut outcome.scored_endpoints);
        self.merge(&mut outcome, routed, true);
        Ok(outcome)
    }

    /// Adds the estimates to an answer by tokens.
    pub(crate) fn add_to(self, query: &ScoreQuery, outcome: &mut UnencodedScoreResponse) {
        let answer = &outcome.answer;
        let has_gap = answer.prompt_extent() == PromptExtent::UntilMedia
            || !answer.unknown_candidates.is_empty()
            || !outcome
                .scored_endpoints
                .iter()
                .all(ScoredEndpoint::is_proven_complete);

        let may_estimate = (has_gap || !lists_only_candidates(query)) && !bypasses_cache(answer);
        let routed = if may_estimate && self.has_route() {
            self.look_up(query).scored_endpoints
        } else {
            Vec::new()
        };
        self.merge(outcome, routed, has_gap);
    }

    fn has_route(&self) -> bool {
        let Some(first) = self.text.keys.first() else {
            return false;
        };
        let mut replicas = self.replicas.iter();
        replicas.any(|replica| !replica.content().index().holders(*first).is_empty())
    }

    fn look_up(&self, query: &ScoreQuery) -> UnencodedScoreResponse {
        let named = [&query.candidates[..], &query.further_holders].concat();
        // Without any name, all endpoints would count.
        let keys = if named.is_empty() && query.best_holders > 0 {
            &[][..]
        } else {
            &self.text.keys
        };

        let view = IndexReadView::of(self.replicas);
        look_up_routes(self.replicas, view, query, &named, keys, 0)
    }

    /// `routed` has the matches of estimated routes. `has_gap` says that events alone may not tell.
    fn merge(
        self,
        outcome: &mut UnencodedScoreResponse,
        routed: Vec<ScoredEndpoint>,
        has_gap: bool,
    ) {
        let UnencodedScoreResponse {
            scored_endpoints: listed,
            answer,
            ..
        } = outcome;
        let scale = self.text.scale(answer);

        let mut positions = HashMap::new();
        if !routed.is_empty() {
            let publishers = listed.iter().map(|scored| Arc::clone(&scored.publisher));
            positions.extend(publishers.zip(0..));
        }

        let mut has_estimate = false;
        for mut route in routed.into_iter().filter(|route| route.held.matched > 0) {
            let estimate = EstimatedPrefix {
                keys: route.held.matched,
                tokens: scale.tokens_of(route.held.matched),
            };
            match positions.get(&route.publisher) {
                Some(&position) if do_events_tell(&listed[position], answer) => continue,
                Some(&position) => listed[position].estimate = estimate,
                None => {
                    route.clear_match();
                    route.estimate = estimate;
                    listed.push(route);
                }
            }
            has_estimate = true;
        }

        if has_gap || has_estimate {
            answer.estimated_prompt_tokens = scale.prompt_tokens();
            listed.sort_by_cached_key(|scored| Reverse(scored.without_identity().weighted_tokens));
        }
        if !self.lists_unmatched {
            listed.retain(|scored| scored.matched_tokens() > 0 || scored.estimate.keys > 0);
        }
        listed.truncate(self.limit.unwrap_or(limits::ENDPOINTS));
    }
}

fn lists_only_candidates(query: &ScoreQuery) -> bool {
    !query.candidates.is_empty() && query.best_holders == 0
}

fn bypasses_cache(answer: &ScoreResponse) -> bool {
    let trace = answer.trace.as_ref();
    trace.is_some_and(|trace| trace.obstacle() == Obstacle::PromptLogprobs)
}

/// Whether the endpoint holds no more of the prompt than its events say.
fn do_events_tell(scored: &ScoredEndpoint, answer: &ScoreResponse) -> bool {
    if !scored.is_proven_complete() {
        return false;
    }
    if answer.prompt_extent() != PromptExtent::UntilMedia {
        return true;
    }

    // What follows a picture is reusable only if all before it is cached.
    let renderings = answer.renderings.iter();
    let before_picture = renderings
        .map(|rendering| rendering.prompt_tokens)
        .fold(answer.prompt_tokens, u32::min);
    before_picture.saturating_sub(scored.matched_tokens()) > scored.block_size()
}

/// Lists the matches of `keys` among the estimated routes to the `named` endpoints, which begin with
/// the query's candidates. `block_bytes` is 0 if the keys are not of equal blocks.
pub(super) fn look_up_routes(
    replicas: &Replicas,
    view: IndexReadView,
    query: &ScoreQuery,
    named: &[Candidate],
    keys: &[BlockKey],
    block_bytes: u32,
) -> UnencodedScoreResponse {
    let mut warnings = Warnings::default();
    view.warn(&mut warnings);

    let candidates = CandidateSet::new(named);
    let queries = IndexQuery::of_all(&view, &candidates, |known| [known.estimated]);
    let found = lookup::lookup_keys(&queries, keys);

    let format = BlockFormat {
        profile: Profile::Text,
        block_size: block_bytes,
    };
    let scored = |known: &KnownPublisher, blocks| {
        ScoredEndpoint::of_text(known, format, blocks, keys.len() as u32)
    };
    let mut listing = ScoreListBuilder::new(&candidates, None, query, warnings);
    for (content, found) in view.contents().iter().zip(found) {
        let directory = content.directory();
        let matched = found.iter().filter_map(|found| {
            let (known, source) = directory.holder(found.holder)?;
            (source == Source::Estimated).then(|| scored(known, found.blocks))
        });
        listing.add(content, &directory, matched.collect(), |known| {
            known.estimated.map(|_| scored(known, 0))
        });
    }

    let mut outcome = listing.into_outcome(replicas, query, view);
    if keys.is_empty() {
        // The prompt is shorter than a block, so nothing can match.
        outcome.scored_endpoints.clear();
    }
    outcome
}
