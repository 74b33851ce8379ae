//! The values of [`Decision::fallback`](crate::v1::Decision::fallback).

use crate::{Failure, FailureKind};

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

    /// The reason after a scorer's failure.
    #[must_use]
    pub fn of(failure: &Failure) -> Self {
        match failure.kind {
            FailureKind::InvalidArgument => Self::Refused,
            FailureKind::NotFound => Self::UnknownModel,
            FailureKind::FailedPrecondition => Self::NotConfigured,
            FailureKind::TooLarge => Self::TooLarge,
            FailureKind::Busy => Self::ScorerBusy,
            FailureKind::Unavailable => Self::Unavailable,
            FailureKind::DeadlineExceeded => Self::Late,
            FailureKind::Cancelled | FailureKind::Internal => Self::Internal,
        }
    }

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
