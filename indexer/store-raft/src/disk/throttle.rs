//! Limits the rate at which a snapshot is written.

use std::time::{Duration, Instant};

/// Limits the rate at which a snapshot is written, because appends share the disk with it.
pub(super) struct SnapshotWriteThrottle {
    began: Instant,
    bytes_per_second: u64,
    written: u64,
}

impl SnapshotWriteThrottle {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self {
            began: Instant::now(),
            bytes_per_second: bytes_per_second.max(1),
            written: 0,
        }
    }

    /// Blocks until `bytes` more may be written.
    pub(super) fn wait_for(&mut self, bytes: usize) {
        self.written += bytes as u64;

        let due = Duration::try_from_secs_f64(self.written as f64 / self.bytes_per_second as f64);
        let early = due.unwrap_or_default().saturating_sub(self.began.elapsed());
        if early > Duration::from_millis(1) {
            std::thread::sleep(early);
        }
    }
}
