//! Settings of the decision.

use std::num::NonZeroU32;
use std::time::Duration;

use router_picker::Policy;
use serde::{Deserialize, Serialize};
use services_edge::config::{ByteSize, HumanDuration, Mistakes, byte_size, human_duration};

#[derive(Debug, Clone, PartialEq)]
pub struct DeciderSettings {
    /// What a request costs at an endpoint.
    pub policy: Policy,
    /// Endpoints named to the gateway: the first choice, then fallbacks. Gateways
    /// that route by ORIGINAL_DST can use only one.
    pub choices: usize,
    /// How long scorers may take, within the request's deadline.
    pub score_timeout: Duration,
    /// Added to `score_timeout` for each MiB of the body: long prompts take longer to tokenise, and
    /// a cache hit saves more.
    pub score_timeout_per_mib: Duration,
    /// The TTL of a speculative route: how long it counts without the engine's confirmation.
    pub speculation: Duration,
    /// The cluster that the pool's endpoints are in, as the index names it. `None`:
    /// their addresses are enough.
    pub cluster: Option<String>,
    /// A prompt with at least this many uncached tokens goes to a prefill endpoint, if the pool has
    /// any. 0: never.
    pub prefill_threshold: u32,
    pub flow_control: FlowControlSettings,
}

impl Default for DeciderSettings {
    fn default() -> Self {
        Self {
            policy: Policy::default(),
            choices: 1,
            score_timeout: Duration::from_millis(200),
            score_timeout_per_mib: Duration::from_millis(400),
            speculation: Duration::from_secs(5),
            cluster: None,
            prefill_threshold: 512,
            flow_control: FlowControlSettings::default(),
        }
    }
}

/// Section `epp.flow_control` of the configuration: requests that wait while all endpoints
/// are saturated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FlowControlSettings {
    /// Let requests wait here.
    pub enabled: bool,
    /// Requests of one tenant that engines have at a time; more wait.
    pub tenant_requests: Option<NonZeroU32>,
    /// How many may wait; more get 429.
    pub requests: usize,
    /// The same limit for the bytes of all waiting bodies.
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
            tenant_requests: None,
            requests: 5_000,
            bytes: 512 << 20,
            timeout: Duration::from_secs(60),
        }
    }
}

impl FlowControlSettings {
    pub fn validate(&self, mistakes: &mut Mistakes) {
        if let (Some(limit), false) = (self.tenant_requests, self.enabled) {
            let want = "epp.flow_control.enabled: true beside it";
            mistakes.push("epp.flow_control.tenant_requests", limit, want);
        }
        if self.requests == 0 {
            mistakes.push("epp.flow_control.requests", 0, "at least 1");
        }
        if self.bytes == 0 {
            let want = "more than 0";
            mistakes.push("epp.flow_control.bytes", ByteSize(0), want);
        }
        if self.timeout.is_zero() {
            let value = HumanDuration(self.timeout);
            mistakes.push("epp.flow_control.timeout", value, "more than 0s");
        }
    }
}
