//! The times by which a drained engine stops being a source of prefixes.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use crate::Engine;

#[derive(Debug, Clone, Copy)]
pub struct Drain {
    pub since: Instant,
    /// When the engine was last named as a source, or else `since`.
    pub named_at: Instant,
}

impl Engine {
    /// `None` unless the engine is drained.
    pub fn drain(&self) -> Option<Drain> {
        *self.drain.lock()
    }

    pub fn named_as_source(&self) {
        if let Some(drain) = &mut *self.drain.lock() {
            drain.named_at = Instant::now();
        }
    }

    pub(crate) fn set_drained(&self, is_drained: bool) {
        if self.is_drained.swap(is_drained, Relaxed) != is_drained {
            let (since, named_at) = (Instant::now(), Instant::now());
            *self.drain.lock() = is_drained.then_some(Drain { since, named_at });
        }
    }
}
