//! Decides when a request without a first token gives up on its engine.
//!
//! A slow engine keeps its request while it makes progress on others, because it may still be computing. So
//! a request whose KV transfer hangs inside vLLM waits until vLLM's own timeout.

use std::time::Duration;

use tokio::time::Instant;

use super::{AwaitedFirstToken, Health, MULTIMODAL_TIME, PoolHealthBaseline};

/// A request leaves an engine that has been silent for this long, or unhealthy without a sign of work.
pub(crate) const GIVEN_UP_AFTER: Duration = Duration::from_secs(10);

/// Before its first token, a request waits for `epp.response_patience` divided by this, if that is longer than
/// [`GIVEN_UP_AFTER`]. The two are equal with the default setting.
const WAITING_PATIENCE_DIVISOR: u32 = 6;

/// Before the first token.
impl Health {
    /// Whether a request should stop waiting and go to another engine.
    pub(crate) fn has_timed_out(
        &mut self,
        request: &AwaitedFirstToken,
        patience: Duration,
        pool: &PoolHealthBaseline,
        now: Instant,
    ) -> bool {
        let waited = now.duration_since(request.since);
        if waited < self.shortest_wait(request, pool) {
            return false;
        }

        let given_up_after = GIVEN_UP_AFTER.max(patience / WAITING_PATIENCE_DIVISOR);
        if self.reachability.unanswered_for(now) >= given_up_after {
            return true;
        }

        // The engine may be generating the reply unseen.
        if !self.progress.would_show_work_on(request) {
            return false;
        }

        let is_long_ago = |since| now.duration_since(since) >= given_up_after;
        if self.is_unhealthy && self.progress.worked_at.is_none_or(is_long_ago) {
            return true;
        }

        let may_prepare_multimodal =
            request.is_multimodal && !self.progress.reports_requests() && waited < MULTIMODAL_TIME;
        let added_patience = given_up_after.saturating_sub(GIVEN_UP_AFTER);
        self.is_stalled
            && !may_prepare_multimodal
            && self.progress.time_without_work(now) >= added_patience
    }

    fn shortest_wait(&self, request: &AwaitedFirstToken, pool: &PoolHealthBaseline) -> Duration {
        /// A request waits at least this much longer than its prompt may take.
        const TIMED_OUT_AFTER: Duration = Duration::from_secs(5);

        // A long prompt can keep an engine from answering, but does not close its port.
        if self.reachability.is_port_closed() {
            return TIMED_OUT_AFTER;
        }
        self.prefill_rate.time_for(request.tokens, pool) + TIMED_OUT_AFTER
    }
}

/// For a response that has begun.
impl Health {
    /// Whether the engine has long been silent, or says that it is unhealthy and shows no work.
    pub(crate) fn is_lost(&self, pool: &PoolHealthBaseline, now: Instant) -> bool {
        self.reachability.unanswered_for(now) >= GIVEN_UP_AFTER
            || (self.is_unhealthy
                && self.is_past(self.progress.worked_at, GIVEN_UP_AFTER, pool, now))
    }

    /// Whether metrics that count tokens have stood still for `time` with running requests.
    pub(crate) fn has_hung_for(
        &self,
        time: Duration,
        pool: &PoolHealthBaseline,
        now: Instant,
    ) -> bool {
        let since = self.progress.worked_at.max(self.progress.idle_at);
        self.progress.should_count_tokens() && self.is_past(since, time, pool, now)
    }

    /// Whether `time` has passed `since` then, beyond what the longest waiting prompt may take.
    fn is_past(
        &self,
        since: Option<Instant>,
        time: Duration,
        pool: &PoolHealthBaseline,
        now: Instant,
    ) -> bool {
        let granted = time.saturating_add(
            self.prefill_rate
                .time_for(self.progress.longest_prompt(), pool),
        );
        since.is_none_or(|since| now - since >= granted)
    }
}
