//! The result of a prompt's cache lookup: matches by tokens, matches by text, or the reason why there are none.

use std::sync::Arc;
use std::time::Duration;

use common_openai::{BYTES_PER_TOKEN, MULTIMODAL_ITEM_BYTES, PromptHashes};
use pool_discovery::EstimatedRoutingParameters;
use pool_monitor::{Engine, EngineId};
use proto_api::{FallbackReason, v1};

use super::Holdings;
use crate::DecisionMode;
use crate::memory::Placement;
use crate::request::ParsedRequest;

/// Tokens that do not grow with the body: a template's own text, or an image behind a short URL. A
/// scorer's token count is capped by this and [`TOKENS_PER_BYTE`].
const TOKENS_OVERHEAD: usize = 65_536;

/// Tokens that one byte of a body may stand for: a template may repeat it.
const TOKENS_PER_BYTE: usize = 4;

/// An older index has missed several of its store's heartbeats, and may lack a conversation's last turn.
const CURRENT_AGE_MS_MAX: u64 = 3_000;

pub(crate) struct ScoredPrompt {
    pub(crate) mode: DecisionMode,
    /// Why the scores are not exact.
    pub(crate) fallback: Option<FallbackReason>,
    /// Estimated from the prompt's bytes if no scorer has counted them. Among several renderings,
    /// the longest: see [`tokens_at`](Self::tokens_at).
    pub(crate) prompt_tokens: u32,
    /// The matches by tokens.
    pub(crate) holdings: Holdings,
    /// `holdings` cover this many leading tokens of the prompt.
    pub(crate) counted_tokens: u32,
    /// Set while the scorer is behind a store: the clusters whose stores are all current.
    pub(super) current_clusters: Option<Vec<String>>,
    /// How far the scorer was behind its stores, up to the age of a current index.
    pub(crate) index_age: Duration,
    /// The matches at peers, from their samples of keys. A score's cluster is the peer's name.
    pub(crate) peers: Vec<v1::EndpointScore>,
    /// Set where tokens are unknown, or the index of some engine is incomplete.
    pub(crate) text_match: Option<EstimatedRouteScores>,
    /// Empty unless a scorer has traced the prompt's tokens.
    pub(crate) trace: v1::PrefixTrace,
    /// How long scorers took; `None` if none has answered.
    pub(crate) scoring: Option<Duration>,
}

impl ScoredPrompt {
    /// Only the prompt's size is known.
    pub(super) fn unscored(mode: DecisionMode, bytes: usize) -> Self {
        Self {
            mode,
            fallback: None,
            prompt_tokens: guessed_tokens(bytes),
            holdings: Holdings::default(),
            counted_tokens: 0,
            current_clusters: None,
            index_age: Duration::ZERO,
            peers: Vec::new(),
            text_match: None,
            trace: v1::PrefixTrace::default(),
            scoring: None,
        }
    }

    pub(super) fn fallback(bytes: usize, reason: FallbackReason) -> Self {
        Self {
            fallback: Some(reason),
            ..Self::unscored(DecisionMode::Fallback, bytes)
        }
    }

    pub(super) fn tracked(response: v1::ScoreResponse, request: &ParsedRequest<'_>) -> Self {
        let guessed = Self::unscored(DecisionMode::Tracking, request.bytes);
        let lengths = response
            .renderings
            .iter()
            .map(|rendering| rendering.prompt_tokens);
        let counted_tokens = lengths
            .fold(response.prompt_tokens, u32::max)
            .min(tokens_max(request.bytes));

        // The scorer does not count tokens after the first image or the first prompt.
        let prompt_tokens = match response.prompt_extent() {
            // The rest must add to the length, or every engine with the system prompt would seem to have
            // the image too. It is at least one image, which may be no more than a URL in the body.
            v1::PromptExtent::UntilMedia => {
                let rest_bytes = request
                    .text()
                    .and_then(|(text, fields)| fields.first_multimodal_item(text, request.path))
                    .map_or(0, |item| item.bytes_to_prompt_end)
                    .max(MULTIMODAL_ITEM_BYTES);
                let with_rest = counted_tokens.saturating_add(guessed_tokens(rest_bytes));
                with_rest.max(guessed.prompt_tokens)
            }
            v1::PromptExtent::FirstPrompt => counted_tokens.max(guessed.prompt_tokens),
            _ => counted_tokens,
        };

        Self {
            current_clusters: current_clusters(&response),
            index_age: Duration::from_millis(response.age_ms.min(CURRENT_AGE_MS_MAX)),
            prompt_tokens,
            counted_tokens,
            holdings: Holdings::new(response.endpoints, response.route_keys)
                .with_renderings(response.renderings),
            peers: response.peers,
            trace: response.trace.unwrap_or_default(),
            ..guessed
        }
    }

