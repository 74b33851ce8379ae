//! Section `gateway` of the configuration: the HTTP proxy in front of engines. Which engines there
//! are, and how they are picked, is in section `epp`.

use std::path::PathBuf;
use std::time::Duration;

use common_server::config::{ByteSize, ListenAddress, Mistakes, byte_size, human_duration};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GatewaySettings {
    /// Where `kvatlas gateway` serves clients ([gateway.md](gateway.md)). Engines and how they are
    /// picked are set in `epp`.
    pub http: ListenAddress,
    /// The folder of `tls.crt` and `tls.key`, read again when they change; none: no TLS.
    pub certificates: Option<PathBuf>,
    /// A file with the API keys that clients must have, one per line; read again when it changes.
    /// None: clients need no key.
    pub keys: Option<PathBuf>,
    /// A file with the API key that engines require; read again when it changes. None: the client's
    /// key is forwarded, unless `gateway.keys` is set.
    pub engine_key: Option<PathBuf>,
    /// A file with SGLang's `--admin-api-key`; read again when it changes. It is sent with the
    /// [commands of `kvatlas pool`](engines.md#administer-engines), by a picker too, and with
    /// administration that has the header `x-kvatlas-engines`.
    pub engine_admin_key: Option<PathBuf>,
    /// Removed from the beginning of paths, such as `/llm`.
    pub path_prefix: String,
    /// Also forward the engines' administration routes: weights, caches, adapters, profiling.
    pub administration: bool,
    /// Send requests to [prefill endpoints](apart.md) from here, without llm-d's sidecar. Implied by
    /// `epp.prefill_endpoints`.
    pub hand_over: bool,
    /// The longest body of a request; longer ones get 413.
    #[serde(rename = "body_bytes", with = "byte_size")]
    pub body_bytes_max: usize,
    /// All bodies that have not been answered; further requests get 503.
    #[serde(rename = "buffered_bytes", with = "byte_size")]
    pub buffered_bytes_max: usize,
    /// Requests at a time; more get 503.
    #[serde(rename = "requests")]
    pub requests_max: usize,
    /// How long a connection to an engine may take; then another engine is tried.
    #[serde(with = "human_duration")]
    pub connect_timeout: Duration,
    /// How long an engine may send nothing. Whole answers have no limit.
    #[serde(with = "human_duration")]
    pub silence_timeout: Duration,
    /// `epp.serve.decision_timeout`.
    #[serde(skip)]
    pub decision_timeout: Duration,
    /// `cluster`.
    #[serde(skip)]
    pub cluster: String,
    /// An event stream gets a keep-alive comment after this much silence. Users cannot set it.
    #[serde(skip)]
    pub comment_interval: Duration,
    /// How long a stopping gateway takes requests after `/health` has failed.
    #[serde(with = "human_duration")]
    pub drain_delay: Duration,
    /// How long answers may take to finish after `gateway.drain_delay`.
    #[serde(with = "human_duration")]
    pub drain_timeout: Duration,
}

impl Default for GatewaySettings {
    fn default() -> Self {
        Self {
            http: ListenAddress::any(8080),
            certificates: None,
            keys: None,
            engine_key: None,
            engine_admin_key: None,
            path_prefix: String::new(),
            administration: false,
            hand_over: false,
            body_bytes_max: 64 << 20,
            buffered_bytes_max: 1 << 30,
            requests_max: 16_384,
            connect_timeout: Duration::from_secs(1),
            silence_timeout: Duration::from_secs(30 * 60),
            decision_timeout: router_decision::ServeSettings::default().decision_timeout,
            cluster: String::new(),
            comment_interval: Duration::from_secs(15),
            drain_delay: Duration::from_secs(5),
            drain_timeout: Duration::from_secs(10 * 60),
        }
    }
}

impl GatewaySettings {
    pub fn validate(&self, mistakes: &mut Mistakes) {
        let prefix = &self.path_prefix;
        if !prefix.is_empty() && (!prefix.starts_with('/') || prefix.ends_with('/')) {
            let want = "a path such as /llm, without a slash at its end";
            mistakes.push("path_prefix", format!("{prefix:?}"), want);
        }

        if self.body_bytes_max == 0 {
            mistakes.push("body_bytes", ByteSize(0), "more than 0");
        }
        if self.buffered_bytes_max < self.body_bytes_max {
            let all = ByteSize(self.buffered_bytes_max as u64);
            let want = "at least gateway.body_bytes";
            mistakes.push("buffered_bytes", all, want);
        }

        mistakes.at_least_one(&[("requests", self.requests_max)]);
        mistakes.nonzero_durations(&[
            ("connect_timeout", self.connect_timeout),
            ("silence_timeout", self.silence_timeout),
        ]);
    }
}
