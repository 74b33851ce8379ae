//! Section `epp.flow_control`: requests that wait while all endpoints are saturated, or their caches full.

use std::num::NonZeroU32;
use std::time::Duration;

use common_server::config::{ByteSize, ValidationErrors, byte_size, human_duration};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FlowControlSettings {
    /// Enable [flow control](flow-control.md), which queues requests while all engines
    /// are saturated.
    pub enabled: bool,
    /// Enable [admission by cache](../guides/deploy/overload.md#admission-by-cache), which queues
    /// new and evicted conversations while active ones fill the caches. It works without `enabled`.
    pub by_cache: bool,
    /// The maximum number of in-flight requests per tenant at this picker. Further requests are
    /// queued.
    pub tenant_requests: Option<NonZeroU32>,
    /// The maximum number of in-flight requests per tenant across all pickers of the pool. Further
    /// requests are queued.
    pub cluster_tenant_requests: Option<NonZeroU32>,
    /// The maximum number of queued requests. Further requests get status 429.
    pub requests: usize,
    /// The maximum total size of queued request bodies. Further requests get status 429.
    #[serde(with = "byte_size")]
    pub bytes: usize,
    /// How long a request may be queued before it gets status 429, or 503 if its model has no engine.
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
    pub fn validate(&self, errors: &mut ValidationErrors) {
        let limits = [
            ("tenant_requests", self.tenant_requests),
            ("cluster_tenant_requests", self.cluster_tenant_requests),
        ];
        for (name, limit) in limits {
            if let Some(limit) = limit
                && !self.enabled
            {
                errors.push(name, limit, "epp.flow_control.enabled: true beside it");
            }
        }

        errors.at_least_one(&[("requests", self.requests)]);
        if self.bytes == 0 {
            let want = "more than 0";
            errors.push("bytes", ByteSize(0), want);
        }
        errors.nonzero_durations(&[("timeout", self.timeout)]);
    }
}
