//! Why an engine's load could not be read.

use common_engine::EngineCallError;

/// Why a scrape failed. Every failure is retried.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScrapeError {
    #[error(transparent)]
    Call(#[from] EngineCallError),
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

/// A failure of scrapes that switching the engine's metrics on would not mend.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnusableMetricsReason {
    TimedOut,
    Redirected,
    Unauthorized,
    TooLong,
}

impl UnusableMetricsReason {
    /// What is seen, and what to do.
    #[must_use]
    pub fn explain(self) -> (&'static str, &'static str) {
        match self {
            Self::TimedOut => (
                "the metrics take longer than epp.scrape.timeout",
                "start a vLLM that has many data-parallel ranks with --api-server-count=4, because each API \
                 server slows its metrics. Otherwise raise epp.scrape.timeout and epp.scrape.stale_after, \
                 or give the engine's server more CPU or fewer labels",
            ),
            Self::Redirected => (
                "the response is a redirect, which is not followed",
                "name the engine's own address and scheme, or let its proxy serve this path without a \
                 redirect",
            ),
            Self::Unauthorized => (
                "the API key is missing or rejected",
                "put the API key for metrics into the file of epp.scrape.key_file",
            ),
            Self::TooLong => (
                "the metrics are longer than 4 MiB",
                "give the engine's metrics fewer labels or buckets",
            ),
        }
    }
}

impl ScrapeError {
    pub(crate) fn fault(&self) -> Option<UnusableMetricsReason> {
        match self {
            Self::Call(EngineCallError::TimedOut { .. }) => Some(UnusableMetricsReason::TimedOut),
            Self::Call(EngineCallError::TooLong { .. }) => Some(UnusableMetricsReason::TooLong),
            Self::Status { status: 300..=399 } => Some(UnusableMetricsReason::Redirected),
            Self::Status { status: 401 | 403 } => Some(UnusableMetricsReason::Unauthorized),
            _ => None,
        }
    }

    pub(crate) fn kind_index(&self) -> usize {
        match self {
            Self::Call(EngineCallError::Address) => 0,
            Self::Call(EngineCallError::Connect(_)) => 1,
            Self::Call(EngineCallError::TimedOut { .. }) => 2,
            Self::Call(EngineCallError::Head(_)) => 3,
            Self::Call(EngineCallError::Body(_)) => 4,
            Self::Status { .. } | Self::Call(EngineCallError::Transient(_)) => 5,
            Self::Call(EngineCallError::TooLong { .. }) => 6,
            Self::Missing { .. } => 7,
            Self::Value { .. } => 8,
        }
    }
}
