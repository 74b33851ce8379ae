//! The score of one endpoint and rank in the answer to a `Score` query.

use std::sync::Arc;

use proto_api::EndpointScoreIdentity;
use proto_api::v1::{self, EndpointScore, MediumTokens, Profile};
use proto_model::{Cursor, KeySpace, LearningPhase, Publisher};
use scorer_replica::KnownPublisher;

use super::matched::MatchedBlocks;
use crate::trust::EngineTrust;

/// One endpoint and rank of an outcome.
#[derive(Debug, Clone)]
pub struct ScoredEndpoint {
    pub publisher: Arc<Publisher>,
    pub(crate) held: MatchedBlocks,
    /// The publisher's position in its events. `None` until the store has reported it, and in
    /// estimates.
    pub(crate) cursor: Option<Cursor>,
    /// The publisher's place in its directory, if the score is about its events.
    pub(crate) slot: Option<usize>,
    pub(crate) learning: Option<LearningPhase>,
    /// Set when the score is added to a `ScoreListBuilder`.
    pub(crate) trust: EngineTrust,
    /// The endpoint's block format; that of its match, if there is one.
    pub(crate) format: Option<BlockFormat>,
    /// The reusable tokens, each with its cache tier's weight.
    pub(crate) weighted_hit: f64,
    pub(crate) score: f64,
    pub(crate) estimate: EstimatedPrefix,
}

/// The part of a prompt that estimated routes have at an endpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct EstimatedPrefix {
    pub(crate) keys: u32,
    pub(crate) tokens: u32,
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

impl ScoredEndpoint {
    /// Tokens per block. 0 if the endpoint has never stored a block of this model and the other
    /// endpoints do not agree on a size.
    pub fn block_size(&self) -> u32 {
        self.format.map_or(0, |format| format.block_size)
    }

    /// Tokens that the engine would reuse if it began now.
    pub fn reusable_tokens(&self) -> u32 {
        let whole = self.held.reusable.saturating_mul(self.block_size());
        whole.saturating_add(self.held.tail_tokens)
    }

    /// The cached prefix, including blocks that the engine cannot reuse. With `Profile::Text`, its bytes.
    pub(crate) fn matched_tokens(&self) -> u32 {
        let (_, matched) = self.held.tokens(self.block_size());
        u32::try_from(matched).unwrap_or(u32::MAX)
    }

    /// As [`EndpointScore::attention_only_tokens`].
    pub(crate) fn attention_only_tokens(&self) -> u32 {
        if self.held.attention > self.held.matched {
            self.matched_tokens().saturating_sub(self.reusable_tokens())
        } else {
            0
        }
    }

    /// The tokens that another cluster would estimate here. A sample of keys has a hybrid model's attention
    /// blocks, whether or not the engine can resume there.
    pub(crate) fn tokens_comparable_to_peers(&self) -> u32 {
        self.reusable_tokens()
            .saturating_add(self.attention_only_tokens())
    }

    /// As [`EndpointScore::is_proven_complete`].
    pub(crate) fn is_proven_complete(&self) -> bool {
        let identity = self.identity();
        let scored = EndpointScore {
            incarnation: identity.incarnation,
            last_event_us: identity.last_event_us,
            ..self.trust_only()
        };
        scored.is_proven_complete()
    }

    /// The fields that say how far the score can be believed.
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

    #[inline]
    pub(crate) fn identity(&self) -> EndpointScoreIdentity<'_> {
        EndpointScoreIdentity {
            cluster: self.publisher.endpoint.cluster(),
            address: self.publisher.endpoint.address(),
            rank: self.publisher.rank.0,
            incarnation: self.cursor.map_or(0, |cursor| cursor.incarnation.0),
            last_event_us: self.cursor.map_or(0, |cursor| cursor.timestamp.0),
        }
    }

    /// Whether both are the same [without their identities](Self::without_identity).
    #[inline]
    pub(crate) fn is_like(&self, other: &Self) -> bool {
        // All fields are named, so that a new one cannot be forgotten.
        let Self {
            publisher: _,
            cursor: _,
            slot: _,
            held,
            learning,
            trust,
            format,
            weighted_hit,
            score,
            estimate,
        } = self;

        *held == other.held
            && *learning == other.learning
            && *trust == other.trust
            && *format == other.format
            && weighted_hit.to_bits() == other.weighted_hit.to_bits()
            && score.to_bits() == other.score.to_bits()
            && *estimate == other.estimate
    }

    pub(crate) fn without_identity(&self) -> EndpointScore {
        let block_size = self.block_size();
        let profile = self
            .format
            .map_or(Profile::Content, |format| format.profile);
        let tokens = |blocks: u32| match profile {
            Profile::Text => 0,
            _ => blocks.saturating_mul(block_size),
        };
        let [gpu, cpu, disk, remote] = self.held.reusable_on.map(tokens);

        let scored = EndpointScore {
            matched_blocks: self.held.matched,
            matched_tokens: match profile {
                Profile::Text => 0,
                _ => self.matched_tokens(),
            },
            reusable_tokens: self.reusable_tokens(),
            by_medium: Some(MediumTokens {
                gpu: gpu.saturating_add(self.held.tail_tokens),
                cpu,
                disk,
                remote,
            }),
            score: self.score,
            block_size,
            profile: profile.into(),
            speculative_tokens: tokens(self.held.speculative),
            servable_tokens: tokens(self.held.servable),
            estimated_tokens: self.estimate.tokens,
            estimated_blocks: self.estimate.keys,
            ..self.trust_only()
        };
        scored.weighted(self.weighted_hit)
    }

    pub(crate) fn clear_match(&mut self) {
        self.held = MatchedBlocks::default();
        self.weighted_hit = 0.0;
        self.score = 0.0;
    }

    #[inline]
    pub(crate) fn unmatched(known: &KnownPublisher, format: Option<BlockFormat>) -> Self {
        Self {
            publisher: Arc::clone(&known.name),
            held: MatchedBlocks::default(),
            cursor: known.status.as_ref().map(|status| status.cursor),
            slot: Some(known.slot),
            learning: known.learning.map(|learning| learning.phase),
            trust: EngineTrust::NO_EVENTS,
            format,
            weighted_hit: 0.0,
            score: 0.0,
            estimate: EstimatedPrefix::default(),
        }
    }

    /// A score estimated from the prompt's text.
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
            weighted_hit: 0.0,
            score: (f64::from(blocks) / f64::from(prompt_blocks.max(1))).clamp(0.0, 1.0),
            estimate: EstimatedPrefix::default(),
        }
    }
}
