//! Takes other schedulers' reports of where their requests went.
//!
//! ```text
//!  Report ─▶ the caller's budget ─▶ choices ─┬─▶ estimated routes ─▶ the store ─▶ every scorer
//!                                            └─▶ decisions ─▶ this scorer, and by the live view the others
//! ```
//! The call waits for neither. Any caller with the permission `ask` may report, so nothing here may
//! change what the index says of an engine's events.

mod budget;
mod choice;
mod turnover;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use common_live::LiveViewMember;
use common_server::access::Caller;
use futures::future::join_all;
use parking_lot::Mutex;
use proto_api::v1::{Decision, RecordRouteRequest, RouteReportRequest, RouteReportResponse};
use proto_api::{Failure, FailureKind, limits};
use tokio::sync::Semaphore;

use crate::routes::Routes;
use crate::scorer::Scorer;
use crate::view::Warnings;
use budget::{BYTES_PER_SECOND, CallerBudgets, KEYS_PER_SECOND, REPORTS_PER_SECOND};
use choice::{InvalidReport, ReportedChoice};
use turnover::Turnover;

/// A larger call is read on a thread that may block, one at a time, so that no query waits for it.
const INLINE_BYTES: usize = 64 << 10;

/// Further large calls are refused while so many wait or are read.
const LARGE_CALLS_MAX: usize = 64;
const LARGE_CALL_PAUSE: Duration = Duration::from_millis(100);

/// A later route would come after its conversation's next turn.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest delay until the other scorers can explain a request.
const FORWARD_INTERVAL: Duration = Duration::from_millis(500);

/// Further decisions of one interval stay at this scorer.
const UNFORWARDED_MAX: usize = 8192;

/// Shared by all front ends.
#[derive(Debug)]
pub struct Reports {
    scorer: Arc<Scorer>,
    routes: Arc<Routes>,
    budgets: CallerBudgets,
    large_calls: Semaphore,
    reading_thread: Arc<Semaphore>,
    turnover: Turnover,
    /// Encoded decisions. `None` without other scorers.
    unforwarded: Mutex<Option<Vec<Bytes>>>,
}

/// What the reports of one call amount to.
#[derive(Default)]
struct Choices {
    decisions: Vec<Decision>,
    /// The same decisions, for the other scorers.
    encoded: Vec<Bytes>,
    routes: Vec<RecordRouteRequest>,
    warnings: Warnings,
}

impl Reports {
    pub fn new(scorer: Arc<Scorer>, routes: Arc<Routes>) -> Arc<Self> {
        Arc::new(Self {
            scorer,
            routes,
            budgets: CallerBudgets::default(),
            large_calls: Semaphore::new(LARGE_CALLS_MAX),
            reading_thread: Arc::new(Semaphore::new(1)),
            turnover: Turnover::default(),
            unforwarded: Mutex::new(None),
        })
    }

    pub(crate) fn routes(&self) -> &Arc<Routes> {
        &self.routes
    }

    /// Passes reported decisions on to the other scorers. Never returns.
    pub async fn forward(self: Arc<Self>, member: Arc<LiveViewMember>) {
        loop {
            let decisions = self.unforwarded.lock().replace(Vec::new());
            member.report(&decisions.unwrap_or_default(), Some(self.scorer.hub()));
            tokio::time::sleep(FORWARD_INTERVAL).await;
        }
    }

