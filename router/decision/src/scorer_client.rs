//! The client for a picker's scorers.
//!
//! A circuit breaker leaves out a scorer that fails or times out, and probes it in the background
//! so that requests do not pay for the check. The turns of a conversation go to one scorer, unless it
//! is stale or overloaded. A bounded share of slow requests is hedged to a second scorer.
//! A scorer that refuses queries is never left out for that, and `throttle` limits what it gets.
//!
//! A query goes through `call`, which takes a `node` from the `pool` and sends it over the `api`.
//! `recorder` and `reporter` send in the background, so no request waits for them.

mod api;
mod call;
mod hedging;
mod key_sample;
mod node;
#[cfg(test)]
mod overload_tests;
mod pool;
mod recorder;
mod reporter;
mod throttle;

use std::sync::Arc;
use std::time::Duration;

pub use api::{ScorerApi, ScorerRequest};
use call::Call;
use common_live::{LiveViewMember, ScorerAddresses};
use hedging::{Hedging, LatencyByPromptSize};
use node::ScorerNode;
use pool::ScorerPool;
use proto_api::{Failure, FallbackReason, v1};
use recorder::QueuedRouteRecord;
pub(crate) use reporter::DecisionReport;
pub use reporter::REPORT_INTERVAL;
use reporter::UnsentReports;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::{PickerSettings, ScorerStats};

const REMOVAL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

const REMOVAL_PAUSE: Duration = Duration::from_millis(500);

/// The scorers of one picker.
#[derive(Debug)]
pub struct Scorers {
    /// The scorer of this process, if that is the one to ask.
    own: Option<Arc<ScorerNode>>,
    shared: Arc<ScorerClient>,
    queue: mpsc::Sender<QueuedRouteRecord>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

#[derive(Debug)]
struct ScorerClient {
    pool: ScorerPool,
    member: Arc<LiveViewMember>,
    hedging: Hedging,
    latency: LatencyByPromptSize,
    in_flight: Semaphore,
    in_flight_max: usize,
    max_age: Duration,
    reports: UnsentReports,
    stats: ScorerStats,
}

impl Scorers {
    /// Begins to follow the addresses. Connections are made when they are needed.
    #[must_use]
    pub fn start(settings: PickerSettings) -> Self {
        let stop = CancellationToken::new();
        let addresses = ScorerAddresses::follow(
            &settings.scorers,
            settings.scorer_tls.clone(),
            settings.scorer_token_file.clone(),
            stop.clone(),
        );
        let mut channels = addresses.subscribe();
        let pool = ScorerPool::new(&channels.borrow_and_update());
        let member = LiveViewMember::start(settings.name.clone(), None, Some(addresses));
        let scorers = Self::of(pool, member, &settings, stop);

        let client = Arc::clone(&scorers.shared);
        scorers.spawn(async move { client.pool.follow(channels).await });
        scorers
    }

    /// Asks only the scorer of this process, without gRPC; addresses are not used.
    #[must_use]
    pub fn in_process(scorer: Arc<dyn ScorerApi>, settings: &PickerSettings) -> Self {
        let member = LiveViewMember::start(settings.name.clone(), scorer.hub(), None);
        let pool = ScorerPool::in_process(scorer);

        let mut scorers = Self::of(pool, member, settings, CancellationToken::new());
        scorers.own = scorers.shared.pool.choose(&[]);
        scorers
    }

    fn of(
        pool: ScorerPool,
        member: LiveViewMember,
        settings: &PickerSettings,
        stop: CancellationToken,
    ) -> Self {
        let shared = Arc::new(ScorerClient {
            pool,
            member: Arc::new(member),
            hedging: Hedging::new(settings.hedge_share),
            latency: LatencyByPromptSize::default(),
            in_flight: Semaphore::new(settings.serve.streams_max),
            in_flight_max: settings.serve.streams_max,
            max_age: settings.scorer_age_max,
            reports: UnsentReports::new(settings.name.clone()),
            stats: ScorerStats::default(),
        });

        let tasks = TaskTracker::new();
        let (queue, waiting) = mpsc::channel(recorder::QUEUE_MAX);
        tasks.spawn(recorder::run(Arc::clone(&shared), waiting, stop.clone()));
        tasks.spawn(reporter::run(Arc::clone(&shared), stop.clone()));
        tasks.spawn({
            let shared = Arc::clone(&shared);
            let stop = stop.clone();
            async move { shared.pool.probe(stop).await }
        });

        Self {
            own: None,
            shared,
            queue,
            tasks,
            stop,
        }
    }

    /// Always returns by `deadline`. `bytes` is the prompt's size, which selects the latency class
    /// for hedging.
    ///
    /// # Errors
    /// [`ScoreError`]; the caller goes on without scores.
    pub async fn score(
        &self,
        query: &ScorerRequest,
        bytes: usize,
        deadline: Instant,
    ) -> Result<v1::ScoreResponse, ScoreError> {
        let Ok(_permit) = self.shared.in_flight.try_acquire() else {
            return Err(ScoreError::Busy(self.shared.in_flight_max));
        };

        let call = Call::new(&self.shared, query, bytes, deadline);
        call.answer().await
    }

