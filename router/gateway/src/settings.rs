//! Section `gateway` of the configuration: the HTTP proxy in front of engines. Which engines there
//! are, and how they are picked, is in section `epp`.

use std::path::PathBuf;
use std::time::Duration;

use common_server::config::{ByteSize, ListenAddress, ValidationErrors, byte_size, human_duration};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GatewaySettings {
    /// The listen address of the [OpenAI-compatible API](api/gateway.md).
    pub http: ListenAddress,
    /// The listen address of `kvatlas gateway` for the dashboard, metrics and operator commands. If
    /// unset, the gateway uses `scorer.http`.
    pub admin_http: Option<ListenAddress>,
    /// The directory with `tls.crt` and `tls.key` for `gateway.http`. If unset, the gateway serves
    /// plain HTTP. Reloaded on change.
    pub certificates: Option<PathBuf>,
    /// A file with the clients' [API keys](../guides/deploy/multi-tenancy.md), one per line. If
    /// unset, clients need no API key. Reloaded on change.
    pub keys: Option<PathBuf>,
    /// Give each `tenant` of the API keys [its own prefix cache and stored
    /// objects](api/gateway.md#tenant-isolation). `false` lets tenants share both.
    pub tenant_isolation: bool,
    /// A file with the API key that engines require. If neither this nor `gateway.keys` is set, the
    /// client's API key is forwarded. Reloaded on change.
    pub engine_key: Option<PathBuf>,
    /// A file with SGLang's `--admin-api-key`. Gateways and pickers send it with the [engine
    /// commands of `kvatlas pool`](../guides/engines/manage.md#send-a-command-to-all-engines).
    /// Gateways also send it with administration requests that have the `x-kvatlas-engines` header.
    /// Reloaded on change.
    pub engine_admin_key: Option<PathBuf>,
    /// A prefix to strip from request paths, such as `/llm`.
    pub path_prefix: String,
    /// Also forward requests to the engines' administration routes (weights, caches, adapters and
    /// profiling).
    pub administration: bool,
    /// Let the gateway coordinate [disaggregated
    /// prefill](../guides/engines/disaggregated-prefill.md) itself, without llm-d's sidecar.
    /// `epp.prefill_endpoints` implies this.
    pub hand_over: bool,
    /// The maximum size of a request body. Larger requests get status 413.
    #[serde(rename = "body_bytes", with = "byte_size")]
    pub body_bytes_max: usize,
    /// The maximum total size of request bodies that wait for a response. Further requests get
    /// status 503.
    #[serde(rename = "buffered_bytes", with = "byte_size")]
    pub buffered_bytes_max: usize,
    /// The maximum number of concurrent requests. Further requests get status 503.
    #[serde(rename = "requests")]
    pub requests_max: usize,
    /// The open files that requests may use.
    #[serde(skip)]
    pub files_max: usize,
    /// How long the gateway tries to connect to an engine before it tries another engine.
    #[serde(with = "human_duration")]
    pub connect_timeout: Duration,
    /// How long an engine may send no data for a request. The total duration of a response is not
    /// limited.
    #[serde(with = "human_duration")]
    pub silence_timeout: Duration,
    /// `epp.serve.decision_timeout`.
    #[serde(skip)]
    pub decision_timeout: Duration,
    /// `epp.trust_clients`.
    #[serde(skip)]
    pub trusts_clients: bool,
    /// `cluster`.
    #[serde(skip)]
    pub cluster: String,
    /// The silence after which a stream gets a [keep-alive
    /// comment](api/gateway.md#connections-and-streaming). `0s` turns the comments off.
    #[serde(with = "human_duration")]
    pub keep_alive_interval: Duration,
    /// How long the gateway keeps accepting requests at shutdown after `/health` starts to fail.
    #[serde(with = "human_duration")]
    pub drain_delay: Duration,
    /// How long in-flight responses may take to finish after `gateway.drain_delay`.
    #[serde(with = "human_duration")]
    pub drain_timeout: Duration,
}

impl Default for GatewaySettings {
    fn default() -> Self {
        Self {
            http: ListenAddress::any(8080),
            admin_http: None,
            certificates: None,
            keys: None,
            tenant_isolation: true,
            engine_key: None,
            engine_admin_key: None,
            path_prefix: String::new(),
            administration: false,
            hand_over: false,
            body_bytes_max: 64 << 20,
            buffered_bytes_max: 1 << 30,
            requests_max: 16_384,
            files_max: usize::MAX,
            connect_timeout: Duration::from_secs(1),
            silence_timeout: Duration::from_secs(30 * 60),
            decision_timeout: router_decision::ServeSettings::default().decision_timeout,
            trusts_clients: false,
            cluster: String::new(),
            keep_alive_interval: Duration::from_secs(15),
            drain_delay: Duration::from_secs(5),
            drain_timeout: Duration::from_secs(10 * 60),
        }
    }
}

impl GatewaySettings {
    pub fn validate(&self, errors: &mut ValidationErrors) {
        let prefix = &self.path_prefix;
        if !prefix.is_empty() && (!prefix.starts_with('/') || prefix.ends_with('/')) {
            let want = "a path such as /llm, without a slash at its end";
            errors.push("path_prefix", format!("{prefix:?}"), want);
        }

        if self.body_bytes_max == 0 {
            errors.push("body_bytes", ByteSize(0), "more than 0");
        }
        if self.buffered_bytes_max < self.body_bytes_max {
            let all = ByteSize(self.buffered_bytes_max as u64);
            let want = "at least gateway.body_bytes";
            errors.push("buffered_bytes", all, want);
        }

        errors.at_least_one(&[("requests", self.requests_max)]);
        errors.nonzero_durations(&[
            ("connect_timeout", self.connect_timeout),
            ("silence_timeout", self.silence_timeout),
        ]);
    }
}
