//! A score answer, independent of the wire format.

use std::fmt;

use proto_model::{
    BlockKey, Incarnation, Medium, Profile, Publisher, Revision, Timestamp, TokenId, Trust,
};

/// How much of a prompt each endpoint holds, and how fresh that information is.
#[derive(Debug, Clone, PartialEq)]
pub struct ScoreAnswer {
    /// The base model, after aliases and adapters are resolved.
    pub model: String,
    pub lora: Option<String>,
    /// Tokens of the whole prompt, if known.
    pub prompt_tokens: Option<u32>,
    /// Best first; ties are ordered by endpoint and rank.
    pub endpoints: Vec<EndpointScore>,
    /// Every change up to here is counted; 0 where several stores are followed.
    pub revision: Revision,
    /// Milliseconds since the replica was last up to date; the maximum over all stores.
    pub age_ms: u64,
    /// With several stores: stale unless all are live.
    pub state: ReplicaState,
    /// Empty with a single store.
    pub stores: Vec<StoreStanding>,
    /// At most [`crate::limits::WARNINGS`].
    pub warnings: Vec<String>,
    /// Candidates not known as serving this model, as they were named.
    pub unknown_candidates: Vec<String>,
    /// The prompt's token ids, if they were asked for.
    pub token_ids: Vec<TokenId>,
    /// The prompt's keys, if they were asked for; at most
    /// [`crate::limits::ROUTE_KEY_LISTS`].
    pub route_keys: Vec<RouteKeys>,
    /// With estimation, the number of text blocks that were looked up; otherwise 0.
    pub prompt_blocks: u32,
    /// Whether `prompt_tokens` is estimated from the length of the text.
    pub prompt_tokens_estimated: bool,
    /// How much of the prompt the answer is about.
    pub prompt_extent: PromptExtent,
}

/// How much of a prompt was looked up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum PromptExtent {
    #[default]
    Whole,
    /// Up to the first part that is not text.
    UntilMedia,
    /// The first of a completion's several prompts.
    FirstPrompt,
}

impl PromptExtent {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Whole => "whole",
            Self::UntilMedia => "until_media",
            Self::FirstPrompt => "first_prompt",
        }
    }
}

/// A prompt's keys in one key space, first block to last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteKeys {
    pub profile: KeyProfile,
    /// Tokens per block; bytes for [`KeyProfile::Text`].
    pub block_size: u32,
    /// The keys, at most [`crate::limits::ROUTE_KEYS`].
    pub keys: Vec<BlockKey>,
}

/// How the keys of an answer are computed. Blocks from events have `Content` or `Engine` keys.
/// `Text` is only for estimated routes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KeyProfile {
    /// From token ids and extra keys.
    Content,
    /// From the engine's own hash.
    Engine,
    /// From the prompt's text.
    Text,
}

impl From<Profile> for KeyProfile {
    fn from(profile: Profile) -> Self {
        match profile {
            Profile::Content => Self::Content,
            Profile::Engine => Self::Engine,
        }
    }
}

impl fmt::Display for KeyProfile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Content => "content",
            Self::Engine => "engine",
            Self::Text => "text",
        })
    }
}

/// One endpoint and rank of an answer.
#[derive(Debug, Clone, PartialEq)]
pub struct EndpointScore {
    pub publisher: Publisher,
    /// Consecutive blocks from the prompt's first one, on any medium.
    pub matched_blocks: u32,
    /// What the engine will not compute again: vLLM's `cached_tokens`.
    pub reusable_tokens: u32,
    /// The reusable tokens on their fastest medium, in [`Medium::ALL`]'s order.
    pub by_medium: [u32; Medium::ALL.len()],
    /// Weighted reusable tokens over the prompt's tokens, 0 to 1.
    pub score: f64,
    pub trust: Trust,
    pub incarnation: Incarnation,
    /// Tokens per block; bytes for [`KeyProfile::Text`], whose token counts are all 0.
    pub block_size: u32,
    pub profile: KeyProfile,
    /// The newest event's time, by the engine's clock.
    pub last_event: Timestamp,
    /// The part of the reusable tokens that is known only from a routing decision
    /// which the engine has not confirmed yet.
    pub speculative_tokens: u32,
}

impl EndpointScore {
    /// Tokens of the matched blocks, including the prompt's last token; 0 for text blocks.
    #[must_use]
    pub fn matched_tokens(&self) -> u32 {
        match self.profile {
            KeyProfile::Text => 0,
            _ => self.matched_blocks.saturating_mul(self.block_size),
        }
    }

    /// Reusable tokens whose fastest medium is `medium`.
    #[must_use]
    pub fn on(&self, medium: Medium) -> u32 {
        self.by_medium[medium as usize]
    }
}

/// The freshness of one of several followed stores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreStanding {
    /// The cluster that its endpoints are listed under, or the store's number.
    pub cluster: String,
    /// Every change up to here is counted.
    pub revision: Revision,
    pub age_ms: u64,
    pub state: ReplicaState,
}

/// The state of a replica's connection to its store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ReplicaState {
    /// The first snapshot is not loaded yet.
    Starting,
    Live,
    /// Disconnected or lagging. Answers are correct as of their revision.
    Stale,
}

impl ReplicaState {
    /// The lower-case name used in JSON answers and metrics.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Live => "live",
            Self::Stale => "stale",
        }
    }
}

impl fmt::Display for ReplicaState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
