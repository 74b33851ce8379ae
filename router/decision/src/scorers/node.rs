//! One scorer: how to call it, and how it has done.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use proto_api::{Failure, FailureKind, v1};
use rand::Rng;

use super::api::ScorerApi;
use super::breaker::{Breaker, ScorerFailure};

/// How long a look at a scorer that was left out may take.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct ScorerNode {
    /// The address, or that the scorer runs in this process: for logs and errors.
    pub(super) name: String,
    api: Arc<dyn ScorerApi>,
    breaker: Mutex<Breaker>,
    in_flight: AtomicUsize,
    /// Its last answer said that it is cut off from its store.
    stale: AtomicBool,
}

impl fmt::Debug for ScorerNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Node").field(&self.name).finish()
    }
}

/// Counts a request until it is dropped.
struct UnderWay<'a>(&'a AtomicUsize);

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl ScorerNode {
    pub(super) fn new(name: String, api: Arc<dyn ScorerApi>) -> Arc<Self> {
        Arc::new(Self {
            name,
            api,
            breaker: Mutex::default(),
            in_flight: AtomicUsize::new(0),
            stale: AtomicBool::new(false),
        })
    }

    /// Whether requests may go there.
    pub(super) fn is_in(&self) -> bool {
        self.breaker().is_closed()
    }

    /// The smaller, the better to ask: fresh before stale, then the least busy.
    pub(super) fn burden(&self) -> (bool, usize) {
        (
            self.stale.load(Ordering::Relaxed),
            self.in_flight.load(Ordering::Relaxed),
        )
    }

    /// Not bounded: `patience` only tells the scorer how long its work is of use.
    pub(super) async fn score(
        &self,
        request: v1::ScoreRequest,
        patience: Duration,
    ) -> Result<v1::ScoreResponse, Failure> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        let _under_way = UnderWay(&self.in_flight);
        // A scorer in this process that panics is one that failed.
        let answer = AssertUnwindSafe(self.api.score(request, patience)).catch_unwind();
        let answer = answer
            .await
            .unwrap_or_else(|_| Err(Failure::new(FailureKind::Internal, "the scorer panicked")))?;
        self.stale.store(
            answer.state == i32::from(v1::ReplicaState::Stale),
            Ordering::Relaxed,
        );
        Ok(answer)
    }

    pub(super) async fn record(
        &self,
        request: v1::RecordRouteRequest,
        patience: Duration,
    ) -> Result<(), Failure> {
        self.within(patience, self.api.record(request, patience))
            .await
    }

    pub(super) async fn remove_endpoint(
        &self,
        request: v1::RemoveEndpointRequest,
        patience: Duration,
    ) -> Result<(), Failure> {
        self.within(patience, self.api.remove_endpoint(request, patience))
            .await
    }

    /// Says in the log only that it failed.
    pub(super) async fn report_decisions(
        &self,
        request: v1::ReportDecisionsRequest,
        patience: Duration,
    ) {
        let told = self.api.report_decisions(request, patience);
        if let Err(failure) = self.within(patience, told).await {
            tracing::debug!(scorer = %self.name, %failure, "decisions were not taken");
        }
    }

    async fn within(
        &self,
        patience: Duration,
        call: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let answered = tokio::time::timeout(patience, call).await;
        answered.unwrap_or_else(|_| {
            let message = format!("no answer from {}", self.name);
            Err(Failure::new(FailureKind::DeadlineExceeded, message))
        })
    }

    /// It answered a question.
    pub(super) fn answered(&self) {
        self.breaker().answered();
    }

    /// Something went wrong; whether it is left out from now on.
    pub(super) fn failed(&self, trouble: ScorerFailure) -> bool {
        let left_out = self
            .breaker()
            .failed(trouble, Instant::now(), rand::rng().random());
        if left_out {
            tracing::warn!(scorer = %self.name, ?trouble, "scorer is left out for a moment");
        }
        left_out
    }

    /// Whether it is time to look after it.
    pub(super) fn wants_probe(&self) -> bool {
        self.breaker().wants_probe(Instant::now())
    }

    /// Asks for its health, and lets it in again if it is well.
    pub(super) async fn probe(&self) {
        let asked = tokio::time::timeout(PROBE_TIMEOUT, self.api.is_serving()).await;
        let well = asked.unwrap_or(false);
        self.breaker()
            .probed(well, Instant::now(), rand::rng().random());
        if well {
            tracing::info!(scorer = %self.name, "scorer gets requests again");
        }
    }

    fn breaker(&self) -> MutexGuard<'_, Breaker> {
        self.breaker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
