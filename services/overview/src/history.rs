//! The history behind the dashboard's charts.

use std::sync::Arc;

use parking_lot::Mutex;
use proto_api::DecisionCounter;
use proto_api::v1::Decision;
use scorer_analytics::history::History;
use tokio::time::Instant;

/// The span of the figures that stand for the present, without the step that has begun.
pub(crate) const RECENT_S: u64 = 30;

/// Counts decisions into the history, whose times are seconds since `started_at`.
#[derive(Debug)]
pub struct HistoryCounter {
    pub(crate) started_at: Instant,
    pub(crate) history: Mutex<History>,
}

impl HistoryCounter {
    /// The process's uptime counts from this call too.
    pub fn start() -> Arc<Self> {
        Arc::new(Self {
            started_at: Instant::now(),
            history: Mutex::default(),
        })
    }
}

impl DecisionCounter for HistoryCounter {
    fn count(&self, decision: &Decision, is_new: bool) {
        let now = self.started_at.elapsed().as_secs();
        self.history.lock().count(now, decision, is_new);
    }
}
