//! One scorer: its calls, and the circuit breaker that leaves it out after failures.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use common_server::backoff::Backoff;
use futures::FutureExt;
use proto_api::{Failure, FailureKind, v1};
use rand::RngExt;
use tokio::time::Instant;

use super::api::{ScorerApi, ScorerRequest};
use super::throttle::Throttle;

const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a stale scorer is avoided. Only its next answer can show that it has caught up.
const STALE_FOR: Duration = Duration::from_secs(5);

pub(super) struct ScorerNode {
    /// The address, or that the scorer runs in this process: for logs and errors.
    pub(super) name: String,
    pub(super) api: Arc<dyn ScorerApi>,
    breaker: Mutex<Breaker>,
    throttle: parking_lot::Mutex<Throttle>,
    in_flight: AtomicUsize,
    recent: AtomicUsize,
    /// Set if the scorer's last answer said that it is cut off from its store.
    stale_until: parking_lot::Mutex<Option<Instant>>,
}

/// This picker's queries at one scorer.
pub(super) struct ScorerLoad {
    pub(super) is_stale: bool,
    pub(super) in_flight: usize,
    /// Those of about the last second.
    pub(super) recent: usize,
}

impl fmt::Debug for ScorerNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Node").field(&self.name).finish()
    }
}

/// Counts a request until it is dropped.
pub(super) struct InFlightCall<'a>(&'a AtomicUsize);

impl Drop for InFlightCall<'_> {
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
            throttle: parking_lot::Mutex::default(),
            in_flight: AtomicUsize::new(0),
            recent: AtomicUsize::new(0),
            stale_until: parking_lot::Mutex::default(),
        })
    }

    pub(super) fn is_available(&self) -> bool {
        self.breaker().is_closed()
    }

    pub(super) fn is_throttled(&self, bytes: usize) -> bool {
        self.throttle.lock().is_active(bytes, Instant::now())
    }

    /// Whether the throttle lets one more query through.
    pub(super) fn try_acquire(&self, bytes: usize) -> bool {
        self.throttle.lock().try_acquire(bytes, Instant::now())
    }

    pub(super) fn load(&self) -> ScorerLoad {
        let stale_until = *self.stale_until.lock();
        ScorerLoad {
            is_stale: stale_until.is_some_and(|until| Instant::now() < until),
            in_flight: self.in_flight.load(Ordering::Relaxed),
            recent: self.recent.load(Ordering::Relaxed),
        }
    }

    pub(super) fn begin_query(&self) -> InFlightCall<'_> {
        self.recent.fetch_add(1, Ordering::Relaxed);
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        InFlightCall(&self.in_flight)
    }

    /// `elapsed` is the time since the last call, and less than a second.
    pub(super) fn fade_recent(&self, elapsed: Duration) {
        let faded = self.recent.load(Ordering::Relaxed) as f64 * elapsed.as_secs_f64();
        self.recent
            .fetch_sub(faded.ceil() as usize, Ordering::Relaxed);
    }

    /// The caller enforces `timeout`. It is only a hint to the scorer.
    pub(super) async fn score(
        &self,
        query: &ScorerRequest,
        timeout: Duration,
    ) -> Result<v1::ScoreResponse, Failure> {
        let _in_flight = self.begin_query();

        // A panic of an in-process scorer counts as a failure.
        let call = AssertUnwindSafe(self.api.score(query, timeout));
        let Ok(result) = call.catch_unwind().await else {
            return Err(Failure::new(FailureKind::Internal, "the scorer panicked"));
        };
        let answer = result?;

        let is_stale = answer.state == i32::from(v1::ReplicaState::Stale);
        *self.stale_until.lock() = is_stale.then(|| Instant::now() + STALE_FOR);
        Ok(answer)
    }

    pub(super) async fn record(
        &self,
        request: v1::RecordRouteRequest,
        timeout: Duration,
    ) -> Result<(), Failure> {
        self.within(timeout, self.api.record(request, timeout))
            .await
    }

    pub(super) async fn remove_endpoint(
        &self,
        request: v1::RemoveEndpointRequest,
        timeout: Duration,
    ) -> Result<(), Failure> {
        self.within(timeout, self.api.remove_endpoint(request, timeout))
            .await
    }

    async fn within(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        let answered = tokio::time::timeout(timeout, call).await;
        answered.unwrap_or_else(|_| {
            let message = format!("no response from {}", self.name);
            Err(Failure::new(FailureKind::DeadlineExceeded, message))
        })
    }

    pub(super) fn answered(&self, bytes: usize) {
        self.breaker().answered();
        self.throttle.lock().accepted(bytes, Instant::now());
    }

    pub(super) fn refused(&self, bytes: usize) {
        self.breaker().answered();
        self.throttle.lock().refused(bytes, Instant::now());
    }

    pub(super) fn timed_out(&self, bytes: usize, asked_at: Instant) {
        self.throttle
            .lock()
            .timed_out(bytes, asked_at, Instant::now());
    }

    /// Returns whether this failure opened the breaker.
    pub(super) fn failed(&self, failure: ScorerFailure) -> bool {
        let now = Instant::now();

        // An overloaded scorer is slow, but alive. Leaving it out would move all its load to the others.
        let is_slow = matches!(failure, ScorerFailure::Silent | ScorerFailure::Outrun);
        if is_slow && self.throttle.lock().was_just_refused(now) {
            return false;
        }

        let left_out = self.breaker().failed(failure, now, rand::rng().random());
        if left_out {
            tracing::warn!(scorer = %self.name, trouble = ?failure, "scorer is left out for a moment");
        }
        left_out
    }

    /// Leaves the scorer out until it passes a probe, which is due at once.
    pub(super) fn await_probe(&self) {
        self.breaker().open_until = Some(Instant::now());
    }

    pub(super) fn wants_probe(&self) -> bool {
        self.breaker().wants_probe(Instant::now())
    }

    /// Checks the scorer's health and closes the breaker if it is serving.
    pub(super) async fn probe(&self) {
        let asked = tokio::time::timeout(PROBE_TIMEOUT, self.api.is_serving()).await;
        let is_healthy = asked.unwrap_or(false);

        let had_timed_out = self.breaker().opened_by == Some(ScorerFailure::Silent);
        if is_healthy && had_timed_out {
            self.throttle.lock().slow_start(Instant::now());
        }

        self.breaker()
            .probed(is_healthy, Instant::now(), rand::rng().random());
        if is_healthy {
            tracing::info!(scorer = %self.name, "scorer gets requests again");
        }
    }

    fn breaker(&self) -> MutexGuard<'_, Breaker> {
        self.breaker.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A scorer is left out when its failures add up to this many points.
