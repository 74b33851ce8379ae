//! Asks a scorer about one prompt, and interprets the answer.

use common_openai::{ApiPath, truncated_to, with_hashed_multimodal_data};
use hashbrown::HashSet;
use pool_discovery::{EstimatedRoutingParameters, Strategy};
use proto_api::v1::score_request::Input;
use proto_api::{Failure, FallbackReason, limits, v1};
use router_cost::LONGEST_PREFIXES;
use tokio::time::Instant;

use super::PrefixMatcher;
use super::scored::{EstimatedRouteScores, ScoredPrompt};
use crate::admit::AdmittedRequest;
use crate::filter::Shortlist;
use crate::request::prompt_hashes::scorer_affinity;
use crate::{ScoreError, ScorerRequest, SubsetEntry};

const MIB: f64 = (1 << 20) as f64;

pub(super) struct Query<'a, 's> {
    matcher: &'a PrefixMatcher,
    request: &'a AdmittedRequest<'a>,
    /// Gets the best holders that a scorer finds in a large pool.
    shortlist: &'a mut Shortlist<'s>,
    uses_routes: bool,
}

impl<'a, 's> Query<'a, 's> {
    pub(super) fn new(
        matcher: &'a PrefixMatcher,
        request: &'a AdmittedRequest<'a>,
        shortlist: &'a mut Shortlist<'s>,
    ) -> Self {
        Self {
            matcher,
            request,
            shortlist,
            uses_routes: true,
        }
    }

    /// Estimated routes are then neither looked up nor recorded.
    pub(super) fn without_routes(self) -> Self {
        Self {
            uses_routes: false,
            ..self
        }
    }

    /// Every failure becomes a fallback.
    pub(super) async fn run(mut self) -> ScoredPrompt {
        let bytes = self.request.parsed.bytes;
        let input = match self.input() {
            Ok(input) => input,
            Err(reason) => return ScoredPrompt::fallback(bytes, reason),
        };

        let began = Instant::now();
        match self.ask(input).await {
            Ok(prompt) => ScoredPrompt {
                scoring: Some(began.elapsed()),
                ..prompt
            },
            Err(error) => {
                tracing::debug!(%error, "scores are not used");
                ScoredPrompt::fallback(bytes, error.reason())
            }
        }
    }

    async fn ask(&mut self, input: Input) -> Result<ScoredPrompt, ScoreError> {
        let mut query = self.scorer_request(input);
        let response = self.score(&mut query).await?;
        Ok(self.interpret(response))
    }

    fn interpret(&self, mut response: v1::ScoreResponse) -> ScoredPrompt {
        let parsed = &self.request.parsed;
        let no_tokens = response.no_tokens.take().map(Failure::from);
        if let Some(error) = &no_tokens {
            tracing::debug!(%error, "answered by text");
        }

        if no_tokens.is_some() || self.estimated_routing().is_some() {
            return ScoredPrompt {
                fallback: no_tokens.as_ref().map(FallbackReason::of),
                ..ScoredPrompt::estimated(self.text_match(&response), parsed.bytes)
            };
        }

        let text_match = (response.estimated_prompt_tokens > 0).then(|| self.text_match(&response));
        response
            .endpoints
            .retain(|score| score.profile() != v1::Profile::Text);

        // The tokens may end at the first picture. The text then covers what follows.
        let ends_at_multimodal_item = response.prompt_extent() == v1::PromptExtent::UntilMedia;
        ScoredPrompt {
            fallback: ends_at_multimodal_item.then_some(FallbackReason::Media),
            text_match,
            ..ScoredPrompt::tracked(response, parsed)
        }
    }

    /// Asks about the shortlist. A partial one is first completed by the scorer's best holders, and
    /// only if that is not enough does a second query name all eligible engines.
    async fn score(&mut self, query: &mut ScorerRequest) -> Result<v1::ScoreResponse, ScoreError> {
        let deadline = self.deadline().ok_or(ScoreError::NoTime)?;

        let mut partial_response = None;
        if self.shortlist.is_partial() {
            query.request.best_holders = LONGEST_PREFIXES as u32;
            query.request.seed = rand::random();

            let mut response = self.send(query, deadline).await?;
            if self.add_best_holders(&mut response) {
                return Ok(response);
            }

            query.request.best_holders = 0;
            query.request.seed = 0;
            partial_response = Some(response);
        }

        self.shortlist.add_all();
        let response = self.send(query, deadline).await;
        response.or_else(|error| partial_response.ok_or(error))
    }

    async fn send(
        &self,
        query: &mut ScorerRequest,
        deadline: Instant,
    ) -> Result<v1::ScoreResponse, ScoreError> {
        query.candidates = self.matcher.names.of(&self.shortlist.scored_engines());
        let bytes = self.request.parsed.bytes;
        self.matcher.scorers.score(query, bytes, deadline).await
    }

