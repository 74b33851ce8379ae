//! Section `epp.serve` of the configuration. Users cannot set the fields that serde skips.

use std::path::PathBuf;
use std::time::Duration;

use common_server::config::{ByteSize, HumanDuration, ValidationErrors, byte_size, human_duration};
use common_server::tls::TlsSource;
use serde::{Deserialize, Serialize};

/// How ext_proc is served. The gateway takes `streams` and `decision_timeout` from here too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ServeSettings {
    /// Serve TLS on `epp.grpc`.
    pub tls: bool,
    /// The directory with `tls.crt` and `tls.key` for `epp.grpc`. If unset, a self-signed
    /// certificate is generated at each start. Reloaded on change.
    pub certificates: Option<PathBuf>,
    /// How often the certificate files are checked for changes.
    #[serde(skip)]
    pub cert_reload_interval: Duration,
    /// Also serve gRPC health checks on `epp.grpc`.
    #[serde(rename = "health_checking")]
    pub health_on_ext_proc: bool,
    /// The maximum size of a request body. Larger requests get status 413.
    #[serde(rename = "body_bytes", with = "byte_size")]
    pub body_bytes_max: usize,
    /// The maximum total size of request bodies that wait for a routing decision. Further requests
    /// get status 503.
    ///
    /// Headers, metadata, messages that are not whole yet, and response bodies that the gateway has
    /// not taken back count too. Bodies can take up to twice as much memory while they grow.
    #[serde(rename = "buffered_bytes", with = "byte_size")]
    pub buffered_bytes_max: usize,
    /// The maximum size of an ext_proc message. Keep it above Envoy's
    /// `per_connection_buffer_limit_bytes`.
    #[serde(rename = "message_bytes", with = "byte_size")]
    pub message_bytes_max: usize,
    /// Connections at a time, on each port; more are closed at once.
    #[serde(skip)]
    pub connections_max: usize,
    /// The maximum number of concurrent ext_proc streams (one per request). Further requests get
    /// status 503. It also limits the open tickets of the Pick API.
    #[serde(rename = "streams")]
    pub streams_max: usize,
    /// Endpoints named per request. Only gateways with `override_host` can use
    /// more than one.
    #[serde(skip)]
    pub destinations_max: usize,
    /// The maximum time from a request's last byte to its routing decision, also in `kvatlas
    /// gateway`. A timeout results in status 503.
    #[serde(with = "human_duration")]
    pub decision_timeout: Duration,
    /// The maximum pause between two chunks of a request body. A timeout results in status 503.
    #[serde(with = "human_duration")]
    pub body_idle_timeout: Duration,
    /// The maximum time from a request's headers to its last byte. A timeout results in status 503.
    #[serde(with = "human_duration")]
    pub body_timeout: Duration,
    /// How long the picker keeps accepting requests at shutdown after its health checks start to
    /// fail, so that gateways can switch to another picker.
    #[serde(with = "human_duration")]
    pub drain_delay: Duration,
    /// How long open streams have to end, from the start of the shutdown.
    #[serde(skip)]
    pub drain_timeout: Duration,
    /// Let the test header of the Gateway API Inference Extension's conformance suite choose the
    /// endpoint. Never enable it for untrusted clients.
    pub test_endpoint_selection: bool,
}

impl Default for ServeSettings {
    fn default() -> Self {
        let secs = Duration::from_secs;
        Self {
            tls: true,
            certificates: None,
            cert_reload_interval: secs(10),
            health_on_ext_proc: true,
            body_bytes_max: 16 << 20,
            buffered_bytes_max: 1 << 30,
            message_bytes_max: 16 << 20,
            connections_max: 16_384,
            streams_max: 16_384,
            destinations_max: 1,
            decision_timeout: secs(1),
            body_idle_timeout: secs(60),
            body_timeout: secs(300),
            drain_delay: secs(5),
            drain_timeout: secs(30),
            test_endpoint_selection: false,
        }
    }
}

impl ServeSettings {
    pub fn validate(&self, errors: &mut ValidationErrors) {
        let size = |bytes: usize| ByteSize(bytes as u64);
        for (key, value) in [
            ("body_bytes", self.body_bytes_max),
            ("message_bytes", self.message_bytes_max),
        ] {
            if value == 0 {
                errors.push(key, size(value), "more than 0");
            }
        }
        if self.buffered_bytes_max < self.body_bytes_max {
            let all = size(self.buffered_bytes_max);
            let want = "at least epp.serve.body_bytes";
            errors.push("buffered_bytes", all, want);
        }
        errors.at_least_one(&[("streams", self.streams_max)]);

        errors.nonzero_durations(&[
            ("decision_timeout", self.decision_timeout),
            ("body_idle_timeout", self.body_idle_timeout),
        ]);
        if self.body_timeout < self.body_idle_timeout {
            let whole = HumanDuration(self.body_timeout);
            let want = "at least epp.serve.body_idle_timeout";
            errors.push("body_timeout", whole, want);
        }

        if self.certificates.is_some() && !self.tls {
            let want = "no directory, or epp.serve.tls: true";
            let folder = "a directory, without TLS";
            errors.push("certificates", folder, want);
        }
    }

    pub fn tls_source(&self) -> TlsSource {
        if !self.tls {
            return TlsSource::Plaintext;
        }
        match &self.certificates {
            None => TlsSource::SelfSigned,
            Some(folder) => TlsSource::directory(folder),
        }
    }
}
