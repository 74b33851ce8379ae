//! What scorers are asked about a prompt, and what their answer means.
//!
//! ```text
//!  tokens ──refused, no tokenizer, unknown model──▶ text ──▶ load
//!     │  └──up to a picture──▶ tokens and text
//!     └──nobody answers─────────────────────────────────────▶ load
//! ```
//! Where the answer may not be all, what this picker has sent counts too.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto_api::v1::score_request::Input;
use proto_api::{limits, v1};
use router_discovery::{EstimatedRouting, PoolEndpoint, Strategy};

use crate::holdings::Holdings;
use crate::path::ApiPath;
use crate::request::ReadRequest;
use crate::sent_prompts::{PrefixHash, REMEMBERED_AGE, conversation_seed, prefix_hashes};
use crate::text::cut_to;
use crate::{DeciderSettings, Mode, RouteRequest, ScoreError, Scorers, multimodal};

/// What must be left of a request's time for everything but scorers.
pub(crate) const MARGIN: Duration = Duration::from_millis(20);

/// Bytes of a prompt per token, where nobody has counted them.
const BYTES_PER_TOKEN: usize = 4;

/// Tokens that a body of no length may still stand for: a template's own text, and
/// an image behind a short address. What a scorer counts beyond this and
/// [`TOKENS_PER_BYTE`] is not believed.
const TOKENS_BESIDE: usize = 65_536;

/// Tokens that one byte of a body may stand for: a template may repeat it.
const TOKENS_PER_BYTE: usize = 4;

/// What is known of a prompt.
pub(crate) struct ScoredPrompt {
    pub(crate) mode: Mode,
    /// Why nothing better is known than what [`mode`](Self::mode) says.
    pub(crate) fallback: Option<&'static str>,
    /// Estimated from the prompt's bytes where nobody has counted them.
    pub(crate) prompt_tokens: u32,
    /// Known by the prompt's tokens.
    pub(crate) holdings: Holdings,
    /// The first so many of `prompt_tokens` are those that `holdings` are about.
    counted_tokens: u32,
    /// How long engines' events have been taken into the index that `holdings` are from.
    index_age: Duration,
    /// Known by the prompt's text.
    pub(crate) text_match: Option<TextMatch>,
    /// Tell where the prompt was sent before.
    pub(crate) prefix_hashes: Vec<PrefixHash>,
    /// Decides among equal endpoints, so that a conversation stays although nobody knows it.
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
        eligible: &[&Arc<PoolEndpoint>],
    ) -> Self {
        let mut text_match = Self {
            rules: rules.clone(),
            holdings: Holdings::new(response.endpoints, response.route_keys),
            blocks: response.prompt_blocks,
            best: 0.0,
        };
        let endpoints = eligible.iter();
        let shares = endpoints.map(|endpoint| text_match.share(endpoint.address));
        text_match.best = shares.fold(0.0, f64::max);
        text_match
    }

    /// The share of the text that an address has seen.
    fn share(&self, address: SocketAddr) -> f64 {
        let holding = self.holdings.of(address);
        let matched = holding.map_or(0, |holding| holding.best.matched_blocks);
        (f64::from(matched) / f64::from(self.blocks.max(1))).min(1.0)
    }
}

impl ScoredPrompt {
    /// Nothing but the size.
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
        let counted = response.prompt_tokens.min(most_tokens(bytes));
        // What follows a picture or a first prompt is not counted.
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

    /// By text: the matching ratio and the threshold, if it is above.
    pub(crate) fn ratio_above(&self) -> Option<(f64, f64)> {
        let text_match = self.text_match.as_ref()?;
        let (ratio, threshold) = (text_match.best, text_match.rules.threshold);
        (ratio > threshold).then_some((ratio, threshold))
    }

