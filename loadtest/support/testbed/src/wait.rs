//! Waiting for a condition without keeping the machine busy.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

/// How long anything may take before it counts as a hang.
pub const LIMIT: Duration = Duration::from_secs(90);

const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Polls `check` until it returns a value or an error, at most for [`LIMIT`].
pub async fn eventually<T>(
    what: &str,
    mut check: impl AsyncFnMut() -> Result<Option<T>>,
) -> Result<T> {
    let backoff = Backoff::new(LIMIT);
    loop {
        if let Some(found) = check().await? {
            return Ok(found);
        }

        let pause = backoff.next_pause();
        let pause = pause.with_context(|| format!("{what}: not within {LIMIT:?}"))?;
        tokio::time::sleep(pause).await;
    }
}

/// Repeats `attempt` until it succeeds. Returns its last error after `limit`.
pub async fn retry<T>(limit: Duration, attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    retry_with(limit, PAUSE_MAX, attempt).await
}

/// As [`retry`], with pauses that stay short, for a wait whose length is measured.
pub async fn retry_promptly<T>(
    limit: Duration,
    attempt: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    retry_with(limit, 2 * PAUSE_MIN, attempt).await
}

async fn retry_with<T>(
    limit: Duration,
    pause_max: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let backoff = Backoff::new(limit);
    loop {
        match (attempt().await, backoff.next_pause()) {
            (Err(_), Some(pause)) => tokio::time::sleep(pause.min(pause_max)).await,
            (result, _) => return result.with_context(|| format!("after {limit:?}")),
        }
    }
}

/// Pauses that grow with the wait. A long wait so takes few attempts, and ends at most a tenth late.
pub(crate) struct Backoff {
    started: Instant,
    limit: Duration,
}

impl Backoff {
    pub(crate) fn new(limit: Duration) -> Self {
        Self {
            started: Instant::now(),
            limit,
        }
    }

    /// `None` once the limit has passed.
    pub(crate) fn next_pause(&self) -> Option<Duration> {
        let waited = self.started.elapsed();
        (waited < self.limit).then(|| (waited / 10).clamp(PAUSE_MIN, PAUSE_MAX))
    }
}
