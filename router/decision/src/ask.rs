//! Asks scorers about a prompt and interprets their answer.
//!
//! ```text
//!  tokens ──refused, no tokenizer, unknown model──▶ text ──▶ load
//!     │  └──up to a picture──▶ tokens and text
//!     └──no answer─────────────────────────────────────────▶ load
//! ```
//! Where the answer may be incomplete, the prompts that this picker has sent count too.

use std::sync::Arc;
use std::time::{Duration, Instant};

use proto_api::v1::score_request::Input;
use proto_api::{limits, v1};
use router_discovery::{Engine, EstimatedRouting, Strategy};

use crate::holdings::Holdings;
use crate::ranks::Slot;
use crate::report::cut_to;
use crate::request::{ApiPath, ReadRequest};
use crate::sent_prompts::{PROMPT_TTL, PrefixHash, conversation_seed, prefix_hashes};
use crate::{Mode, PickerSettings, RouteRequest, ScoreError, Scorers, multimodal};

/// The part of a request's deadline that is reserved for the steps after scoring.
pub(crate) const MARGIN: Duration = Duration::from_millis(20);

/// Estimate for prompts that no scorer has tokenised.
const BYTES_PER_TOKEN: usize = 4;

/// Tokens that do not grow with the body: a template's own text, or an image behind a short URL. A
/// scorer's token count is capped by this and [`TOKENS_PER_BYTE`].
const TOKENS_OVERHEAD: usize = 65_536;

/// Tokens that one byte of a body may stand for: a template may repeat it.
const TOKENS_PER_BYTE: usize = 4;

/// What is known of a prompt.
pub(crate) struct ScoredPrompt {
    pub(crate) mode: Mode,
    /// Why the scores are not exact: one of [`FALLBACK_REASONS`](crate::FALLBACK_REASONS).
    pub(crate) fallback: Option<&'static str>,
    /// Estimated from the prompt's bytes if no scorer has counted them.
    pub(crate) prompt_tokens: u32,
    /// Matches by tokens.
    pub(crate) holdings: Holdings,
    /// `holdings` cover this many leading tokens of the prompt.
    counted_tokens: u32,
    /// How long the index behind `holdings` has received events.
    index_age: Duration,
    /// Matches by text.
    pub(crate) text_match: Option<TextMatch>,
    /// Used to find the endpoints that were sent the same prefix.
    pub(crate) prefix_hashes: Vec<PrefixHash>,
    /// Breaks ties, so that a conversation stays on one endpoint even without any match.
    pub(crate) seed: Option<u64>,
    /// How long scorers took.
    pub(crate) scoring: Option<Duration>,
}

pub(crate) struct TextMatch {
    pub(crate) rules: EstimatedRouting,
    pub(crate) holdings: Holdings,
    /// Whole blocks of the text.
    blocks: u32,
    /// The largest share of them that an eligible endpoint has seen.
    best: f64,
}

impl TextMatch {
    fn new(
        response: v1::ScoreResponse,
        rules: &EstimatedRouting,
        eligible: &[&Arc<Engine>],
    ) -> Self {
        let mut text_match = Self {
            rules: rules.clone(),
            holdings: Holdings::new(response.endpoints, response.route_keys),
            blocks: response.prompt_blocks,
            best: 0.0,
        };
        let endpoints = eligible.iter();
        let shares = endpoints.map(|endpoint| text_match.share(Slot::whole(endpoint.id)));
        text_match.best = shares.fold(0.0, f64::max);
        text_match
    }

    /// The share of the text that an address has seen.
    fn share(&self, slot: Slot) -> f64 {
        let holding = self.holdings.of(slot);
        let matched = holding.map_or(0, |holding| holding.matched_blocks);
        (f64::from(matched) / f64::from(self.blocks.max(1))).min(1.0)
    }
}

impl ScoredPrompt {
    /// Only the prompt's size is known.
    fn by_load(bytes: usize) -> Self {
        Self {
            mode: Mode::Load,
            fallback: None,
            prompt_tokens: u32::try_from(bytes / BYTES_PER_TOKEN).unwrap_or(u32::MAX),
            holdings: Holdings::default(),
            counted_tokens: 0,
            index_age: Duration::ZERO,
            text_match: None,
            prefix_hashes: Vec::new(),
            seed: None,
            scoring: None,
        }
    }

    fn fallback(bytes: usize, reason: &'static str) -> Self {
        Self {
            mode: Mode::Fallback,
            fallback: Some(reason),
            ..Self::by_load(bytes)
        }
    }

