//! Records when an engine was drained and when it was last named as a P2P source. These times decide how long
//! other engines may still fetch its KV cache.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

use crate::Engine;

#[derive(Debug, Clone, Copy)]
pub struct DrainTimes {
    pub since: Instant,
    /// When the engine was last named as a P2P source, or else `since`.
    pub named_at: Instant,
}

impl Engine {
    /// `None` unless the engine is drained.
    pub fn drain(&self) -> Option<DrainTimes> {
        *self.drain.lock()
    }

    pub fn named_as_p2p_source(&self) {
        if let Some(drain) = &mut *self.drain.lock() {
            drain.named_at = Instant::now();
        }
    }

    /// Notes that the drain began `age` ago, before this picker knew of it. Does nothing once the engine
    /// has been named as a P2P source.
    pub fn backdate_drain(&self, age: Duration) {
        if let Some(drain) = &mut *self.drain.lock()
            && let Some(since) = Instant::now().checked_sub(age)
            && drain.named_at == drain.since
        {
            drain.since = drain.since.min(since);
            drain.named_at = drain.since;
        }
    }

    pub(crate) fn set_drained(&self, is_drained: bool) {
        let was_drained = self.is_drained.swap(is_drained, Relaxed);
        if was_drained == is_drained {
            return;
        }

        let now = Instant::now();
        *self.drain.lock() = is_drained.then_some(DrainTimes {
            since: now,
            named_at: now,
        });
    }
}
