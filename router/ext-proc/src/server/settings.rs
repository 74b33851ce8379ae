//! Section `epp.serve` of the configuration. Users cannot set the fields that serde skips.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use services_edge::config::{ByteSize, HumanDuration, Mistakes, byte_size, human_duration};
use services_edge::tls::TlsSource;

use crate::stream::StreamRules;

/// How ext_proc is served.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// TLS on the ext_proc port.
    pub tls: bool,
    /// The folder of `tls.crt` and `tls.key`; none: a certificate that is made at each start.
    pub certificates: Option<PathBuf>,
    /// How often the certificate files are checked for changes.
    #[serde(skip)]
    pub cert_reload_interval: Duration,
    /// Answer health checks on the ext_proc port too.
    #[serde(rename = "health_checking")]
    pub health_on_ext_proc: bool,
    /// Longest body of a request, in bytes; longer ones get 413.
    #[serde(rename = "body_bytes", with = "byte_size")]
    pub body_bytes_max: usize,
    /// Bytes of all requests that wait for their decision (bodies, headers,
    /// metadata), of messages that are not whole yet, and of response bodies that
    /// the gateway has not taken back; requests beyond get 503. The memory that
    /// bodies take can be up to twice as much while they grow.
    #[serde(rename = "buffered_bytes", with = "byte_size")]
    pub buffered_bytes_max: usize,
    /// Longest message of the gateway, in bytes. Above the gateway's
    /// `per_connection_buffer_limit_bytes`; a longer one gets 413, and in a response
    /// ends its stream.
    #[serde(rename = "message_bytes", with = "byte_size")]
    pub message_bytes_max: usize,
    /// Connections at a time, on each port; more are closed at once.
    #[serde(skip)]
    pub connections_max: usize,
    /// Streams at a time; requests beyond get 503.
    #[serde(rename = "streams")]
    pub streams_max: usize,
    /// Endpoints named per request. Only gateways with `override_host` can use
    /// more than one.
    #[serde(skip)]
    pub destinations_max: usize,
    /// From a request's last byte to its decision; 503 after that.
    #[serde(with = "human_duration")]
    pub decision_timeout: Duration,
    /// How much longer that may take while requests wait for saturated endpoints.
    #[serde(skip)]
    pub queue_timeout: Duration,
    /// Between two parts of a request's body, and between a part sent back and the
    /// next; 503 after that.
    #[serde(with = "human_duration")]
    pub body_idle_timeout: Duration,
    /// From a request's headers to its last byte; 503 after that.
    #[serde(with = "human_duration")]
    pub body_timeout: Duration,
    /// How long new streams are still accepted after the shutdown begins.
    #[serde(with = "human_duration")]
    pub drain_delay: Duration,
    /// How long open streams have to end, from the start of the shutdown.
    #[serde(skip)]
    pub drain_timeout: Duration,
    /// Let `test-epp-endpoint-selection` limit the pick, and tell who served in
    /// `x-conformance-test-served-endpoint`. For conformance tests: a client could
    /// choose its endpoint.
    pub test_endpoint_selection: bool,
}

impl Default for Settings {
    fn default() -> Self {
        let secs = Duration::from_secs;
        Self {
            tls: true,
            certificates: None,
            cert_reload_interval: secs(10),
            health_on_ext_proc: false,
            body_bytes_max: 16 << 20,
            buffered_bytes_max: 1 << 30,
            message_bytes_max: 16 << 20,
            connections_max: 16_384,
            streams_max: 16_384,
            destinations_max: 1,
            decision_timeout: secs(1),
            queue_timeout: Duration::ZERO,
            body_idle_timeout: secs(60),
            body_timeout: secs(300),
            drain_delay: secs(5),
            drain_timeout: secs(30),
            test_endpoint_selection: false,
        }
    }
}

impl Settings {
    pub fn validate(&self, mistakes: &mut Mistakes) {
        let size = |bytes: usize| ByteSize(bytes as u64);
        for (key, value) in [
            ("body_bytes", self.body_bytes_max),
            ("message_bytes", self.message_bytes_max),
        ] {
            if value == 0 {
                mistakes.push(format!("epp.serve.{key}"), size(value), "more than 0");
            }
        }
        if self.buffered_bytes_max < self.body_bytes_max {
            let all = size(self.buffered_bytes_max);
            let want = "at least epp.serve.body_bytes";
            mistakes.push("epp.serve.buffered_bytes", all, want);
        }
        if self.streams_max == 0 {
            mistakes.push("epp.serve.streams", 0, "at least 1");
        }
        for (key, value) in [
            ("decision_timeout", self.decision_timeout),
            ("body_idle_timeout", self.body_idle_timeout),
        ] {
            if value.is_zero() {
                let value = HumanDuration(value);
                mistakes.push(format!("epp.serve.{key}"), value, "more than 0s");
            }
        }
        if self.body_timeout < self.body_idle_timeout {
            let whole = HumanDuration(self.body_timeout);
            let want = "at least epp.serve.body_idle_timeout";
            mistakes.push("epp.serve.body_timeout", whole, want);
        }
        if self.certificates.is_some() && !self.tls {
            let want = "no folder, or epp.serve.tls: true";
            let folder = "a folder, without TLS";
            mistakes.push("epp.serve.certificates", folder, want);
        }
    }

    pub(super) fn tls_source(&self) -> TlsSource {
        match &self.certificates {
            _ if !self.tls => TlsSource::Plaintext,
            None => TlsSource::SelfSigned,
            Some(folder) => TlsSource::directory(folder),
        }
    }

    pub(super) fn rules(&self) -> StreamRules {
        StreamRules {
            body_bytes_max: self.body_bytes_max,
            destinations_max: self.destinations_max,
            test_selection: self.test_endpoint_selection,
        }
    }
}