    /// This process in the live view.
    #[must_use]
    pub fn member(&self) -> &Arc<LiveViewMember> {
        &self.shared.member
    }

    /// Runs `task` until [`stop`](Self::stop).
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks
            .spawn(stop.run_until_cancelled_owned(Box::pin(task)));
    }

    pub(crate) fn own(&self) -> Option<&dyn ScorerApi> {
        self.own.as_ref().map(|node| &*node.api)
    }

    /// Queues a route for one scorer to record. Never waits.
    pub fn record(&self, request: v1::RecordRouteRequest) {
        let waiting = QueuedRouteRecord {
            request,
            since: Instant::now(),
        };
        if self.queue.try_send(waiting).is_err() {
            self.shared.stats.records_lost.inc();
        }
    }

    /// Queues a decision report for every scorer. Never waits.
    pub(crate) fn report(&self, decision: v1::Decision) -> Arc<DecisionReport> {
        self.shared.reports.begin(decision)
    }

    /// Shows every report to `counter`, unless the scorer of this process gets them.
    pub fn count_into(&self, counter: Arc<dyn proto_api::DecisionCounter>) {
        if self.own.is_none() {
            self.shared.reports.counter.get_or_init(|| counter);
        }
    }

    /// Queues the report again, with the request's result.
    pub(crate) fn report_end(&self, report: &Arc<DecisionReport>, result: v1::DecisionResult) {
        self.shared.reports.end(report, result);
    }

    /// Removes an endpoint's memberships from the index, retrying until `deadline`.
    ///
    /// # Errors
    /// The last scorer's failure.
    pub async fn remove_endpoint(
        &self,
        request: v1::RemoveEndpointRequest,
        deadline: Instant,
    ) -> Result<(), ScoreError> {
        let mut last = ScoreError::NoScorer;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            if let Some(node) = self.shared.pool.choose(&[]) {
                let timeout = left.min(REMOVAL_ATTEMPT_TIMEOUT);
                let Err(failure) = node.remove_endpoint(request.clone(), timeout).await else {
                    return Ok(());
                };

                last = ScoreError::Failed {
                    scorer: node.name.clone(),
                    failure,
                };
                if !last.retryable() {
                    return Err(last);
                }
            }
            tokio::time::sleep(REMOVAL_PAUSE.min(left)).await;
        }
        Err(last)
    }

    #[must_use]
    pub fn stats(&self) -> &ScorerStats {
        &self.shared.stats
    }

    /// Scorers known, and how many of them get requests.
    #[must_use]
    pub fn known_and_asked(&self) -> (usize, usize) {
        let nodes = self.shared.pool.nodes();
        let available = nodes.iter().filter(|node| node.is_available()).count();
        (nodes.len(), available)
    }

    /// Ends everything that runs in the background. Routes that still wait are lost.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.shared.member.leave().await;
    }
}

impl Drop for Scorers {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// No scorer gave an answer that can be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScoreError {
    /// No scorer is configured, or no name resolves to an address.
    #[error("no scorer is known")]
    NoScorer,
    /// All scorers failed recently and are left out.
    #[error("all {0} scorers are left out after failures")]
    AllLeftOut(usize),
    /// The query was not sent, because every working scorer is throttled.
    #[error("the scorers are overloaded, and get only a share of the queries")]
    Throttled,
    /// This picker waits for too many answers already.
    #[error("{0} requests wait for scorers already")]
    Busy(usize),
    #[error("scorer {scorer}: {failure}")]
    Failed {
        scorer: String,
        /// Contains no prompt text.
        failure: Failure,
    },
    #[error("no scorer answered within {0:?}")]
    Late(Duration),
    /// The request's own deadline is too near.
    #[error("no time is left to ask")]
    NoTime,
    /// A scorer answered, but has not heard from its store for too long.
    #[error("scorer {scorer} last reached its store {age:?} ago, more than {bound:?}")]
    TooOld {
        scorer: String,
        age: Duration,
        bound: Duration,
    },
}

impl ScoreError {
    /// Whether the same request may succeed later.
    #[must_use]
    pub fn retryable(&self) -> bool {
        match self {
            Self::Failed { failure, .. } => failure.retryable(),
            Self::NoScorer
            | Self::AllLeftOut(_)
            | Self::Throttled
            | Self::Busy(_)
            | Self::Late(_)
            | Self::NoTime
            | Self::TooOld { .. } => true,
        }
    }

    /// The label of the fallback that this error causes.
    #[must_use]
    pub fn reason(&self) -> FallbackReason {
        match self {
            Self::NoScorer => FallbackReason::NoScorer,
            Self::AllLeftOut(_) => FallbackReason::LeftOut,
            Self::Throttled => FallbackReason::ScorerBusy,
            Self::Busy(_) => FallbackReason::Busy,
            Self::Late(_) => FallbackReason::Late,
            Self::NoTime => FallbackReason::Deadline,
            Self::TooOld { .. } => FallbackReason::Stale,
            Self::Failed { failure, .. } => FallbackReason::of(failure),
        }
    }
}