const POINTS_MAX: u32 = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScorerFailure {
    /// The scorer is unreachable or reports that it is unavailable.
    Away,
    /// The scorer timed out.
    Silent,
    Internal,
    /// Another scorer, asked later, answered first.
    Outrun,
}

impl ScorerFailure {
    fn points(self) -> u32 {
        match self {
            Self::Away => POINTS_MAX,
            Self::Silent | Self::Internal => 4,
            Self::Outrun => 1,
        }
    }
}

/// One scorer's circuit breaker. An answer resets it. The caller supplies the time.
#[derive(Debug, Default)]
struct Breaker {
    points: u32,
    /// How often the breaker has opened since the last answer.
    pauses: u32,
    open_until: Option<Instant>,
    opened_by: Option<ScorerFailure>,
    probing: bool,
}

impl Breaker {
    fn is_closed(&self) -> bool {
        self.open_until.is_none()
    }

    fn answered(&mut self) {
        *self = Self::default();
    }

    /// `jitter` is from 0 to 1. Returns whether this failure opened the breaker.
    fn failed(&mut self, failure: ScorerFailure, now: Instant, jitter: f64) -> bool {
        if self.open_until.is_some() {
            return false;
        }

        self.points = self.points.saturating_add(failure.points());
        if self.points < POINTS_MAX {
            return false;
        }

        self.opened_by = Some(failure);
        self.leave_out(now, jitter);
        true
    }

    /// Whether a probe is due. True once per pause.
    fn wants_probe(&mut self, now: Instant) -> bool {
        let due = !self.probing && self.open_until.is_some_and(|until| now >= until);
        if due {
            self.probing = true;
        }
        due
    }

    /// A healthy scorer gets requests again. Its pauses keep growing until it has answered one.
    fn probed(&mut self, is_healthy: bool, now: Instant, jitter: f64) {
        self.probing = false;
        if self.open_until.is_none() {
            return;
        }

        if is_healthy {
            self.open_until = None;
            self.points = 0;
        } else {
            self.leave_out(now, jitter);
        }
    }

    fn leave_out(&mut self, now: Instant, jitter: f64) {
        self.pauses = self.pauses.saturating_add(1);
        let whole = Backoff::default().longest(self.pauses);
        self.open_until = Some(now + whole.mul_f64(0.5 + 0.5 * jitter.clamp(0.0, 1.0)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_connection_failure_or_three_timeouts_open_the_breaker() {
        let now = Instant::now();
        let mut away = Breaker::default();
        assert!(away.failed(ScorerFailure::Away, now, 1.0));
        assert!(!away.is_closed());

        let mut silent = Breaker::default();
        assert!(!silent.failed(ScorerFailure::Silent, now, 1.0));
        assert!(!silent.failed(ScorerFailure::Silent, now, 1.0));
        assert!(silent.is_closed());
        assert!(silent.failed(ScorerFailure::Silent, now, 1.0));
        assert!(!silent.is_closed());
    }

    #[test]
    fn breaker_failure_count_resets_on_an_answer() {
        let now = Instant::now();
        let mut breaker = Breaker::default();
        for _ in 0..100 {
            assert!(!breaker.failed(ScorerFailure::Silent, now, 1.0));
            assert!(!breaker.failed(ScorerFailure::Outrun, now, 1.0));
            breaker.answered();
        }
        assert!(breaker.is_closed());
    }

    #[test]
    fn breaker_backoff_doubles_to_a_maximum_with_one_probe_each() {
        let mut now = Instant::now();
        let mut breaker = Breaker::default();
        breaker.failed(ScorerFailure::Away, now, 1.0);

        let mut pause = Backoff::default().min;
        for _ in 0..20 {
            assert!(!breaker.wants_probe(now + pause - Duration::from_millis(1)));
            now += pause;
            assert!(breaker.wants_probe(now));
            assert!(!breaker.wants_probe(now), "one probe at a time");
            breaker.probed(false, now, 1.0);
            assert!(!breaker.is_closed());
            pause = (pause * 2).min(Backoff::default().max);
        }

        assert!(breaker.wants_probe(now + Backoff::default().max));
        breaker.probed(true, now, 1.0);
        assert!(breaker.is_closed());
    }

    #[test]
    fn breaker_backoff_grows_while_only_probes_succeed() {
        let now = Instant::now();
        let mut breaker = Breaker::default();
        breaker.failed(ScorerFailure::Away, now, 1.0);
        breaker.probed(true, now, 1.0);
        breaker.failed(ScorerFailure::Away, now, 1.0);
        assert!(!breaker.wants_probe(now + Backoff::default().min));
        assert!(breaker.wants_probe(now + Backoff::default().min * 2));
    }
}
