//! The words that describe a decision in metrics, in the log and in `kvatlas why`.

use router_cost::SelectionReason;

/// How a decision came about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecisionMode {
    /// By what engines announced.
    Tracking,
    /// By where requests went before.
    Estimated,
    /// By load, because nothing else was asked for or the path is not scored.
    Load,
    /// By load, because scorers gave no answer that can be used.
    Fallback,
}

impl DecisionMode {
    /// Every mode, in the order of [`DecisionStats::modes`](super::DecisionStats::modes).
    pub const ALL: [Self; 4] = [Self::Tracking, Self::Estimated, Self::Load, Self::Fallback];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tracking => "tracking",
            Self::Estimated => "estimated",
            Self::Load => "load",
            Self::Fallback => "fallback",
        }
    }
}

/// Why a prompt was not compared whole by its tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FallbackReason {
    /// No scorer is configured or known.
    NoScorer,
    /// Every scorer has failed lately.
    LeftOut,
    /// This picker has as many queries under way as it may.
    Busy,
    /// No scorer answered in time.
    Late,
    /// The scorer's index is too old.
    Stale,
    /// The scorer calls the prompt invalid.
    Refused,
    /// The scorer does not know the model.
    UnknownModel,
    /// The scorer lacks something for the model, such as its tokenizer.
    NotConfigured,
    /// The prompt exceeds the limit of a query.
    TooLarge,
    /// The scorer has refused the query, or so many others that this one was not sent.
    ScorerBusy,
    /// The scorer cannot be reached, or is not ready.
    Unavailable,
    /// The scorer has failed.
    Internal,
    /// The request's deadline left no time to ask.
    Deadline,
    /// The body could not be read.
    Unread,
    /// The tokens end at a picture, sound or video.
    Media,
}

impl FallbackReason {
    /// In the order of the declaration, by which counters are indexed.
    pub const ALL: [Self; 15] = [
        Self::NoScorer,
        Self::LeftOut,
        Self::Busy,
        Self::Late,
        Self::Stale,
        Self::Refused,
        Self::UnknownModel,
        Self::NotConfigured,
        Self::TooLarge,
        Self::ScorerBusy,
        Self::Unavailable,
        Self::Internal,
        Self::Deadline,
        Self::Unread,
        Self::Media,
    ];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoScorer => "no_scorer",
            Self::LeftOut => "left_out",
            Self::Busy => "busy",
            Self::Late => "late",
            Self::Stale => "stale",
            Self::Refused => "refused",
            Self::UnknownModel => "unknown_model",
            Self::NotConfigured => "not_configured",
            Self::TooLarge => "too_large",
            Self::ScorerBusy => "scorer_busy",
            Self::Unavailable => "unavailable",
            Self::Internal => "internal",
            Self::Deadline => "deadline",
            Self::Unread => "unread",
            Self::Media => "media",
        }
    }
}

/// Why the chosen endpoint comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PickReason {
    /// It has the longest prefix.
    Prefix,
    /// All have the same prefix, and it has the least load.
    Load,
    /// Another has a longer prefix, but too much load.
    Spill,
    /// There is no other.
    Only,
}

impl PickReason {
    /// In the order of the declaration, by which counters are indexed.
    pub(crate) const ALL: [Self; 4] = [Self::Prefix, Self::Load, Self::Spill, Self::Only];

    #[must_use]
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Prefix => "prefix",
            Self::Load => "load",
            Self::Spill => "spill",
            Self::Only => "only",
        }
    }
}

impl From<SelectionReason> for PickReason {
    fn from(reason: SelectionReason) -> Self {
        match reason {
            SelectionReason::Prefix => Self::Prefix,
            SelectionReason::Load => Self::Load,
            SelectionReason::Spill { .. } => Self::Spill,
            SelectionReason::Only => Self::Only,
        }
    }
}
