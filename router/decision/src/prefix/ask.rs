//! Asks scorers about a prompt and interprets their answer.
//!
//! ```text
//!  tokens ──refused, no tokenizer, unknown model──▶ text ──▶ load
//!     │  └──up to a picture──▶ tokens and text
//!     └──no answer─────────────────────────────────────────▶ load
//! ```
//! A scorer falls back to text by itself, and older ones are asked again. Where the answer may be
//! incomplete, the prompts that this picker has sent count too.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use proto_api::v1::score_request::Input;
use proto_api::{Failure, limits, v1};
use router_discovery::{EstimatedRouting, Strategy};
use router_monitor::Engine;

use crate::filter::shortlist::Shortlist;
use crate::prefix::scored::{ScoredPrompt, TextMatch};
use crate::request::ReadRequest;
use crate::request::prompt_hashes::PromptHashes;
use crate::scorer_client::reason_of;
use crate::{Decider, Mode, RouteRequest, ScoreError, ScorerRequest};
use router_openai::ApiPath;
use router_openai::truncated_to;
use router_openai::with_hashed_media;

/// The part of a request's deadline that is reserved for the steps after scoring.
pub(crate) const MARGIN: Duration = Duration::from_millis(20);

/// Engines announce their first blocks after their first requests. If this many have brought no
/// event, the engines send none.
const REQUESTS_WITHOUT_EVENTS: u64 = 100;

/// The scoring step of one request.
pub(crate) struct ScoreCall<'a> {
    pub(crate) decider: &'a Decider,
    pub(crate) shortlist: &'a Shortlist<'a>,
    pub(crate) route: &'a RouteRequest,
    pub(crate) request: &'a ReadRequest<'a>,
    pub(crate) eligible: &'a [&'a Arc<Engine>],
    /// Prefill endpoints and drained sources, which may give an eligible one its KV cache.
    pub(crate) helpers: &'a [&'a Arc<Engine>],
}

/// No prompt is hashed where only load counts.
pub(crate) fn hashes_for(
    strategy: &Strategy,
    route: &RouteRequest,
    request: &ReadRequest<'_>,
) -> PromptHashes {
    match strategy {
        Strategy::LoadOnly => PromptHashes::default(),
        _ => PromptHashes::of(route, request),
    }
}