    pub(crate) async fn take(
        self: &Arc<Self>,
        caller: &Caller,
        request: RouteReportRequest,
    ) -> Result<RouteReportResponse, Failure> {
        let address = caller.address().map(|address| address.ip());
        let bytes: usize = request.reports.iter().map(|one| one.ticket.len()).sum();
        self.admit(address, request.reports.len(), bytes)?;

        if bytes <= INLINE_BYTES {
            return Ok(self.apply(address, &request));
        }

        let Ok(_waiting) = self.large_calls.try_acquire() else {
            self.count("refused", request.reports.len());
            let text = format!(
                "{LARGE_CALLS_MAX} large calls with reports wait already; \
                 drop these reports, or spread them over more scorers"
            );
            return Err(Failure::new(FailureKind::Busy, text).with_retry_after(LARGE_CALL_PAUSE));
        };
        let permit = Arc::clone(&self.reading_thread).acquire_owned().await;
        let reports = Arc::clone(self);
        let applied = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            reports.apply(address, &request)
        });
        let lost = |_| Failure::new(FailureKind::Internal, "the reports' worker has failed");
        applied.await.map_err(lost)
    }

    fn admit(&self, caller: Option<IpAddr>, reports: usize, bytes: usize) -> Result<(), Failure> {
        if reports > limits::ROUTE_REPORTS {
            self.count("invalid", reports);
            let text = format!(
                "the call has {reports} reports; send at most {} at a time",
                limits::ROUTE_REPORTS
            );
            return Err(Failure::of_field(FailureKind::TooLarge, "reports", text));
        }

        self.budgets.admit(caller, reports, bytes).map_err(|pause| {
            self.count("refused", reports);
            let text = format!(
                "this caller sends more than {REPORTS_PER_SECOND} reports, {BYTES_PER_SECOND} bytes of tickets or \
                 {KEYS_PER_SECOND} keys of routes a second; drop these reports, or spread them over more scorers"
            );
            Failure::new(FailureKind::Busy, text).with_retry_after(pause)
        })
    }

    fn apply(&self, caller: Option<IpAddr>, request: &RouteReportRequest) -> RouteReportResponse {
        let scheduler = match (request.scheduler.as_str(), caller) {
            ("", Some(address)) => address.to_string(),
            (name, _) => name.to_owned(),
        };
        let mut choices = self.read(request, &scheduler);

        if !choices.routes.is_empty() && !self.routes.are_accepted() {
            let text = "estimates are not recorded, because scorer.accept_routes is false";
            choices.warnings.push(text);
        } else if !choices.routes.is_empty() {
            let keys = choices.routes.iter().map(|route| route.keys.len());
            self.budgets.spend_on_keys(caller, keys.sum());
            tokio::spawn(record(Arc::clone(&self.routes), choices.routes));
        }

        if let Some(unforwarded) = &mut *self.unforwarded.lock() {
            let room = UNFORWARDED_MAX.saturating_sub(unforwarded.len());
            unforwarded.extend(choices.encoded.into_iter().take(room));
        }
        self.scorer.report(choices.decisions);

        RouteReportResponse {
            warnings: choices.warnings.into_texts(),
        }
    }

    fn read(&self, request: &RouteReportRequest, scheduler: &str) -> Choices {
        let mut choices = Choices::default();

        for (index, report) in request.reports.iter().enumerate() {
            let read = ReportedChoice::read(report, scheduler, &self.scorer);
            let (choice, encoded) = match read.and_then(with_encoding) {
                Ok(read) => read,
                Err(error) => {
                    self.count("invalid", 1);
                    let text = format!("reports[{index}] is left out: {error}");
                    choices.warnings.push(text);
                    continue;
                }
            };
            self.count("ok", 1);

            for (cache, addition) in choice.additions {
                self.turnover.add(cache, addition);
            }
            for (cache, mut route) in choice.routes {
                route.capacity = self.turnover.capacity(&cache).max(route.keys.len() as u32);
                choices.routes.push(route);
            }
            choices.decisions.push(choice.decision);
            choices.encoded.push(encoded);
        }
        choices
    }

    fn count(&self, result: &'static str, reports: usize) {
        let counters = &self.scorer.metrics().reports;
        let counter = counters.get_or_create(&[("result", result)]);
        counter.inc_by(reports as u64);
    }
}

/// Only a forged ticket makes a decision that other scorers would refuse.
fn with_encoding(choice: ReportedChoice) -> Result<(ReportedChoice, Bytes), InvalidReport> {
    let encoded = choice.decision.encoded();
    if encoded.len() > limits::DECISION_BYTES {
        return Err(InvalidReport::Ticket);
    }
    Ok((choice, encoded))
}

/// A failure shows in the metrics of routes.
async fn record(routes: Arc<Routes>, requests: Vec<RecordRouteRequest>) {
    let record = |request: RecordRouteRequest| {
        routes.record_with_any_capacity(request.try_into(), Some(ROUTE_TIMEOUT))
    };
    join_all(requests.into_iter().map(record)).await;
}
