//! A panic while a request is answered fails only that request.

use std::future::Future;

use common_server::guard::{Panicked, catch_panic};
use proto_api::{Failure, FailureKind};

use crate::metrics::ScorerMetrics;

pub(crate) async fn isolate_panic<T>(
    metrics: &ScorerMetrics,
    work: impl Future<Output = T>,
) -> Result<T, Failure> {
    let ended = catch_panic(work).await;
    ended.map_err(|Panicked| panicked(metrics))
}

/// Counts a panic. The failure omits the panic's message, which may contain parts of the request.
pub(crate) fn panicked(metrics: &ScorerMetrics) -> Failure {
    metrics.panicked();
    Failure::new(
        FailureKind::Internal,
        "answering this request failed by a fault of the scorer; its log says where",
    )
}

#[cfg(test)]
mod tests;
