//! What is left of the token cache of release b1fa6af. Configurations of that release may have its
//! setting, and dashboards ask for its metrics.

use crate::ScorerSettings;

pub(crate) const TOKEN_CACHE_GAUGES: [&str; 3] = [
    "token_cache_pieces",
    "token_cache_bytes",
    "token_cache_capacity_bytes",
];

pub(crate) const TOKEN_CACHE_COUNTERS: [&str; 4] = [
    "token_cache_hits",
    "token_cache_misses",
    "token_cache_evictions",
    "token_cache_bypassed",
];

pub(crate) const TOKEN_CACHE_HELP: &str = "Always 0";

impl ScorerSettings {
    /// A note on the settings that are set but have no effect.
    pub fn without_effect(&self) -> Option<&'static str> {
        self.token_cache
            .map(|_| "scorer.token_cache does nothing: leave it out")
    }
}
