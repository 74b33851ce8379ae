//! Why an engine's load could not be read.

use common_engine::CallError;

/// Why a scrape failed. Every failure is retried.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScrapeError {
    #[error(transparent)]
    Call(#[from] CallError),
    /// An answer without metrics. Redirects are not followed.
    #[error("status {status} instead of 200: is the engine serving /metrics on this port?")]
    Status { status: u16 },
    #[error("{metric} is not among the metrics: are the engine's metrics switched on?")]
    Missing { metric: String },
    #[error("{metric} is not a number in its range")]
    Value { metric: String },
}

/// The labels of failed scrapes in metrics, in the order of [`ScrapeError::kind_index`].
pub(crate) const SCRAPE_ERROR_KINDS: [&str; 9] = [
    "address",
    "connect",
    "timed_out",
    "head",
    "body",
    "status",
    "too_long",
    "missing",
    "value",
];

impl ScrapeError {
    pub(crate) fn kind_index(&self) -> usize {
        match self {
            Self::Call(CallError::Address) => 0,
            Self::Call(CallError::Connect(_)) => 1,
            Self::Call(CallError::TimedOut { .. }) => 2,
            Self::Call(CallError::Head(_)) => 3,
            Self::Call(CallError::Body(_)) => 4,
            Self::Status { .. } => 5,
            Self::Call(CallError::TooLong { .. }) => 6,
            Self::Missing { .. } => 7,
            Self::Value { .. } => 8,
        }
    }
}
