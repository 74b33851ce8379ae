//! The times by which a drained engine stops being a P2P source.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use crate::Engine;

#[derive(Debug, Clone, Copy)]
pub struct Drain {
    pub since: Instant,
    /// When the engine was last named as a P2P source, or else `since`.
    pub named_at: Instant,
}

impl Engine {
    /// `None` unless the engine is drained.
    pub fn drain(&self) -> Option<Drain> {
        *self.drain.lock()
    }

    pub fn named_as_p2p_source(&self) {
        if let Some(drain) = &mut *self.drain.lock() {
            drain.named_at = Instant::now();
        }
    }

    pub(crate) fn set_drained(&self, is_drained: bool) {
        let was_drained = self.is_drained.swap(is_drained, Relaxed);
        if was_drained == is_drained {
            return;
        }

        let now = Instant::now();
        *self.drain.lock() = is_drained.then_some(Drain {
            since: now,
            named_at: now,
        });
    }
}
