//! What is known of a prompt, by its tokens, by its text, or by its size alone.

use std::sync::Arc;
use std::time::Duration;

use proto_api::v1;
use router_discovery::EstimatedRouting;
use router_monitor::Engine;

use crate::Mode;
use crate::choose::held::{Evidence, Held};
use crate::choose::ranks::Slot;
use crate::choose::sources::Source;
use crate::filter::peers::PeerScores;
use crate::history::memory::CONFIRMED_TTL;
use crate::prefix::holdings::Holdings;
use crate::request::prompt_hashes::PromptHashes;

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
    pub(crate) counted_tokens: u32,
    /// How long the index behind `holdings` has received events.
    pub(crate) index_age: Duration,
    /// Matches by text.
    pub(crate) text_match: Option<TextMatch>,
    pub(crate) hashes: PromptHashes,
    pub(crate) adapter: Option<router_cost::AdapterId>,
    pub(crate) is_streamed: bool,
    /// How long scorers took.
    pub(crate) scoring: Option<Duration>,
    pub(crate) peers: PeerScores,
    /// Where its prefix can be fetched, best first.
    pub(crate) sources: Vec<Source>,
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
    pub(crate) fn new(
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
    pub(crate) fn by_load(bytes: usize) -> Self {
        Self {
            mode: Mode::Load,
            fallback: None,
            prompt_tokens: u32::try_from(bytes / BYTES_PER_TOKEN).unwrap_or(u32::MAX),
            holdings: Holdings::default(),
            counted_tokens: 0,
            index_age: Duration::ZERO,
            text_match: None,
            hashes: PromptHashes::default(),
            adapter: None,
            is_streamed: false,
            scoring: None,
            peers: PeerScores::default(),
            sources: Vec::new(),
        }
    }

    pub(crate) fn fallback(bytes: usize, reason: &'static str) -> Self {
        Self {
            mode: Mode::Fallback,
            fallback: Some(reason),
            ..Self::by_load(bytes)
        }
    }

    pub(crate) fn tracked(response: v1::ScoreResponse, bytes: usize) -> Self {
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

    pub(crate) fn estimated(text_match: TextMatch, bytes: usize) -> Self {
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

    /// What scorers say of an endpoint.
    pub(crate) fn evidence(&self, slot: Slot) -> Evidence {
        let mut evidence = Evidence::default();
        if let Some(row) = self.holdings.of(slot) {
            let counted = f64::from(self.counted_tokens) / f64::from(self.prompt_tokens.max(1));
            evidence.indexed = Held {
                tokens: row.reusable_tokens.min(self.prompt_tokens),
                share: row.score * counted,
            };
            evidence.speculative_tokens = row.speculative_tokens;
            let has_all_events = match row.trust() {
                v1::Trust::Exact => true,
                // The missing blocks predate the index, and so every remembered prompt.
                v1::Trust::Partial => self.index_age > CONFIRMED_TTL,
                _ => false,
            };
            // Tokens end at a picture. What follows is reusable only if all before it is cached.
            let lacking = self.counted_tokens.saturating_sub(row.reusable_tokens);
            evidence.is_complete =
                has_all_events && (self.fallback.is_none() || lacking > row.block_size);
        }
        evidence.estimated = self.text_match.as_ref().map_or(0.0, |it| it.share(slot));
        evidence
    }

    /// The share of the prompt that the best match by text must exceed.
    pub(crate) fn threshold(&self) -> f64 {
        self.text_match
            .as_ref()
            .map_or(0.0, |it| it.rules.threshold)
    }
}

fn tokens_max(bytes: usize) -> u32 {
    let tokens = bytes.saturating_mul(TOKENS_PER_BYTE);
    u32::try_from(tokens.saturating_add(TOKENS_OVERHEAD)).unwrap_or(u32::MAX)
}
