//! The settings of the monitor.

use std::path::PathBuf;
use std::time::Duration;

use common_engine::{DEFAULT_RESPONSE_PATIENCE, EngineApiKey, EngineKind};
use common_server::config::human_duration;
use serde::{Deserialize, Serialize};

/// Section `epp.scrape` of the configuration. Users cannot set the fields that serde skips.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MonitorSettings {
    /// The pause between two scrapes of an engine's metrics.
    ///
    /// It has 20% jitter, so that pickers do not scrape in step. Failing endpoints, and those that are
    /// slow to answer, are scraped less often.
    #[serde(with = "human_duration")]
    pub interval: Duration,
    /// The timeout of a scrape.
    #[serde(with = "human_duration")]
    pub timeout: Duration,
    /// The age after which a metrics sample is ignored.
    #[serde(with = "human_duration")]
    pub stale_after: Duration,
    /// A file with the API key that engines require for their metrics. If only one of this setting
    /// and `gateway.engine_key` is set, KVAtlas uses it for all of its own requests to engines.
    /// Reloaded on change.
    pub key_file: Option<PathBuf>,
    #[serde(skip)]
    pub key: EngineApiKey,
    #[serde(skip)]
    pub metrics_key: EngineApiKey,
    /// For the kinds of engines that have a key for administration.
    #[serde(skip)]
    pub admin_key: EngineApiKey,
    /// The kind of all engines. `None`: each one's is learnt.
    #[serde(skip)]
    pub kind: Option<EngineKind>,
    /// `epp.pool.server_name`.
    #[serde(skip)]
    pub server_name: Option<String>,
    /// `epp.region`.
    #[serde(skip)]
    pub region: Option<String>,
    /// `epp.response_patience`.
    #[serde(skip)]
    pub response_patience: Duration,
}

impl Default for MonitorSettings {
    fn default() -> Self {
        Self {
            interval: Duration::from_millis(200),
            timeout: Duration::from_secs(1),
            stale_after: Duration::from_secs(5),
            key_file: None,
            key: EngineApiKey::None,
            metrics_key: EngineApiKey::None,
            admin_key: EngineApiKey::None,
            kind: None,
            server_name: None,
            region: None,
            response_patience: DEFAULT_RESPONSE_PATIENCE,
        }
    }
}

/// Settings that cannot work.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ScrapeSettingsError {
    #[error("interval is {0:?}: give at least 10 ms")]
    Interval(Duration),
    #[error("timeout is 0: give each scrape some time, such as 1 s")]
    Timeout,
    #[error(
        "stale_after ({stale_after:?}) is not above interval + timeout ({interval:?} + \
         {timeout:?}): every slow response would make its endpoint's load unknown"
    )]
    StaleBeforeNext {
        stale_after: Duration,
        interval: Duration,
        timeout: Duration,
    },
}

impl MonitorSettings {
    pub(crate) fn has_key(&self) -> bool {
        !matches!(self.key, EngineApiKey::None)
    }

    /// Checks ranges and relations.
    pub fn validate(&self) -> Result<(), ScrapeSettingsError> {
        if self.interval < Duration::from_millis(10) {
            return Err(ScrapeSettingsError::Interval(self.interval));
        }
        if self.timeout.is_zero() {
            return Err(ScrapeSettingsError::Timeout);
        }
        if self.stale_after <= self.interval.saturating_add(self.timeout) {
            return Err(ScrapeSettingsError::StaleBeforeNext {
                stale_after: self.stale_after,
                interval: self.interval,
                timeout: self.timeout,
            });
        }
        Ok(())
    }
}
