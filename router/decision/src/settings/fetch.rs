//! Section `epp.fetch`: engines that fetch a prefix from a P2P source.

use std::time::Duration;

use common_server::config::{ValidationErrors, human_duration};
use serde::{Deserialize, Serialize};

/// The default of `VLLM_P2P_SIDE_CHANNEL_PORT`.
const P2P_PORT: u16 = 5710;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FetchSettings {
    /// Let engines fetch prefixes from each other by [P2P KV
    /// transfer](../guides/engines/kv-offloading.md#fetch-from-another-engine-p2p). Every vLLM
    /// engine in the pool must have a `p2p` tier.
    pub enabled: bool,
    /// Pairs of an engine's HTTP port and its `VLLM_P2P_SIDE_CHANNEL_PORT`, such as `[[8001,
    /// 5720]]`. Unlisted engines are assumed to use 5710.
    pub ports: Vec<(u16, u16)>,
    /// The maximum time for which a drained engine remains a P2P source.
    #[serde(with = "human_duration")]
    pub drain_time: Duration,
}

impl Default for FetchSettings {
    fn default() -> Self {
        Self {
            enabled: false,
            ports: Vec::new(),
            drain_time: Duration::from_secs(300),
        }
    }
}

impl FetchSettings {
    /// Where rank 0 of an engine serves its blocks.
    pub fn port(&self, http_port: u16) -> u16 {
        let pair = self.ports.iter().find(|(http, _)| *http == http_port);
        pair.map_or(P2P_PORT, |(_, p2p)| *p2p)
    }

    pub fn validate(&self, errors: &mut ValidationErrors) {
        let is_wrong = |(http, p2p): &(u16, u16)| *p2p == 0 || self.port(*http) != *p2p;
        if self.ports.iter().any(is_wrong) {
            let want = "one port above 0 for each HTTP port";
            errors.push("ports", format!("{:?}", self.ports), want);
        }
    }
}
