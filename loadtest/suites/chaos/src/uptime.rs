//! Tracks since when a scorer has been running, has had its index, and has been ready. The checkers use
//! this to decide whether a failed call violates availability (I26).

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

/// How a scorer's refusal begins while it has no verdict on a token.
const UNREVIEWED: &str = "Kubernetes cannot review the token";

/// Follows one member through its starts, stops and freezes. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct ProcessUptimeTracker(Arc<Mutex<UptimeTimestamps>>);

#[derive(Default)]
struct UptimeTimestamps {
    /// `None` while the process is down, draining, frozen or short of CPU time.
    runs_since: Option<Instant>,
    /// When the process was first seen ready or answering.
    loaded_since: Option<Instant>,
    /// When the process was first seen ready. It may answer before.
    ready_since: Option<Instant>,
    /// When the process first accepted the scheduler's token. It may be ready before.
    answers_since: Option<Instant>,
}

impl UptimeTimestamps {
    fn has_run_since(&self, sent: Instant) -> bool {
        self.runs_since.is_some_and(|since| since <= sent)
    }
}

impl ProcessUptimeTracker {
    /// The process has been started or thawed.
    pub(crate) fn run(&self, now: Instant) {
        self.0.lock().runs_since.get_or_insert(now);
    }

    pub(crate) fn freeze(&self) {
        self.0.lock().runs_since = None;
    }

    pub(crate) fn end(&self) {
        *self.0.lock() = UptimeTimestamps::default();
    }

    /// A call has succeeded. A late answer of an earlier process is ignored.
    pub(crate) fn answered(&self, sent: Instant, now: Instant) {
        let mut state = self.0.lock();
        if state.has_run_since(sent) {
            state.loaded_since.get_or_insert(now);
            state.answers_since.get_or_insert(now);
        }
    }

    /// A readiness probe has succeeded.
    pub(crate) fn ready(&self, sent: Instant, now: Instant) {
        let mut state = self.0.lock();
        if state.has_run_since(sent) {
            state.loaded_since.get_or_insert(now);
        }
        state.ready_since.get_or_insert(now);
    }

    /// Whether the process has been ready and running for all the time since `sent`.
    pub(crate) fn is_ready_since(&self, sent: Instant) -> bool {
        self.owes_answer(sent) && self.0.lock().ready_since.is_some_and(|since| since <= sent)
    }

    /// Whether the process has been loaded and running for all the time since `sent`.
    pub(crate) fn owes_answer(&self, sent: Instant) -> bool {
        let state = self.0.lock();
        state.has_run_since(sent) && state.loaded_since.is_some_and(|since| since <= sent)
    }

    /// I26 covers only the callers that a scorer knows. One that has started while the API server
    /// was down is ready before it has had the scheduler's token reviewed.
    pub(crate) fn may_fail(&self, sent: Instant, status: &Status) -> bool {
        let knows_caller = self
            .0
            .lock()
            .answers_since
            .is_some_and(|since| since <= sent);
        let is_unreviewed = status.message().starts_with(UNREVIEWED);

        !self.owes_answer(sent) || (is_unreviewed && !knows_caller)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn availability_is_required_only_while_a_process_is_loaded_and_running() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let uptime = ProcessUptimeTracker::default();

        uptime.run(at(0));
        uptime.answered(at(1), at(3));
        assert!(!uptime.owes_answer(at(2)), "sent while loading");
        assert!(uptime.owes_answer(at(4)));

        uptime.freeze();
        uptime.run(at(6));
        assert!(!uptime.owes_answer(at(4)), "sent before the freeze");
        assert!(uptime.owes_answer(at(7)));

        uptime.end();
        uptime.run(at(8));
        uptime.answered(at(7), at(9));
        assert!(!uptime.owes_answer(at(10)), "the earlier process answered");
    }

    #[test]
    fn a_ready_process_may_lack_the_review_of_a_token_until_it_has_answered() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let unreviewed = Status::unavailable(UNREVIEWED);
        let uptime = ProcessUptimeTracker::default();

        uptime.run(at(0));
        uptime.ready(at(1), at(1));
        assert!(uptime.may_fail(at(2), &unreviewed));
        assert!(!uptime.may_fail(at(2), &Status::unavailable("no index")));

        uptime.answered(at(3), at(3));
        assert!(!uptime.may_fail(at(4), &unreviewed));
    }
}
