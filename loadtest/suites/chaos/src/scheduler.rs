//! A scheduler that calls `Score` and records each decision as a route, as the index service's
//! guide describes. It judges the service as its user sees it.
//!
//! Each scorer has a scheduler of its own, so that a retry at another scorer hides no failure.

use std::sync::Arc;
use std::time::Duration;

use loadtest_engines::BLOCK_SIZE;
use proto_api::v1::{RecordRouteRequest, RouteKind, ScoreResponse};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status};

use crate::client::{Client, is_transport_error};
use crate::findings::FindingsRecorder;
use crate::fleet::{ANCHOR_BLOCKS, MODEL, anchor};
use crate::revisions::RevisionTimeline;
use crate::uptime::ProcessUptimeTracker;

/// Between two requests, before `--pause-factor`.
pub(crate) const PAUSE: Duration = Duration::from_millis(20);

/// At a peak, routes that wait for the store soon outnumber a scorer's limit of concurrent calls.
const PEAK_BURST: u32 = 40;
const PEAK_PAUSE: Duration = Duration::from_millis(200);

/// See [`SchedulerClient::wait_for_deadline`].
const DEADLINE_STEPS: u32 = 20;

/// Short, because the final comparison waits for the end of all routes.
const ROUTE_LIFETIME_MS: u32 = 200;

pub(crate) struct SchedulerClient {
    /// The scorer's name.
    pub(crate) name: String,
    pub(crate) client: Client,
    pub(crate) uptime: ProcessUptimeTracker,
    pub(crate) revisions: RevisionTimeline,
    /// The deadline of `Score`, and the tolerance for an answer's age.
    pub(crate) deadline: Duration,
    /// False for a standalone, whose index may end with its process.
    pub(crate) has_durable_store: bool,
    pub(crate) pause: Duration,
    pub(crate) at_peak: watch::Receiver<bool>,
    /// Routes are recorded only while the engines work.
    pub(crate) working: watch::Receiver<bool>,
    pub(crate) findings: FindingsRecorder,
}

impl SchedulerClient {
    /// Runs until aborted. A burst waits for the scores of the one before, but never for its routes.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut requests = 0;
        let mut records = JoinSet::new();

