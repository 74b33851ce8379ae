//! The metrics of flow control.

use std::time::Duration;

use common_server::metrics::{Counter, Gauge, Histogram, Registry, seconds_histogram};

/// How a wait for saturated endpoints has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueOutcome {
    /// An endpoint had capacity.
    Admitted,
    /// Refused: the queue is full.
    Full,
    /// Refused: the wait timed out, or would outlast the TTFT objective.
    Expired,
    ClientLeft,
}

impl QueueOutcome {
    /// Every outcome, in the order of [`QueueStats::outcomes`].
    pub const ALL: [Self; 4] = [Self::Admitted, Self::Full, Self::Expired, Self::ClientLeft];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Admitted => "admitted",
            Self::Full => "full",
            Self::Expired => "expired",
            Self::ClientLeft => "client_left",
        }
    }
}

/// Counts of requests that found all endpoints saturated or their caches full, and had to wait.
#[derive(Debug)]
pub struct QueueStats {
    requests: Gauge,
    bytes: Gauge,
    pub outcomes: [Counter; QueueOutcome::ALL.len()],
    waits: Histogram,
}

impl QueueStats {
    pub(super) fn new(all: &mut Registry) -> Self {
        Self {
            requests: all.declare(
                "kvatlas_epp_queue_requests",
                "Requests that wait because all endpoints are saturated, or their caches full",
            ),
            bytes: all.declare(
                "kvatlas_epp_queue_bytes",
                "Total size of queued request bodies",
            ),
            outcomes: all.declare_each(
                "kvatlas_epp_queued",
                "Requests that were queued, by outcome",
                ("outcome", QueueOutcome::ALL.map(QueueOutcome::as_str)),
            ),
            waits: all.declare_as(
                "kvatlas_epp_queue_seconds",
                "How long requests waited",
                seconds_histogram(),
            ),
        }
    }

    /// Requests that wait now, and the bytes of their bodies.
    #[must_use]
    pub fn waiting(&self) -> (u64, u64) {
        (self.requests.get(), self.bytes.get())
    }

    pub(crate) fn entered(&self, bytes: usize) {
        self.requests.inc();
        self.bytes.inc_by(bytes as u64);
    }

    pub(crate) fn left(&self, outcome: QueueOutcome, bytes: usize, waited: Duration) {
        self.outcomes[outcome as usize].inc();
        self.requests.dec();
        self.bytes.dec_by(bytes as u64);
        self.waits.observe(waited.as_secs_f64());
    }
}