impl ScoreCall<'_> {
    /// Always returns before the request's deadline.
    pub(crate) async fn ask(&self, strategy: &Strategy, hashes: PromptHashes) -> ScoredPrompt {
        let bytes = self.request.bytes;
        if *strategy == Strategy::LoadOnly {
            return ScoredPrompt::by_load(bytes);
        }
        self.shortlist.add_sent(&hashes);
        let scored = match strategy {
            _ if !self.request.is_scored() => ScoredPrompt::by_load(bytes),
            Strategy::Tracking(_) if self.is_needless() => ScoredPrompt {
                mode: Mode::Estimated,
                ..ScoredPrompt::by_load(bytes)
            },
            _ => self.ask_scorers(strategy).await,
        };
        // Other requests of the prefix may have been sent meanwhile.
        self.shortlist.add_sent(&hashes);
        ScoredPrompt { hashes, ..scored }
    }

    /// Whether the prompts that this picker has sent say all that a scorer could.
    fn is_needless(&self) -> bool {
        let (decider, model) = (self.decider, self.request.target_model());
        decider.decisions.load(Relaxed) >= REQUESTS_WITHOUT_EVENTS
            && decider.scorers.own().is_some_and(|own| own.knows_only_own_routes(model))
            // Otherwise the prompt's exact length decides which engines have room for it.
            && decider.engines.same_models().is_some()
    }

    async fn ask_scorers(&self, strategy: &Strategy) -> ScoredPrompt {
        let bytes = self.request.bytes;
        let input = match self.input() {
            Ok(input) => input,
            Err(reason) => return ScoredPrompt::fallback(bytes, reason),
        };
        let began = Instant::now();
        let scored = match strategy {
            _ if self.route.tokens.is_some() => {
                let response = self.score(input, None, None).await;
                response.map(|response| ScoredPrompt {
                    index_age: self.decider.scorers.index_age(),
                    ..ScoredPrompt::tracked(response, bytes)
                })
            }
            Strategy::Estimated(rules) => {
                let text_match = self.by_text(input, rules).await;
                text_match.map(|text_match| ScoredPrompt::estimated(text_match, bytes))
            }
            _ => self.by_tokens(input).await,
        };
        match scored {
            Ok(scored) => ScoredPrompt {
                scoring: Some(began.elapsed()),
                ..scored
            },
            Err(error) => {
                tracing::debug!(%error, "scores are not used");
                ScoredPrompt::fallback(bytes, error.reason())
            }
        }
    }

    /// Scores by tokens. Falls back to text if scorers work but cannot tokenise all of the prompt.
    async fn by_tokens(&self, input: Input) -> Result<ScoredPrompt, ScoreError> {
        // Any match is better than none.
        let rules = EstimatedRouting {
            threshold: 0.0,
            ..Default::default()
        };
        let text_match = |response| self.text_match(response, &rules);
        let estimated = |text_match, reason| ScoredPrompt {
            fallback: Some(reason),
            ..ScoredPrompt::estimated(text_match, self.request.bytes)
        };
        let mut response = match self.score(input.clone(), None, Some(&rules)).await {
            Ok(response) => response,
            Err(error) if error.retryable() => return Err(error),
            Err(error) => {
                tracing::debug!(%error, "asking by text");
                return Ok(estimated(
                    self.by_text(input, &rules).await?,
                    error.reason(),
                ));
            }
        };
        if let Some(error) = response.no_tokens.take().map(Failure::from) {
            tracing::debug!(%error, "answered by text");
            return Ok(estimated(text_match(response), reason_of(&error)));
        }
        let until_media = response.prompt_extent() == v1::PromptExtent::UntilMedia;
        let by_text = response.by_text.take();
        let peers = std::mem::take(&mut response.peers);
        let mut scored = ScoredPrompt::tracked(response, self.request.bytes);
        scored.peers.rows = peers;
        scored.index_age = self.decider.scorers.index_age();
        if until_media {
            scored.fallback = Some("media");
            scored.text_match = match by_text {
                Some(response) => Some(text_match(*response)),
                None => self.by_text(input, &rules).await.ok(),
            };
        }
        Ok(scored)
    }

    async fn by_text(
        &self,
        input: Input,
        rules: &EstimatedRouting,
    ) -> Result<TextMatch, ScoreError> {
        let response = self.score(input, Some(rules), None).await?;
        Ok(self.text_match(response, rules))
    }

    fn text_match(&self, response: v1::ScoreResponse, rules: &EstimatedRouting) -> TextMatch {
        let new = |engines: &[&Arc<Engine>]| TextMatch::new(response, rules, engines);
        self.shortlist.with_listed(self.eligible, new)
    }

    async fn score(
        &self,
        input: Input,
        estimation: Option<&EstimatedRouting>,
        fallback: Option<&EstimatedRouting>,
    ) -> Result<v1::ScoreResponse, ScoreError> {
        let deadline = self.deadline().ok_or(ScoreError::NoTime)?;
        let wire = |rules: &EstimatedRouting| v1::Estimation {
            block_bytes: rules.block_bytes,
            max_blocks: rules.max_blocks,
        };
        let decider = self.decider;
        let document = self
            .request
            .text()
            .map(|(_, fields)| fields.document.clone());
        let question = ScorerRequest {
            request: v1::ScoreRequest {
                request_id: truncated_to(&self.route.request_id, limits::REQUEST_ID_BYTES)
                    .to_owned(),
                model: self.request.target_model().to_owned(),
                input: Some(input),
                cache_salt: (self.route.tokens.as_ref()).and_then(|it| it.cache_salt.clone()),
                include_route_keys: true,
                held_prefix_only: true,
                include_servable: decider.settings.fetch.enabled,
                estimation: estimation.map(wire),
                fallback: fallback.map(wire),
                ..Default::default()
            },
            candidates: match self.shortlist.is_large() {
                true => Vec::new(),
                false => decider.names([self.eligible, self.helpers]),
            },
            document: document.unwrap_or_default(),
        };
        let bytes = self.request.bytes;
        self.shortlist.score(question, bytes, deadline).await
    }

    /// The prompt for a score request, or the reason for the fallback.
    fn input(&self) -> Result<Input, &'static str> {
        if let Some(tokens) = &self.route.tokens {
            return Ok(Input::TokenIdsLe(tokens.ids_le.clone()));
        }
        let (text, fields) = self.request.text().ok_or("unread")?;
        let mut body = text.clone();
        if !self.request.path.is_scored_as_sent() {
            body = self.request.as_completion().ok_or("unread")?.into();
        } else if body.len() > limits::PROMPT_BYTES {
            body = with_hashed_media(text, &fields.media).into();
        }
        match self.request.path {
            _ if body.len() > limits::PROMPT_BYTES => Err("too_large"),
            ApiPath::Completion | ApiPath::Generate | ApiPath::OllamaGenerate => {
                Ok(Input::Completion(body))
            }
            ApiPath::Responses => Ok(Input::Responses(body)),
            ApiPath::Messages => Ok(Input::Messages(body)),
            _ => Ok(Input::Chat(body)),
        }
    }

    /// When scorers must have answered; `None` if there is no time to ask.
    fn deadline(&self) -> Option<Instant> {
        let now = Instant::now();
        let last = self.route.deadline.checked_sub(MARGIN)?;
        let mib = self.request.bytes as f64 / f64::from(1 << 20);
        let per_mib = self.decider.settings.scorer_timeout_per_mib.mul_f64(mib);
        (last > now).then(|| last.min(now + self.decider.settings.scorer_timeout + per_mib))
    }
}
