//! The history behind the dashboard's charts.

use std::sync::Arc;

use parking_lot::Mutex;
use proto_api::DecisionCounter;
use proto_api::v1::Decision;
use scorer_analytics::history::History;
use tokio::time::Instant;

use crate::cluster::CounterTracker;

/// The span of the figures that stand for the present, without the step that has begun.
pub(crate) const RECENT_S: u64 = 30;

/// Counts decisions into the history, whose times are seconds since `started_at`.
#[derive(Debug)]
pub struct HistoryRecorder {
    pub(crate) started_at: Instant,
    pub(crate) history: Mutex<History>,
    pub(crate) engine_counters: Mutex<CounterTracker>,
}

impl HistoryRecorder {
    /// The process's uptime counts from this call too.
    pub fn start() -> Arc<Self> {
        Arc::new(Self {
            started_at: Instant::now(),
            history: Mutex::default(),
            engine_counters: Mutex::default(),
        })
    }
}

impl DecisionCounter for HistoryRecorder {
    fn count(&self, decision: &Decision, is_new: bool) {
        let now = self.started_at.elapsed().as_secs();
        self.history.lock().count(now, decision, is_new);

        if decision.prefill.is_some()
            && let Some(decode) = decision
                .serving_endpoint()
                .or_else(|| decision.endpoints.first())
            && let Ok(address) = decode.address.parse()
        {
            self.engine_counters.lock().note_decode_engine(now, address);
        }
    }
}
