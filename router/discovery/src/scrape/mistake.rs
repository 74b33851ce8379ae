//! Why an engine's load could not be read.

use std::time::Duration;

/// Why a scrape failed. Every failure is retried.
#[derive(Debug, thiserror::Error)]
pub enum LoadMistake {
    #[error("the address cannot be asked over HTTP: give the endpoint one without a zone")]
    Address,
    #[error("no connection to the engine")]
    Connect(#[source] std::io::Error),
    #[error("no complete answer within {after:?}")]
    TimedOut { after: Duration },
    /// The response is not HTTP, or ended within its head.
    #[error("the answer is not HTTP/1.1")]
    Head(#[source] hyper::Error),
    #[error("the answer broke off")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// An answer without metrics. Redirects are not followed.
    #[error("status {status} instead of 200: is the engine serving /metrics on this port?")]
    Status { status: u16 },
    #[error("the answer is longer than {limit_bytes} bytes")]
    TooLong { limit_bytes: usize },
    #[error("{metric} is not among the metrics: is this a vLLM or SGLang engine with metrics on?")]
    Missing { metric: &'static str },
    #[error("{metric} is not a number in its range")]
    Value { metric: &'static str },
}

/// The kinds, in the order of [`LoadMistake::number`].
pub(super) const KINDS: [&str; 9] = [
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

impl LoadMistake {
    /// A short name, for metrics.
    pub fn kind(&self) -> &'static str {
        KINDS[self.number()]
    }

    pub(super) fn number(&self) -> usize {
        match self {
            Self::Address => 0,
            Self::Connect(_) => 1,
            Self::TimedOut { .. } => 2,
            Self::Head(_) => 3,
            Self::Body(_) => 4,
            Self::Status { .. } => 5,
            Self::TooLong { .. } => 6,
            Self::Missing { .. } => 7,
            Self::Value { .. } => 8,
        }
    }
}
