//! Asks a scorer about one prompt, and interprets the answer.

use proto_api::v1::score_request::Input;
use proto_api::{Failure, limits, v1};
use router_cost::LONGEST_PREFIXES;
use router_discovery::{EstimatedRouting, Strategy};
use router_openai::{ApiPath, truncated_to, with_hashed_media};
use serde_json::json;
use tokio::time::Instant;

use super::scored::{ScoredPrompt, TextMatch};
use super::{PrefixMatcher, compat, incomplete};
use crate::admit::Admitted;
use crate::filter::Shortlist;
use crate::memory::Placement;
use crate::scorer_client::reason_of;
use crate::{FallbackReason, ScoreError, ScorerRequest, SubsetEntry, TokenPrompt};

const MIB: f64 = (1 << 20) as f64;

pub(super) struct Query<'a, 's> {
    matcher: &'a PrefixMatcher,
    request: &'a Admitted<'a>,
    /// Gets the best holders that a scorer finds in a large pool.
    shortlist: &'a mut Shortlist<'s>,
    /// Estimated routes would only repeat this picker's memory of its prompts.
    is_memory_enough: bool,
}

/// What a scorer compares.
#[derive(Clone, Copy)]
enum Basis<'a> {
    Tokens,
    /// Text too where the scorer cannot tokenise all of the prompt, or an index is incomplete.
    TokensOrText(&'a EstimatedRouting),
    Text(&'a EstimatedRouting),
}

impl<'a, 's> Query<'a, 's> {
    pub(super) fn new(
        matcher: &'a PrefixMatcher,
        request: &'a Admitted<'a>,
        shortlist: &'a mut Shortlist<'s>,
    ) -> Self {
        Self {
            matcher,
            request,
            shortlist,
            is_memory_enough: matcher.is_memory_enough(request.model()),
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
        match self.by_strategy(input).await {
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

    async fn by_strategy(&mut self, input: Input) -> Result<ScoredPrompt, ScoreError> {
        // Scorers take no fallback with a scheduler's token ids.
        if self.request.route.tokens.is_some() {
            let response = self.score(input.clone(), Basis::Tokens).await?;
            return Ok(self.with_estimates(response, input).await);
        }

        if let Strategy::Estimated(rules) = self.request.strategy() {
            let text_match = self.by_text(input, rules).await?;
            return Ok(ScoredPrompt::estimated(
                text_match,
                self.request.parsed.bytes,
            ));
        }

        self.by_tokens(input).await
    }

    /// Falls back to text if scorers work but cannot tokenise all of the prompt.
    async fn by_tokens(&mut self, input: Input) -> Result<ScoredPrompt, ScoreError> {
        let rules = fallback_rules();
        let basis = if self.is_memory_enough && !self.request.parsed.has_media() {
            Basis::Tokens
        } else {
            Basis::TokensOrText(&rules)
        };

        let mut response = match self.score(input.clone(), basis).await {
            Ok(response) => response,
            Err(error) if error.retryable() => return Err(error),
            Err(error) => {
                tracing::debug!(%error, "asking by text");
                let text_match = self.by_text(input, &rules).await?;
                return Ok(self.untokenised(text_match, error.reason()));
            }
        };

        if let Some(error) = response.no_tokens.take().map(Failure::from) {
            tracing::debug!(%error, "answered by text");
            let text_match = self.text_match(response, &rules);
            return Ok(self.untokenised(text_match, reason_of(&error)));
        }

        if response.prompt_extent() != v1::PromptExtent::UntilMedia {
            return Ok(self.with_estimates(response, input).await);
        }

        // The tokens end at the first picture, and the text covers what follows.
        let text_match = match response.by_text.take() {
            Some(by_text) => Some(self.text_match(*by_text, &rules)),
            None => compat::ask_again_by_text(self, input, &rules).await.ok(),
        };
        Ok(ScoredPrompt {
            fallback: Some(FallbackReason::Media),
            text_match,
            ..self.tracked(response)
        })
    }

    /// Adds the match by text to an answer by tokens, unless the index of every engine is complete.
    async fn with_estimates(
        &mut self,
        mut response: v1::ScoreResponse,
        input: Input,
    ) -> ScoredPrompt {
        let has_missed_events = self.matcher.incomplete.exist(&response, self.shortlist);
        let may_lack_events =
            !self.is_memory_enough && incomplete::has_candidate_without_events(&response);
        let by_text = response.by_text.take();
        let prompt = self.tracked(response);

        let needs_estimates = has_missed_events
            || (may_lack_events
                && incomplete::has_engine_without_events(&prompt.holdings, self.shortlist));
        if !needs_estimates {
            return prompt;
        }

        // The box keeps this rare future from enlarging that of every request.
        let may_lack_rows = has_missed_events && self.shortlist.is_partial();
        Box::pin(self.add_text_match(prompt, by_text, input, may_lack_rows)).await
    }

    /// Asks by text, unless the scorer has answered `by_text` already. A failure costs only the estimates.
    async fn add_text_match(
        &mut self,
        mut prompt: ScoredPrompt,
        by_text: Option<Box<v1::ScoreResponse>>,
        input: Input,
        may_lack_rows: bool,
    ) -> ScoredPrompt {
        let rules = fallback_rules();
        let text_match = match (by_text, &self.request.route.tokens) {
            (Some(by_text), _) => Ok(self.text_match(*by_text, &rules)),
            (None, Some(tokens)) => self.by_text(as_completion(tokens, &rules), &rules).await,
            (None, None) => self.by_text(input.clone(), &rules).await,
        };
        let Ok(text_match) = text_match else {
            return prompt;
        };

        // The text may have brought engines onto the shortlist, whose events overrule it or predict the hit.
        if may_lack_rows
            && self.has_match_without_row(&prompt, &text_match)
            && let Ok(response) = self.score(input, Basis::Tokens).await
        {
            prompt = self.tracked(response);
        }

        prompt.text_match = Some(text_match.of_whole_prompt(self.request.parsed.bytes));
        prompt
    }

    fn has_match_without_row(&self, prompt: &ScoredPrompt, text_match: &TextMatch) -> bool {
        self.shortlist.scored_engines().into_iter().any(|engine| {
            let placement = Placement::whole(engine.id);
            text_match.share(placement) > 0.0 && prompt.holdings.of(placement).is_none()
        })
    }

    pub(super) async fn by_text(
        &mut self,
        input: Input,
        rules: &EstimatedRouting,
    ) -> Result<TextMatch, ScoreError> {
        let response = self.score(input, Basis::Text(rules)).await?;
        Ok(self.text_match(response, rules))
    }

    /// Asks about the shortlist. A partial one is first completed by the scorer's best holders, and
    /// only if that is not enough does a second query name all eligible engines.
    async fn score(
        &mut self,
        input: Input,
        basis: Basis<'_>,
    ) -> Result<v1::ScoreResponse, ScoreError> {
        let deadline = self.deadline().ok_or(ScoreError::NoTime)?;
        let older_scorers = &self.matcher.older_scorers;
        let mut query = self.scorer_request(input, basis);

        let mut partial_response = None;
        if self.shortlist.is_partial() && !older_scorers.need_all_engines() {
            query.request.best_holders = LONGEST_PREFIXES as u32;
            query.request.seed = rand::random();

            let mut response = self.send(&mut query, deadline).await?;
            if !older_scorers.have_answered(&response) && self.add_best_holders(&mut response) {
                return Ok(response);
            }

            query.request.best_holders = 0;
            query.request.seed = 0;
            partial_response = Some(response);
        }

        self.shortlist.add_all();
        let response = self.send(&mut query, deadline).await;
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
        let all_rows = response.endpoints.len();
        if let Some(cluster) = &self.matcher.cluster {
            response.endpoints.retain(|row| row.cluster == *cluster);
        }

        let mut eligible_rows = 0;
        let mut longest_blocks = 0;
        for row in &response.endpoints {
            if let Some(address) = SubsetEntry::parse(&row.address)
                && self.shortlist.is_eligible(address)
            {
                eligible_rows += 1;
                longest_blocks = longest_blocks.max(row.matched_blocks);
                if row.matched_blocks > 0 {
                    self.shortlist.add_address(address);
                }
            }
        }

        let is_enough = eligible_rows == all_rows || longest_blocks >= response.unlisted_blocks();
        let by_text = response.by_text.as_deref_mut();
        is_enough && by_text.is_none_or(|by_text| self.add_best_holders(by_text))
    }

    /// The query without its candidates.
    fn scorer_request(&self, input: Input, basis: Basis<'_>) -> ScorerRequest {
        let route = &self.request.route;
        let mut request = v1::ScoreRequest {
            request_id: truncated_to(&route.request_id, limits::REQUEST_ID_BYTES).to_owned(),
            model: self.request.model().to_owned(),
            input: Some(input),
            cache_salt: route
                .tokens
                .as_ref()
                .and_then(|tokens| tokens.cache_salt.clone()),
            include_route_keys: true,
            held_prefix_only: true,
            include_trace: true,
            include_servable: self.matcher.asks_for_servable,
            ..Default::default()
        };

        let estimation = |rules: &EstimatedRouting| v1::Estimation {
            block_bytes: rules.block_bytes,
            max_blocks: rules.max_blocks,
        };
        match basis {
            Basis::Tokens => {}
            Basis::TokensOrText(rules) => request.fallback = Some(estimation(rules)),
            Basis::Text(rules) => request.estimation = Some(estimation(rules)),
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
            affinity: self.request.hashes.scorer_affinity(),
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
            with_hashed_media(text, &fields.media).into()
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

    fn tracked(&self, response: v1::ScoreResponse) -> ScoredPrompt {
        ScoredPrompt::tracked(response, &self.request.parsed)
    }

    fn untokenised(&self, text_match: TextMatch, reason: FallbackReason) -> ScoredPrompt {
        ScoredPrompt {
            fallback: Some(reason),
            ..ScoredPrompt::estimated(text_match, self.request.parsed.bytes)
        }
    }

    fn text_match(&self, response: v1::ScoreResponse, rules: &EstimatedRouting) -> TextMatch {
        TextMatch::new(response, rules, &self.shortlist.compared_engines())
    }
}

/// Any match by text is better than none.
fn fallback_rules() -> EstimatedRouting {
    EstimatedRouting {
        threshold: 0.0,
        ..Default::default()
    }
}

/// Scorers compare token ids with estimated routes only inside a body.
fn as_completion(tokens: &TokenPrompt, rules: &EstimatedRouting) -> Input {
    let compared_bytes = rules.block_bytes as usize * rules.max_blocks as usize;
    let (ids, _) = tokens.ids_le.as_chunks::<4>();
    let compared = ids.iter().take(compared_bytes / size_of::<u32>());
    let ids: Vec<_> = compared.copied().map(u32::from_le_bytes).collect();

    let body = json!({"prompt": ids});
    Input::Completion(body.to_string().into())
}
