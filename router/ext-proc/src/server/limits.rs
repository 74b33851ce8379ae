//! State that all streams share, and the limits on streams and buffered bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio_util::sync::CancellationToken;

use super::Settings;
use super::stats::{StreamStats, add_within};
use router_decision::Decide;

pub(super) struct SharedStreamResources {
    pub(super) decide: Arc<dyn Decide>,
    pub(super) settings: Settings,
    pub(super) stats: Arc<StreamStats>,
    /// Aborts the streams that are still open.
    pub(super) stop: CancellationToken,
    violation_logged: AtomicBool,
}

impl SharedStreamResources {
    pub(super) fn new(
        decide: Arc<dyn Decide>,
        settings: Settings,
        stats: Arc<StreamStats>,
        stop: CancellationToken,
    ) -> Self {
        Self {
            decide,
            settings,
            stats,
            stop,
            violation_logged: AtomicBool::new(false),
        }
    }

    /// A misconfigured gateway fails on every request, so only the first violation is logged.
    pub(super) fn first_violation(&self) -> bool {
        !self.violation_logged.swap(true, Ordering::Relaxed)
    }
}

/// A share of the server's byte budget, released on drop.
pub(super) struct BufferReservation {
    context: Arc<SharedStreamResources>,
    bytes: u64,
}

impl BufferReservation {
    /// Each stream may hold this much even when the budget is exhausted, so that token streams
    /// continue.
    const GUARANTEED_BYTES: u64 = 64 << 10;

    pub(super) fn new(context: &Arc<SharedStreamResources>) -> Self {
        Self {
            context: Arc::clone(context),
            bytes: 0,
        }
    }

    /// Reserves `bytes` more, if the budget allows.
    pub(super) fn hold(&mut self, bytes: usize) -> bool {
        self.hold_within(bytes, self.context.settings.buffered_bytes_max)
    }

    /// Like [`hold`](Self::hold), but always succeeds within [`Self::GUARANTEED_BYTES`].
    pub(super) fn hold_small(&mut self, bytes: usize) -> bool {
        if self.bytes + bytes as u64 <= Self::GUARANTEED_BYTES {
            return self.hold_within(bytes, usize::MAX);
        }
        self.hold(bytes)
    }

    fn hold_within(&mut self, bytes: usize, limit: usize) -> bool {
        let more = bytes as u64;
        let taken = add_within(&self.context.stats.bytes_buffered, more, limit as u64);
        if taken {
            self.bytes += more;
        }
        taken
    }

    pub(super) fn release(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        if bytes > 0 {
            self.context.stats.bytes_buffered.dec_by(bytes);
        }
    }
}

impl Drop for BufferReservation {
    fn drop(&mut self) {
        self.release();
    }
}

/// Counts one open stream and the bytes of its request, until it is dropped.
pub(super) struct StreamPermit {
    context: Arc<SharedStreamResources>,
    pub(super) held: BufferReservation,
}

impl StreamPermit {
    /// `None` at the limit of streams.
    pub(super) fn take(context: &Arc<SharedStreamResources>) -> Option<Self> {
        let limit = context.settings.streams_max;
        if !add_within(&context.stats.streams_open, 1, limit as u64) {
            context.stats.streams_over_limit.inc();
            return None;
        }

        context.stats.streams.inc();
        Some(Self {
            context: Arc::clone(context),
            held: BufferReservation::new(context),
        })
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.held.release();
        self.context.stats.streams_open.dec();
    }
}
