//! Section `epp.flow_control`: requests that wait while all endpoints are saturated, or their caches full.

use std::num::NonZeroU32;
use std::time::Duration;

use common_server::config::{ByteSize, Mistakes, byte_size, human_duration};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FlowControlSettings {
    /// Whether requests [wait](picking.md#flow-control) while all endpoints are saturated.
    pub enabled: bool,
    /// Whether new and evicted conversations [wait](picking.md#admission-by-cache) while live ones fill the
    /// caches. It does not need `enabled`.
    pub by_cache: bool,
    /// Requests of one tenant that this picker has at engines at a time; more wait.
    pub tenant_requests: Option<NonZeroU32>,
    /// Requests of one tenant that all pickers of the pool have at engines at a time; more wait.
    pub cluster_tenant_requests: Option<NonZeroU32>,
    /// How many requests may wait; more get 429.
    pub requests: usize,
    /// How many bytes the bodies of waiting requests may have together; more get 429.
    #[serde(with = "byte_size")]
    pub bytes: usize,
    /// How long a request may wait; 429 after that.
    #[serde(with = "human_duration")]
    pub timeout: Duration,
}

impl Default for FlowControlSettings {
    fn default() -> Self {
        Self {
            enabled: false,
            by_cache: false,
            tenant_requests: None,
            cluster_tenant_requests: None,
            requests: 5_000,
            bytes: 512 << 20,
            timeout: Duration::from_secs(60),
        }
    }
}

impl FlowControlSettings {
    pub fn validate(&self, mistakes: &mut Mistakes) {
        let limits = [
            ("tenant_requests", self.tenant_requests),
            ("cluster_tenant_requests", self.cluster_tenant_requests),
        ];
        for (name, limit) in limits {
            if let Some(limit) = limit
                && !self.enabled
            {
                mistakes.push(name, limit, "epp.flow_control.enabled: true beside it");
            }
        }

        mistakes.at_least_one(&[("requests", self.requests)]);
        if self.bytes == 0 {
            let want = "more than 0";
            mistakes.push("bytes", ByteSize(0), want);
        }
        mistakes.nonzero_durations(&[("timeout", self.timeout)]);
    }
}
