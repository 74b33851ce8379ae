//! Limits the calls that wait long for another process.
//!
//! A waiting call holds a connection or an HTTP/2 stream, which other calls need too. A plain limit
//! on waiting calls would also refuse a burst that a healthy process answers in a moment. So a call
//! counts only once its wait is long.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

/// A wait is long from this time on.
pub const LONG_WAIT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub struct LongWaitLimiter(Semaphore);

impl LongWaitLimiter {
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self(Semaphore::new(limit.max(1)))
    }

    /// Runs `work`. `None` if the limit is reached before it begins, or when its wait becomes long.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        if self.0.available_permits() == 0 {
            return None;
        }

        let mut work = pin!(work);
        if let Ok(output) = timeout(LONG_WAIT, &mut work).await {
            return Some(output);
        }

        let _permit = self.0.try_acquire().ok()?;
        Some(work.await)
    }
}