    /// Lists the engines that a response names. Returns false if engines that are not eligible may
    /// have taken the places of eligible ones.
    fn add_best_holders(&mut self, response: &mut v1::ScoreResponse) -> bool {
        let cluster = self.matcher.cluster.as_ref();
        let is_local = |score: &v1::EndpointScore| cluster.is_none_or(|own| score.cluster == *own);

        let mut eligible_scores = 0;
        let mut longest_blocks = 0;
        let mut longest_tokens = 0;
        let mut longest_estimate = 0;
        for score in response.endpoints.iter().filter(|score| is_local(score)) {
            if let Some(address) = SubsetEntry::parse(&score.address)
                && self.shortlist.is_eligible(address)
            {
                eligible_scores += 1;
                longest_blocks = longest_blocks.max(score.matched_blocks);
                longest_tokens = longest_tokens.max(score.matched_tokens);
                longest_estimate = longest_estimate.max(score.estimated_blocks);
                if score.matched_blocks > 0
                    || score.matched_tokens > 0
                    || score.estimated_blocks > 0
                {
                    self.shortlist.add_address(address);
                }
            }
        }

        let is_longer = |score: &v1::EndpointScore| score.estimated_blocks > longest_estimate;
        let is_enough = eligible_scores == response.endpoints.len()
            || (longest_blocks >= response.unlisted_blocks()
                && !response.endpoints.iter().any(is_longer)
                && !may_hide_attention_blocks(response, longest_tokens));
        response.endpoints.retain(is_local);
        is_enough
    }

    /// The query without its candidates.
    fn scorer_request(&self, input: Input) -> ScorerRequest {
        let route = &self.request.route;
        let mut request = v1::ScoreRequest {
            request_id: truncated_to(&route.request_id, limits::REQUEST_ID_BYTES).to_owned(),
            model: self.request.model().to_owned(),
            input: Some(input),
            cache_salt: route
                .tokens
                .as_ref()
                .and_then(|tokens| tokens.cache_salt.clone()),
            estimation: self.estimated_routing().map(|_| v1::Estimation::default()),
            include_route_keys: true,
            held_prefix_only: true,
            include_trace: true,
            include_servable: self.matcher.asks_for_servable,
            ..Default::default()
        };

        // A scorer reads a body as each engine would, and so must be told what the engines will be sent.
        if let Some(adapter) = self.shortlist.renamed_adapter() {
            request.model.clone_from(&adapter);
            request.lora = Some(adapter);
        }

        if self.uses_routes {
            let keys = self
                .request
                .hashes
                .keys()
                .take(limits::TEXT_BLOCKS as usize);
            request.text_keys = Some(v1::TextKeys {
                keys: keys.collect(),
            });
        }

        // The body that comes with a scheduler's token ids has no prompt.
        let body = self
            .request
            .parsed
            .text()
            .filter(|_| route.tokens.is_none() && self.request.parsed.path.is_scored_as_sent());
        ScorerRequest {
            request,
            candidates: Vec::new(),
            affinity: scorer_affinity(&self.request.hashes),
            document: body
                .map(|(_, fields)| fields.document.clone())
                .unwrap_or_default(),
        }
    }

    /// The prompt for a score request, or the reason for the fallback.
    fn input(&self) -> Result<Input, FallbackReason> {
        if let Some(tokens) = &self.request.route.tokens {
            return Ok(Input::TokenIdsLe(tokens.ids_le.clone()));
        }

        let parsed = &self.request.parsed;
        let (text, fields) = parsed.text().ok_or(FallbackReason::Unread)?;
        let body = if !parsed.path.is_scored_as_sent() {
            parsed.as_completion().ok_or(FallbackReason::Unread)?.into()
        } else if text.len() > limits::PROMPT_BYTES {
            with_hashed_multimodal_data(text, &fields.multimodal_data).into()
        } else {
            text.clone()
        };
        if body.len() > limits::PROMPT_BYTES {
            return Err(FallbackReason::TooLarge);
        }

        Ok(match parsed.path {
            ApiPath::Completion | ApiPath::Generate | ApiPath::OllamaGenerate => {
                Input::Completion(body)
            }
            ApiPath::Responses => Input::Responses(body),
            ApiPath::Messages => Input::Messages(body),
            _ => Input::Chat(body),
        })
    }

    /// When scorers must have answered; `None` if there is no time to ask.
    fn deadline(&self) -> Option<Instant> {
        let now = Instant::now();
        let latest = self.request.route.scoring_deadline()?;

        let mib = self.request.parsed.bytes as f64 / MIB;
        let timeout = self.matcher.timeout + self.matcher.timeout_per_mib.mul_f64(mib);
        (latest > now).then(|| latest.min(now + timeout))
    }

    /// Set if only the text is compared. A scheduler's token ids are compared with events in any mode.
    fn estimated_routing(&self) -> Option<&EstimatedRoutingParameters> {
        match self.request.strategy() {
            Strategy::Estimated(rules) if self.request.route.tokens.is_none() => Some(rules),
            _ => None,
        }
    }

    fn text_match(&self, response: &v1::ScoreResponse) -> EstimatedRouteScores {
        // As a fallback, any match by text is better than none.
        let rules =
            self.estimated_routing()
                .cloned()
                .unwrap_or_else(|| EstimatedRoutingParameters {
                    threshold: 0.0,
                    ..Default::default()
                });
        let engines = self.shortlist.compared_engines();
        EstimatedRouteScores::new(&response.endpoints, &self.request.hashes, rules, &engines)
    }
}

/// Whether a hybrid model's engine that was left out may match more than `tokens`. `unlisted_blocks` counts
/// only hits, so it does not show such an engine.
fn may_hide_attention_blocks(response: &v1::ScoreResponse, tokens: u32) -> bool {
    let scores = response.endpoints.iter();
    let has_attention_blocks = |score: &v1::EndpointScore| score.attention_only_tokens() > 0;
    if !scores.clone().any(has_attention_blocks) {
        return false;
    }

    let longer = scores.filter(|score| score.matched_tokens > tokens);
    let endpoints: HashSet<_> = longer
        .map(|score| (&score.cluster, &score.address))
        .collect();

    // One place goes to the best hit, however short.
    endpoints.len() >= LONGEST_PREFIXES - 1
}
