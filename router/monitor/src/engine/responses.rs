//! Watches an engine for the sake of its open responses, and says when they are lost.
//!
//! An engine is checked until its last request ends. One that closes its port and sends this picker no token
//! counts as lost, even if it still computes.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

use crate::health::GIVEN_UP_AFTER;
use crate::{Cause, Engine};

/// A response outlasts a shorter silence, whatever has become of its engine.
const SILENCE_MIN: Duration = Duration::from_secs(15);

/// The same at an engine that answers queries. A long prompt of another client can look like a stall,
/// and a response that has begun gets no second try.
const STALLED_SILENCE_MIN: Duration = Duration::from_secs(60);

/// Keeps an engine polled after it has left the pool.
#[derive(Clone, Default)]
pub struct PollingGuard(Arc<()>);

impl Engine {
    /// A front end asks [`has_lost_response`](Self::has_lost_response) after this silence.
    pub const SILENCE_CHECKED_AFTER: Duration = Duration::from_secs(4);
    /// It then asks again at this interval.
    pub const SILENCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

    pub fn keep_polled(&self) -> PollingGuard {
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
        // A peer ends the streams of its own lost engines.
        if self.peer().is_some() {
            return silence >= SILENCE_MIN && self.unanswered_for() >= GIVEN_UP_AFTER;
        }

        let pool = self.shared.evidence();
        let now = Instant::now();
        let recovered_at = *self.recovered_at.lock();
        let has_just_recovered = recovered_at.is_some_and(|time| now - time < STALLED_SILENCE_MIN);
        let (health, cause) = &*self.health.lock();

        // The samples of another picker do not show that this picker reaches the engine.
        let answered_at = health.answered_at();
        if answered_at.is_some_and(|time| now - time >= Self::SILENCE_CHECKED_AFTER) {
            self.check_soon();
        }

        let is_stalled = match cause {
            Some(cause) => *cause == Cause::NoProgress,
            None => !has_just_recovered && health.has_hung_for(STALLED_SILENCE_MIN, &pool, now),
        };
        (silence >= SILENCE_MIN && health.is_lost(&pool, now))
            || (silence >= STALLED_SILENCE_MIN && is_stalled)
    }

    /// For how long the engine or peer has answered no query and sent no token.
    pub fn unanswered_for(&self) -> Duration {
        match self.peer() {
            Some(_) if self.is_lost_peer() => self.unheard_for(),
            Some(_) => Duration::ZERO,
            None => self.health.lock().0.unanswered_for(Instant::now()),
        }
    }
}
