//! Sends decision reports to every scorer in the background. A request whose report is lost cannot
//! be explained.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use proto_api::{DecisionCounter, v1};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::ScorerClient;

/// The longest delay until a scorer can explain a request.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Beyond this, the oldest report is dropped.
const WAITING_MAX: usize = 4096;

/// A decision that is reported when it is made, and again when its request has ended.
#[derive(Debug)]
pub(crate) struct DecisionReport {
    number: u64,
    decision: Mutex<v1::Decision>,
}

/// Reports that have not been sent yet.
#[derive(Debug)]
pub(super) struct UnsentReports {
    picker: String,
    next_number: AtomicU64,
    /// By number. Encoded when they are sent: most requests have ended by then.
    waiting: Mutex<BTreeMap<u64, Arc<DecisionReport>>>,
    /// Set where the scorers, which count requests, are in other processes.
    pub(super) counter: OnceLock<Arc<dyn DecisionCounter>>,
}

impl DecisionReport {
    fn decision(&self) -> MutexGuard<'_, v1::Decision> {
        self.decision.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `None` until the request has ended after status 200.
    pub(crate) fn tokens(&self) -> Option<v1::RequestTokens> {
        self.decision().count_tokens()
    }

    /// Names the prefill engine that the request has used in the end.
    pub(crate) fn set_prefill(&self, prefill: Option<String>) {
        let mut decision = self.decision();
        if decision.prefill != prefill {
            decision.prefill = prefill;
            // Both claims were about the engine that was chosen to compute the prompt.
            decision.has_exact_events = false;
            decision.exact = false;
        }
    }

    /// Also marks the decision as sent, so that a scorer does not count its second report as a
    /// second request.
    fn encode_for_sending(&self) -> Bytes {
        let mut decision = self.decision();
        let encoded = decision.encoded();
        decision.reported_before = true;
        encoded
    }
}

impl UnsentReports {
    pub(super) fn new(picker: String) -> Self {
        Self {
            picker,
            // A random start keeps the numbers of different pickers apart.
            next_number: AtomicU64::new(rand::random()),
            waiting: Mutex::default(),
            counter: OnceLock::new(),
        }
    }

    pub(super) fn begin(&self, mut decision: v1::Decision) -> Arc<DecisionReport> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        decision.number = number;
        decision.picker.clone_from(&self.picker);

        let decision = Mutex::new(decision);
        let report = Arc::new(DecisionReport { number, decision });
        self.add(&report, true);
        report
    }

    pub(super) fn end(&self, report: &Arc<DecisionReport>, result: v1::DecisionResult) {
        report.decision().result = Some(result);
        self.add(report, false);
    }

    fn add(&self, report: &Arc<DecisionReport>, is_new: bool) {
        if let Some(counter) = self.counter.get() {
            counter.count(&report.decision(), is_new);
        }

        let mut waiting = self.waiting();
        waiting.insert(report.number, Arc::clone(report));
        if waiting.len() > WAITING_MAX {
            waiting.pop_first();
        }
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<DecisionReport>>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) async fn run(shared: Arc<ScorerClient>, stop: CancellationToken) {
    let mut tick = tokio::time::interval(REPORT_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        send(&shared);
    }

    // A picker that stops still reports its last requests.
    send(&shared);
}

fn send(shared: &ScorerClient) {
    if !shared.member.is_joined() {
        return;
    }

    let waiting = std::mem::take(&mut *shared.reports.waiting());
    let decisions: Vec<_> = waiting
        .values()
        .map(|report| report.encode_for_sending())
        .collect();
    shared.member.report(&decisions, None);
}