    fn tracked(response: v1::ScoreResponse, bytes: usize) -> Self {
        let guessed = Self::by_load(bytes);
        let counted = response.prompt_tokens.min(tokens_max(bytes));
        // The scorer does not count tokens after the first image or the first prompt.
        let prompt_tokens = match response.prompt_extent() {
            v1::PromptExtent::UntilMedia | v1::PromptExtent::FirstPrompt => {
                counted.max(guessed.prompt_tokens)
            }
            _ => counted,
        };
        Self {
            mode: Mode::Tracking,
            prompt_tokens,
            counted_tokens: counted,
            holdings: Holdings::new(response.endpoints, response.route_keys),
            ..guessed
        }
    }

    fn estimated(text_match: TextMatch, bytes: usize) -> Self {
        Self {
            mode: Mode::Estimated,
            text_match: Some(text_match),
            ..Self::by_load(bytes)
        }
    }

    /// The best text match ratio and the threshold, if the ratio exceeds it.
    pub(crate) fn ratio_above(&self) -> Option<(f64, f64)> {
        let text_match = self.text_match.as_ref()?;
        let (ratio, threshold) = (text_match.best, text_match.rules.threshold);
        (ratio > threshold).then_some((ratio, threshold))
    }

    /// The reusable tokens at an address, and the share of the prompt that need not be computed
    /// there.
    pub(crate) fn prefix_at(&self, slot: Slot) -> (u32, f64) {
        let holding = self.holdings.of(slot);
        let counted = f64::from(self.counted_tokens) / f64::from(self.prompt_tokens.max(1));
        let held = holding.map_or((0, 0.0), |best| {
            let tokens = best.reusable_tokens.min(self.prompt_tokens);
            (tokens, best.score * counted)
        });
        let text_match = self.text_match.as_ref();
        match text_match.filter(|_| self.ratio_above().is_some()) {
            // Text after an image is reusable only if everything before the image is cached.
            Some(_) if holding.is_some_and(|best| self.lacks_counted(best)) => held,
            Some(text_match) => self.or_share(held, text_match.share(slot)),
            None => held,
        }
    }

    /// Whether an endpoint is known to lack more than the last block of the counted tokens.
    fn lacks_counted(&self, best: &v1::EndpointScore) -> bool {
        let lacking = self.counted_tokens.saturating_sub(best.reusable_tokens);
        lacking > best.block_size && self.has_events_of(best)
    }

    /// Whether the index has every block that an address holds of the prompts sent to it.
    pub(crate) fn is_indexed(&self, slot: Slot) -> bool {
        // Only a part of a prompt with an image was compared.
        let holding = self.holdings.of(slot).filter(|_| self.fallback.is_none());
        holding.is_some_and(|holding| self.has_events_of(holding))
    }

    fn has_events_of(&self, best: &v1::EndpointScore) -> bool {
        match best.trust() {
            v1::Trust::Exact => true,
            // The missing blocks predate the index, and so every remembered prompt.
            v1::Trust::Partial => self.index_age > PROMPT_TTL,
            _ => false,
        }
    }

    /// Raises `held` to the `share` of the prompt that was sent to the address, if that exceeds the
    /// threshold.
    pub(crate) fn or_sent(&self, held: (u32, f64), share: f64) -> (u32, f64) {
        let text_match = self.text_match.as_ref();
        if share > text_match.map_or(0.0, |text_match| text_match.rules.threshold) {
            self.or_share(held, share)
        } else {
            held
        }
    }

    /// Raises `held` to at least `share` of the prompt.
    fn or_share(&self, held: (u32, f64), share: f64) -> (u32, f64) {
        // Fits in u32: the prompt's tokens are the upper bound.
        let tokens = (share * f64::from(self.prompt_tokens)) as u32;
        (held.0.max(tokens), held.1.max(share))
    }
}

fn tokens_max(bytes: usize) -> u32 {
    let tokens = bytes.saturating_mul(TOKENS_PER_BYTE);
    u32::try_from(tokens.saturating_add(TOKENS_OVERHEAD)).unwrap_or(u32::MAX)
}

/// The scoring step of one request.
pub(crate) struct ScoreCall<'a> {
    pub(crate) scorers: &'a Scorers,
    pub(crate) settings: &'a PickerSettings,
    pub(crate) route: &'a RouteRequest,
    pub(crate) request: &'a ReadRequest<'a>,
    pub(crate) eligible: &'a [&'a Arc<Engine>],
    /// Prefill endpoints, which may compute the prompt for an eligible one.
    pub(crate) prefill: &'a [&'a Arc<Engine>],
}

