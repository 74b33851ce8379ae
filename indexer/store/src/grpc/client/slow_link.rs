//! Gets large batches through a link with little bandwidth.
//!
//! With the usual timeouts, such a link would carry nothing but the beginnings of batches. So after
//! a large batch has timed out at a node, large batches to that node get time by their size. They
//! also get a connection without pings, because a ping would wait behind them.

use std::time::Duration;

use common_server::channel::{ChannelPool, ReconnectingChannel};
use parking_lot::Mutex;

/// The slowest rate at which one batch still arrives. An ingestor sends four at a time.
const BYTES_PER_SECOND_MIN: usize = 32_000;

/// A smaller batch arrives within the usual timeouts.
const LARGE_BYTES: usize = 2 * BYTES_PER_SECOND_MIN;

#[derive(Debug, Default)]
pub(super) struct SlowLinkChannels {
    node: Mutex<Option<String>>,
    pub(super) channels: ChannelPool<ReconnectingChannel>,
}

impl SlowLinkChannels {
    /// The extra time for a batch. `None` if it is sent as usual.
    pub(super) fn transfer_time(&self, node: &str, bytes: usize) -> Option<Duration> {
        let is_slow = bytes >= LARGE_BYTES && self.node.lock().as_deref() == Some(node);
        is_slow.then(|| Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64))
    }

    pub(super) fn note_timeout(&self, node: &str, bytes: usize) {
        if bytes >= LARGE_BYTES {
            *self.node.lock() = Some(node.to_owned());
        }
    }

    pub(super) fn note_quick_success(&self, bytes: usize) {
        if bytes >= LARGE_BYTES
            && let Some(node) = self.node.lock().take()
        {
            self.channels.disconnect(&node);
        }
    }
}
