//! Section `epp.fetch`: engines that fetch a prefix from a P2P source.

use std::time::Duration;

use common_server::config::{Mistakes, human_duration};
use serde::{Deserialize, Serialize};

/// The default of `VLLM_P2P_SIDE_CHANNEL_PORT`.
const P2P_PORT: u16 = 5710;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FetchSettings {
    /// Whether every vLLM of the pool has a `p2p` tier, and so can [fetch a prefix](transfers.md)
    /// from another.
    pub enabled: bool,
    /// Pairs of an HTTP port and the `VLLM_P2P_SIDE_CHANNEL_PORT` of the engines there, where that is
    /// not 5710: `[[8001, 5720]]`.
    pub ports: Vec<(u16, u16)>,
    /// The longest that a drained engine stays a source.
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

    pub fn validate(&self, mistakes: &mut Mistakes) {
        let is_wrong = |(http, p2p): &(u16, u16)| *p2p == 0 || self.port(*http) != *p2p;
        if self.ports.iter().any(is_wrong) {
            let want = "one port above 0 for each HTTP port";
            mistakes.push("ports", format!("{:?}", self.ports), want);
        }
    }
}
