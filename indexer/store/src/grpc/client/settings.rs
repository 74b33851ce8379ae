//! Settings of the client.

use std::time::Duration;

use common_server::backoff::Backoff;
use common_server::channel::Dialer;
use common_server::tls::TlsClient;

use crate::grpc::endpoint;
use crate::settings::InvalidSettings;

/// Settings of a [`RemoteStore`](super::RemoteStore).
#[derive(Debug, Clone)]
pub struct RemoteSettings {
    /// The store's nodes, `host:port` each. Names are resolved for every connection.
    pub addresses: Vec<String>,
    /// The certificate must name the host exactly as the address does.
    pub tls: Option<TlsClient>,
    pub connect_timeout: Duration,
    /// How long one node may take to answer an append before another is tried. On a slow link,
    /// a large batch adds its transfer time to this limit and the next.
    pub append_attempt: Duration,
    /// How long an append may take with all attempts; then `Unavailable`.
    pub append_deadline: Duration,
    /// Largest batch sent, in bytes as [`crate::batch_weight`] counts them.
    pub batch_bytes_max: usize,
    /// How long a node may take to send the first item of a watch.
    pub watch_first: Duration,
    /// How long a watch may be silent. Longer than the store's heartbeat.
    pub watch_silent: Duration,
    /// How long nodes are tried before a watch ends with `Unavailable`.
    pub watch_patience: Duration,
    /// The largest revision that is reassembled from parts, in bytes.
    pub revision_bytes_max: usize,
    /// A connection that is silent for this long is pinged, and closed if no answer
    /// comes for as long again.
    pub keepalive: Duration,
    /// The wait before the nodes are tried again.
    pub backoff: Backoff,
}

impl RemoteSettings {
    /// The defaults, without TLS.
    #[must_use]
    pub fn new(addresses: Vec<String>) -> Self {
        Self {
            addresses,
            tls: None,
            connect_timeout: Duration::from_secs(2),
            append_attempt: Duration::from_secs(5),
            append_deadline: Duration::from_secs(20),
            batch_bytes_max: 8 << 20,
            watch_first: Duration::from_secs(5),
            watch_silent: Duration::from_secs(5),
            watch_patience: Duration::from_secs(10),
            revision_bytes_max: 512 << 20,
            keepalive: Duration::from_secs(2),
            backoff: Backoff {
                min: Duration::from_millis(20),
                max: Duration::from_millis(500),
            },
        }
    }

    pub(super) fn validate(&self) -> Result<(), InvalidSettings> {
        let mut errors = Vec::new();
        if self.addresses.is_empty() {
            errors.push(
                "addresses is empty; give the host:port of at least one node of the store".into(),
            );
        }
        for address in &self.addresses {
            if let Err(error) = endpoint(address) {
                errors.push(format!("addresses: {address:?}: {error}"));
            }
        }

        for (name, value) in [
            ("connect_timeout", self.connect_timeout),
            ("append_attempt", self.append_attempt),
            ("append_deadline", self.append_deadline),
            ("watch_first", self.watch_first),
            ("watch_silent", self.watch_silent),
            ("watch_patience", self.watch_patience),
            ("keepalive", self.keepalive),
            ("backoff.min", self.backoff.min),
        ] {
            if value.is_zero() {
                errors.push(format!("{name} is 0; give the time that may pass"));
            }
        }

        let Backoff { min, max } = self.backoff;
        if min > max {
            errors.push(format!(
                "backoff.min ({min:?}) is more than backoff.max ({max:?})"
            ));
        }

        if errors.is_empty() {
            return Ok(());
        }
        Err(InvalidSettings { errors })
    }

    pub(super) fn dialer_without_pings(&self, address: &str) -> Result<Dialer, String> {
        let node = endpoint(address)?.connect_timeout(self.connect_timeout);
        Ok(Dialer::new(node, self.tls.clone()))
    }

    pub(super) fn dialer(&self, address: &str) -> Result<Dialer, String> {
        let node = endpoint(address)?
            .connect_timeout(self.connect_timeout)
            .http2_keep_alive_interval(self.keepalive)
            .keep_alive_timeout(self.keepalive)
            .keep_alive_while_idle(true);
        Ok(Dialer::new(node, self.tls.clone()))
    }
}