impl ScoreCall<'_> {
    /// Always returns before the request's deadline.
    pub(crate) async fn ask(&self, strategy: &Strategy) -> ScoredPrompt {
        let bytes = self.request.bytes;
        if !self.request.is_scored() || *strategy == Strategy::LoadOnly {
            return ScoredPrompt::by_load(bytes);
        }
        let mut scored = self.ask_scorers(strategy).await;
        if let Some((text, fields)) = self.request.text() {
            let model = self.request.target_model();
            scored.prefix_hashes = prefix_hashes(model, text, &fields.prompt_at, &fields.media);
            scored.seed = conversation_seed(&text[fields.prompt_at.clone()]);
        }
        scored
    }

    async fn ask_scorers(&self, strategy: &Strategy) -> ScoredPrompt {
        let bytes = self.request.bytes;
        let input = match self.input() {
            Ok(input) => input,
            Err(reason) => return ScoredPrompt::fallback(bytes, reason),
        };
        let began = Instant::now();
        let scored = match strategy {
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
        let response = match self.score(input.clone(), None).await {
            Ok(response) => response,
            Err(error) if error.retryable() => return Err(error),
            Err(error) => {
                tracing::debug!(%error, "asking by text");
                let text_match = self.by_text(input, &rules).await?;
                return Ok(ScoredPrompt {
                    fallback: Some(error.reason()),
                    ..ScoredPrompt::estimated(text_match, self.request.bytes)
                });
            }
        };
        let until_media = response.prompt_extent() == v1::PromptExtent::UntilMedia;
        let mut scored = ScoredPrompt::tracked(response, self.request.bytes);
        scored.index_age = self.scorers.index_age();
        if until_media {
            scored.fallback = Some("media");
            scored.text_match = self.by_text(input, &rules).await.ok();
        }
        Ok(scored)
    }

    async fn by_text(
        &self,
        input: Input,
        rules: &EstimatedRouting,
    ) -> Result<TextMatch, ScoreError> {
        let estimation = v1::Estimation {
            block_bytes: rules.block_bytes,
            max_blocks: rules.max_blocks,
        };
        let response = self.score(input, Some(estimation)).await?;
        Ok(TextMatch::new(response, rules, self.eligible))
    }

    async fn score(
        &self,
        input: Input,
        estimation: Option<v1::Estimation>,
    ) -> Result<v1::ScoreResponse, ScoreError> {
        let deadline = self.deadline().ok_or(ScoreError::NoTime)?;
        let request = v1::ScoreRequest {
            request_id: cut_to(&self.route.request_id, limits::REQUEST_ID_BYTES).to_owned(),
            model: self.request.target_model().to_owned(),
            input: Some(input),
            candidates: self.candidates(),
            include_route_keys: true,
            held_prefix_only: true,
            estimation,
            ..Default::default()
        };
        let bytes = self.request.bytes;
        self.scorers.score(request, bytes, deadline).await
    }

    /// The prompt for a score request, or the reason for the fallback.
    fn input(&self) -> Result<Input, &'static str> {
        let (text, fields) = self.request.text().ok_or("unread")?;
        let mut body = text.clone();
        if body.len() > limits::PROMPT_BYTES {
            body = multimodal::hashed(text, &fields.media).into();
        }
        match self.request.path {
            _ if body.len() > limits::PROMPT_BYTES => Err("too_large"),
            ApiPath::Completion => Ok(Input::Completion(body)),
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
        let per_mib = self.settings.scorer_timeout_per_mib.mul_f64(mib);
        (last > now).then(|| last.min(now + self.settings.scorer_timeout + per_mib))
    }

    /// The names of all endpoints, or none if they exceed the limit of a score request. The scorer
    /// then lists every endpoint with a match, and the ineligible ones are ignored here.
    fn candidates(&self) -> Vec<String> {
        if self.eligible.len() + self.prefill.len() > limits::CANDIDATES {
            return Vec::new();
        }
        let endpoints = self.eligible.iter().chain(self.prefill);
        let addresses = endpoints.map(|endpoint| endpoint.id.address);
        match &self.settings.cluster {
            None => addresses.map(|address| address.to_string()).collect(),
            Some(cluster) => addresses
                .map(|address| format!("{cluster}/{address}"))
                .collect(),
        }
    }
}