        loop {
            let (burst, pause) = if *self.at_peak.borrow() {
                (PEAK_BURST, PEAK_PAUSE)
            } else {
                (1, self.pause)
            };
            let next_burst = Instant::now() + pause;

            let mut decisions = JoinSet::new();
            for _ in 0..burst {
                requests += 1;
                decisions.spawn(Arc::clone(&self).decide(requests));
            }

            for route in decisions.join_all().await.into_iter().flatten() {
                if *self.working.borrow() {
                    records.spawn(Arc::clone(&self).record(route));
                }
            }
            while records.try_join_next().is_some() {}
            sleep_until(next_burst).await;
        }
    }

    async fn decide(self: Arc<Self>, request: u32) -> Option<RecordRouteRequest> {
        let sent = Instant::now();
        let answer = tokio::select! {
            answer = score(self.client.clone(), request) => answer,
            () = self.wait_for_deadline() => Err(Status::deadline_exceeded("no answer")),
        };
        self.findings.count("scores", 1);

        match answer {
            Ok(answer) => {
                self.uptime.answered(sent, Instant::now());
                self.check_answer(&answer, sent);
                route_to_best(&answer)
            }
            // The scorers know the model only from its events.
            Err(status) if status.code() == Code::NotFound && self.may_lose_writes() => None,
            Err(status) => {
                self.findings.count("scores_failed", 1);
                if !self.uptime.may_fail(sent, &status) || !is_transient(&status) {
                    self.report_failure("Score", &status, sent);
                }
                None
            }
        }
    }

    /// Sleeps in steps, so that a stall of the suite or of the whole machine uses up only one.
    async fn wait_for_deadline(&self) {
        for _ in 0..DEADLINE_STEPS {
            sleep(self.deadline / DEADLINE_STEPS).await;
        }
    }

    fn may_lose_writes(&self) -> bool {
        !self.has_durable_store || self.findings.positions_may_go_back()
    }

    /// A route needs the store, so it may fail during a fault.
    async fn record(self: Arc<Self>, route: RecordRouteRequest) {
        let sent = Instant::now();
        self.findings.count("routes", 1);

        match self.client.clone().record(route).await {
            Ok(revision) => self.revisions.seen(revision, Instant::now()),
            Err(status) if is_transient(&status) => self.findings.count("routes_failed", 1),
            Err(status) => self.report_failure("Record", &status, sent),
        }
    }

    fn report_failure(&self, call: &str, status: &Status, sent: Instant) {
        let what = format!(
            "{call} fails at {} after {} ms: {:?}, {}",
            self.name,
            sent.elapsed().as_millis(),
            status.code(),
            status.message()
        );
        self.findings.violation("I26 availability", what);
    }

    fn check_answer(&self, answer: &ScoreResponse, sent: Instant) {
        if self.uptime.owes_answer(sent) {
            self.findings.measure("slowest score", sent.elapsed());
        }

        // A store that loses writes may lose the anchor, and revisions that were seen.
        if self.may_lose_writes() {
            return;
        }
        let violation = |rule, what: String| {
            let claim = format!(
                "{} is {:?} with an age of {} ms",
                self.name,
                answer.state(),
                answer.age_ms
            );
            self.findings
                .violation(rule, format!("{claim}, but {what}"));
        };

        self.revisions.seen(answer.revision, Instant::now());
        let lag = self.revisions.lag(answer.revision, sent);
        let unreported = lag.saturating_sub(Duration::from_millis(answer.age_ms));
        self.findings.measure("unreported lag", unreported);
        if unreported > self.deadline {
            let what = format!("the store passed its revision {} ms ago", lag.as_millis());
            violation("I4 age", what);
        }

        let confirmed = answer.endpoints.first().map_or(0, |best| {
            best.reusable_tokens.saturating_sub(best.speculative_tokens) / BLOCK_SIZE as u32
        });
        if confirmed != ANCHOR_BLOCKS {
            let what = format!("has {confirmed} of the anchor's {ANCHOR_BLOCKS} blocks");
            violation("decision without an index", what);
        }
    }
}

/// Scores the anchor's prompt with one more block, which no other check asks for.
pub(crate) async fn score(mut client: Client, request: u32) -> Result<ScoreResponse, Status> {
    let mut tokens = anchor().tokens();
    tokens.extend([request; BLOCK_SIZE]);

    match client.score_for_route(MODEL, tokens.clone()).await {
        // Stock clients also repeat a call that meets the end of its connection.
        Err(status) if is_transport_error(&status) => client.score_for_route(MODEL, tokens).await,
        answer => answer,
    }
}

pub(crate) fn route_to_best(answer: &ScoreResponse) -> Option<RecordRouteRequest> {
    let best = answer.endpoints.first()?;
    let mut lists = answer.route_keys.iter();
    let list =
        lists.find(|list| list.profile == best.profile && list.block_size == best.block_size)?;

    Some(RecordRouteRequest {
        cluster: best.cluster.clone(),
        address: best.address.clone(),
        rank: best.rank,
        kind: RouteKind::Speculative.into(),
        keys: list.keys.clone(),
        lifetime_ms: ROUTE_LIFETIME_MS,
        ..Default::default()
    })
}

/// Whether the call timed out, or a client with the documented configuration tries another scorer.
pub(crate) fn is_transient(status: &Status) -> bool {
    let transient = [
        Code::Cancelled,
        Code::DeadlineExceeded,
        Code::Unavailable,
        Code::ResourceExhausted,
        Code::FailedPrecondition,
    ];
    transient.contains(&status.code()) || is_transport_error(status)
}