    pub(super) fn estimated(text_match: EstimatedRouteScores, bytes: usize) -> Self {
        Self {
            text_match: Some(text_match),
            ..Self::unscored(DecisionMode::Estimated, bytes)
        }
    }

    /// The prompt's length as this engine renders it.
    pub(crate) fn tokens_at(&self, engine: EngineId) -> u32 {
        self.prompt_tokens - self.counted_tokens + self.counted_tokens_at(engine)
    }

    /// Those of them that `holdings` cover.
    pub(crate) fn counted_tokens_at(&self, engine: EngineId) -> u32 {
        match self.holdings.rendering(engine) {
            Some(rendering) => rendering.prompt_tokens.min(self.counted_tokens),
            None => self.counted_tokens,
        }
    }

    /// Whether the scorer had the newest events of a score's store.
    pub(crate) fn is_current(&self, score: &v1::EndpointScore) -> bool {
        self.current_clusters
            .as_ref()
            .is_none_or(|current| current.contains(&score.cluster))
    }

    /// Whether the whole prompt was compared by its tokens.
    pub(crate) fn is_exact(&self) -> bool {
        self.mode == DecisionMode::Tracking && self.fallback.is_none()
    }

    /// The share of the prompt that the best match by text must exceed to count.
    pub(crate) fn text_threshold(&self) -> f64 {
        let text_match = self.text_match.as_ref();
        text_match.map_or(0.0, |text_match| text_match.rules.threshold)
    }

    /// The best match by text, if it exceeds the threshold and stands in for tokens.
    pub(crate) fn matching_ratio(&self) -> Option<f64> {
        let best = self.text_match.as_ref()?.best_share;
        (!self.is_exact() && best > self.text_threshold()).then_some(best)
    }
}

fn current_clusters(response: &v1::ScoreResponse) -> Option<Vec<String>> {
    let behind = || {
        response
            .stores
            .iter()
            .filter(|store| store.age_ms > CURRENT_AGE_MS_MAX)
    };
    if response.age_ms <= CURRENT_AGE_MS_MAX && behind().next().is_none() {
        return None;
    }

    let clusters = response.stores.iter().map(|store| &store.cluster);
    let current = clusters.filter(|cluster| behind().all(|store| store.cluster != **cluster));
    Some(current.cloned().collect())
}

/// The endpoints that were sent the same text before, by estimated routes.
pub(crate) struct EstimatedRouteScores {
    pub(crate) rules: EstimatedRoutingParameters,
    pub(crate) holdings: Holdings,
    /// The largest share of the text that an eligible endpoint has seen.
    best_share: f64,
}

impl EstimatedRouteScores {
    pub(super) fn new(
        scores: &[v1::EndpointScore],
        hashes: &PromptHashes,
        rules: EstimatedRoutingParameters,
        eligible: &[&Arc<Engine>],
    ) -> Self {
        let estimated = scores.iter().filter(|score| score.estimated_blocks > 0);
        let by_text = estimated.map(|score| v1::EndpointScore {
            cluster: score.cluster.clone(),
            address: score.address.clone(),
            rank: score.rank,
            matched_blocks: score.estimated_blocks,
            ..Default::default()
        });

        let mut text_match = Self {
            rules,
            holdings: Holdings::new(by_text.collect(), Vec::new()),
            best_share: 0.0,
        };

        for engine in eligible {
            let share = text_match.share(Placement::whole(engine.candidate_id()), hashes);
            text_match.best_share = text_match.best_share.max(share);
        }
        text_match
    }

    /// The share of the text that an endpoint has seen.
    pub(crate) fn share(&self, placement: Placement, hashes: &PromptHashes) -> f64 {
        let score = self.holdings.of(placement);
        let keys = score.map_or(0, |score| score.matched_blocks as usize);
        hashes.share_of(keys.min(hashes.prefixes.len()))
    }
}

fn guessed_tokens(bytes: usize) -> u32 {
    u32::try_from(bytes / BYTES_PER_TOKEN).unwrap_or(u32::MAX)
}

fn tokens_max(bytes: usize) -> u32 {
    let tokens = bytes.saturating_mul(TOKENS_PER_BYTE);
    u32::try_from(tokens.saturating_add(TOKENS_OVERHEAD)).unwrap_or(u32::MAX)
}