    /// What counts of an address for the choice: reusable tokens, and the share of
    /// the prompt that need not be computed.
    pub(crate) fn prefix_at(&self, address: SocketAddr) -> (u32, f64) {
        let holding = self.holdings.of(address).map(|holding| holding.best);
        let counted = f64::from(self.counted_tokens) / f64::from(self.prompt_tokens.max(1));
        let held = holding.map_or((0, 0.0), |best| {
            let tokens = best.reusable_tokens.min(self.prompt_tokens);
            (tokens, best.score * counted)
        });
        let text_match = self.text_match.as_ref();
        match text_match.filter(|_| self.ratio_above().is_some()) {
            // What follows a picture is of use only where all before it is held.
            Some(_) if holding.is_some_and(|best| self.lacks_counted(best)) => held,
            Some(text_match) => self.or_share(held, text_match.share(address)),
            None => held,
        }
    }

    /// Whether an endpoint is known to lack more than the last block of the counted tokens.
    fn lacks_counted(&self, best: &v1::EndpointScore) -> bool {
        let lacking = self.counted_tokens.saturating_sub(best.reusable_tokens);
        lacking > best.block_size && self.has_events_of(best)
    }

    /// Whether the index has all that an address holds of the prompts that were sent there.
    pub(crate) fn is_indexed(&self, address: SocketAddr) -> bool {
        // Of a prompt with a picture only a part was compared.
        let holding = self
            .holdings
            .of(address)
            .filter(|_| self.fallback.is_none());
        holding.is_some_and(|holding| self.has_events_of(holding.best))
    }

    fn has_events_of(&self, best: &v1::EndpointScore) -> bool {
        match best.trust() {
            v1::Trust::Exact => true,
            // What is missing was there before the index.
            v1::Trust::Partial => self.index_age > REMEMBERED_AGE,
            _ => false,
        }
    }

    /// The same where such a share of the prompt was also sent to the address.
    pub(crate) fn or_sent(&self, held: (u32, f64), share: f64) -> (u32, f64) {
        let text_match = self.text_match.as_ref();
        if share > text_match.map_or(0.0, |text_match| text_match.rules.threshold) {
            self.or_share(held, share)
        } else {
            held
        }
    }

    /// The same where an address may also have seen such a share of the text.
    fn or_share(&self, held: (u32, f64), share: f64) -> (u32, f64) {
        // A float within u32: the prompt's tokens are its bound.
        let tokens = (share * f64::from(self.prompt_tokens)) as u32;
        (held.0.max(tokens), held.1.max(share))
    }
}

fn most_tokens(bytes: usize) -> u32 {
    let tokens = bytes.saturating_mul(TOKENS_PER_BYTE);
    u32::try_from(tokens.saturating_add(TOKENS_BESIDE)).unwrap_or(u32::MAX)
}

/// A prompt, and whom to ask about it.
pub(crate) struct ScoreCall<'a> {
    pub(crate) scorers: &'a Scorers,
    pub(crate) settings: &'a DeciderSettings,
    pub(crate) route: &'a RouteRequest,
    pub(crate) request: &'a ReadRequest<'a>,
    pub(crate) eligible: &'a [&'a Arc<PoolEndpoint>],
    /// Endpoints that may compute the prompt for one of these.
    pub(crate) prefill: &'a [&'a Arc<PoolEndpoint>],
}

impl ScoreCall<'_> {
    /// Asks what there is to ask. Always answers in time.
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

    /// By tokens; by text where scorers are well, but have no tokens for this prompt
    /// or for a part of it.
    async fn by_tokens(&self, input: Input) -> Result<ScoredPrompt, ScoreError> {
        // Whatever matches is better than nothing.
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

    /// The prompt as scorers take it, or why they do not.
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
        let per_mib = self.settings.score_timeout_per_mib.mul_f64(mib);
        (last > now).then(|| last.min(now + self.settings.score_timeout + per_mib))
    }

    /// All endpoints by name. More than a question may hold are left out: the
    /// answer then lists whoever holds anything, and others are dropped here.
    fn candidates(&self) -> Vec<String> {
        if self.eligible.len() + self.prefill.len() > limits::CANDIDATES {
            return Vec::new();
        }
        let endpoints = self.eligible.iter().chain(self.prefill);
        let addresses = endpoints.map(|endpoint| endpoint.address);
        match &self.settings.cluster {
            None => addresses.map(|address| address.to_string()).collect(),
            Some(cluster) => addresses
                .map(|address| format!("{cluster}/{address}"))
                .collect(),
        }
    }
}
