//! Watches an engine for the sake of its open responses, and says when they are lost.
//!
//! An engine is checked until its last request ends. One that closes its port and sends this picker no token
//! counts as lost, even if it still computes, unless it is another gateway.
//!
//! A silent stream stays open if a new engine answers at the same address before the stream counts
//! as lost.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::health::GIVEN_UP_AFTER;
use crate::{Cause, Engine};

/// A response at a lost engine gets this fraction of the patience. At an engine that answers queries it gets
/// all, because a long prompt of another client can look like a stall.
const LOST_PATIENCE_DIVISOR: u32 = 4;

/// Keeps an engine polled after it has left the pool.
#[derive(Clone, Default)]
pub struct KeepPollingGuard(Arc<()>);

impl Engine {
    /// A front end asks [`has_lost_response`](Self::has_lost_response) after this silence.
    pub const SILENCE_CHECKED_AFTER: Duration = Duration::from_secs(4);
    /// It then asks again at this interval.
    pub const SILENCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

    pub fn keep_polled(&self) -> KeepPollingGuard {
        self.polling.clone()
    }

    pub(crate) fn needs_polling(&self) -> bool {
        !self.is_removed.load(Relaxed) || Arc::strong_count(&self.polling.0) > 1
    }

    /// Whether no more will come of a response that has had no output for `silence`.
    ///
    /// A token of any response shows that the engine is there. So an engine that has closed its port
    /// keeps its queued requests for as long as this picker gets tokens from it.
    pub fn has_lost_response(&self, silence: Duration) -> bool {
        let patience = self.response_patience();
        let is_long = silence >= patience / LOST_PATIENCE_DIVISOR;
        let now = Instant::now();

        // The samples of another picker do not show that this picker reaches the engine.
        let answered_at = self.health.lock().0.reachability.answered_at();
        if answered_at.is_some_and(|time| now - time >= Self::SILENCE_CHECKED_AFTER) {
            self.check_soon();
        }

        // A gateway ends the streams of its own lost engines.
        if self.peer().is_some() || self.is_gateway() {
            return is_long && self.unanswered_for() >= GIVEN_UP_AFTER;
        }

        let pool = self.shared.evidence();
        let recovered_at = *self.recovered_at.lock();
        let has_just_recovered = recovered_at.is_some_and(|time| now - time < patience);
        let (health, cause) = &*self.health.lock();

        let is_stalled = match cause {
            Some(cause) => *cause == Cause::NoProgress,
            None => !has_just_recovered && health.has_hung_for(patience, &pool, now),
        };
        (is_long && health.is_lost(&pool, now)) || (silence >= patience && is_stalled)
    }

    /// Whether the endpoint answers health checks as another gateway does.
    pub fn is_gateway(&self) -> bool {
        self.is_gateway.load(Relaxed)
    }

    /// `epp.response_patience`.
    pub fn response_patience(&self) -> Duration {
        self.shared.settings.response_patience
    }

    /// Looks for other pickers' prompts that explain why the engine stands still. A verdict cannot do that
    /// itself, because its caller may hold the lock of those requests.
    pub(crate) async fn watch_prompts_elsewhere(&self) {
        let interval = Self::SILENCE_CHECK_INTERVAL;
        loop {
            sleep(interval).await;

            let stands_still = self.health.lock().0.stands_still(interval, Instant::now());
            let tokens = match self.shared.pace.get() {
                Some(pace) if stands_still => pace.requests.longest_prompt_elsewhere(self.id),
                _ => 0,
            };
            self.health.lock().0.progress.longest_prompt_elsewhere = tokens;
        }
    }

    /// For how long the engine or peer has answered no query and sent no token.
    pub fn unanswered_for(&self) -> Duration {
        match self.peer() {
            Some(_) if self.is_lost_peer() => self.unheard_for(),
            Some(_) => Duration::ZERO,
            None => self
                .health
                .lock()
                .0
                .reachability
                .unanswered_for(Instant::now()),
        }
    }
}
