//! Tracks how long a scorer has run without being frozen. Pickers do not report to a frozen scorer, so
//! its record of requests is complete only since its last freeze.

use std::time::UNIX_EPOCH;

use tokio::time::Instant;

use crate::SILENCE_MAX;

pub(super) struct UnbrokenUptime {
    /// Unix time.
    unbroken_since_ms: u64,
    /// `None` until the first [`note_running`](Self::note_running).
    ran_at: Option<Instant>,
}

impl UnbrokenUptime {
    pub(super) fn new() -> Self {
        Self {
            unbroken_since_ms: unix_ms(),
            ran_at: None,
        }
    }

    /// Call it several times a second.
    pub(super) fn note_running(&mut self) {
        self.unbroken_since_ms = self.unbroken_since_ms();
        self.ran_at = Some(Instant::now());
    }

    pub(super) fn unbroken_since_ms(&self) -> u64 {
        match self.ran_at {
            Some(ran_at) if ran_at.elapsed() > SILENCE_MAX => unix_ms(),
            _ => self.unbroken_since_ms,
        }
    }
}

fn unix_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn uptime_restarts_after_process_freeze() {
        let mut uptime = UnbrokenUptime {
            unbroken_since_ms: 1,
            ran_at: Some(Instant::now()),
        };
        tokio::time::advance(SILENCE_MAX / 2).await;
        uptime.note_running();
        assert_eq!(uptime.unbroken_since_ms(), 1);

        tokio::time::advance(2 * SILENCE_MAX).await;
        assert!(uptime.unbroken_since_ms() > 1);
        uptime.note_running();
        assert!(uptime.unbroken_since_ms() > 1);
    }
}
