//! How busy the engines are, from their `/metrics`.
//!
//! ```text
//!  PoolView ──▶ Scraper ──one poll per endpoint──▶ GET /metrics ──▶ lines ──▶ Loads ◀── readers
//! ```
//! An endpoint that does not respond stays in the pool, because the pool's source decides
//! readiness. Its load is then reported as unknown.

mod fetch;
mod loads;
mod mistake;
mod poll;
#[cfg(test)]
mod tests;
mod text;

use std::time::Duration;

pub use loads::{EngineLoad, LoadCounters, Loads};
pub use mistake::LoadMistake;
pub use poll::Scraper;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrapeSettings {
    /// The pause between two scrapes of one endpoint, with 20% jitter so that pickers do not scrape
    /// in step. Failing endpoints are scraped less often.
    pub interval: Duration,
    /// The longest that one scrape may take, connecting included.
    pub timeout: Duration,
    /// A sample older than this counts as none.
    pub stale_after: Duration,
    /// The limit on concurrent scrapes. Healthy and failing endpoints each get this many, so
    /// failing ones cannot delay the others.
    pub concurrency: usize,
}

impl Default for ScrapeSettings {
    fn default() -> Self {
        Self {
            interval: Duration::from_millis(200),
            timeout: Duration::from_secs(1),
            stale_after: Duration::from_secs(5),
            concurrency: 64,
        }
    }
}

/// Settings that cannot work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ScrapeMistake {
    #[error("interval is {0:?}: give at least 10 ms")]
    Interval(Duration),
    #[error("timeout is 0: give each scrape some time, such as 1 s")]
    Timeout,
    #[error(
        "stale_after ({stale_after:?}) is not above interval + timeout ({interval:?} + \
         {timeout:?}): every slow answer would make its endpoint's load unknown"
    )]
    StaleBeforeNext {
        stale_after: Duration,
        interval: Duration,
        timeout: Duration,
    },
}

impl ScrapeSettings {
    /// Checks ranges and relations.
    pub fn validate(&self) -> Result<(), ScrapeMistake> {
        if self.interval < Duration::from_millis(10) {
            return Err(ScrapeMistake::Interval(self.interval));
        }
        if self.timeout.is_zero() {
            return Err(ScrapeMistake::Timeout);
        }
        if self.stale_after <= self.interval.saturating_add(self.timeout) {
            return Err(ScrapeMistake::StaleBeforeNext {
                stale_after: self.stale_after,
                interval: self.interval,
                timeout: self.timeout,
            });
        }
        Ok(())
    }
}
