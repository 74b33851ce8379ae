//! Metrics of client and server. `docs/guides/operate/monitoring.md#metrics` has those that operators watch.

use std::sync::Arc;

use common_server::metrics::{
    Counter, Family, Histogram, Label, Registry, SignedGauge, exponential_histogram,
};

#[derive(Debug)]
pub(super) struct ClientMetrics {
    appends: Family<Label, Counter>,
    pub(super) attempts: Counter,
    pub(super) redirects: Counter,
    pub(super) append_seconds: Histogram,
    connects: Family<Label, Counter>,
    pub(super) watch_bytes: Counter,
    pub(super) snapshots: Counter,
    pub(super) lagged: Counter,
    pub(super) registry: Arc<Registry>,
}

impl Default for ClientMetrics {
    fn default() -> Self {
        let mut registry = Registry::default();

        Self {
            appends: registry.declare("kvatlas_store_client_appends", "Appends ended, by result"),
            attempts: registry.declare(
                "kvatlas_store_client_append_attempts",
                "Requests sent for appends",
            ),
            redirects: registry.declare(
                "kvatlas_store_client_append_redirects",
                "Leader hints followed",
            ),
            // 0.1 ms to 26 s.
            append_seconds: registry.declare_with_unit(
                "kvatlas_store_client_append_duration_seconds",
                "Duration of an append, including retries",
                exponential_histogram(0.000_1, 2.0, 19),
            ),
            connects: registry.declare(
                "kvatlas_store_client_watch_connects",
                "Watches opened at a node, by result",
            ),
            watch_bytes: registry.declare_with_unit(
                "kvatlas_store_client_watch_bytes",
                "Size of the messages received from watches",
                Counter::default(),
            ),
            snapshots: registry.declare("kvatlas_store_client_watch_snapshots", "Snapshots begun"),
            lagged: registry.declare(
                "kvatlas_store_client_watch_lagged",
                "Watches that a node cut off as too slow",
            ),
            registry: Arc::new(registry),
        }
    }
}

impl ClientMetrics {
    pub(super) fn append_ended(&self, result: &'static str) {
        self.appends
            .get_or_create(&Label::new("result", result))
            .inc();
    }

    pub(super) fn watch_opened(&self, result: &'static str) {
        self.connects
            .get_or_create(&Label::new("result", result))
            .inc();
    }
}

/// Clones share the same metrics.
#[derive(Debug, Clone)]
pub(super) struct ServerMetrics {
    appends: Family<Label, Counter>,
    pub(super) append_bytes: Counter,
    pub(super) append_seconds: Histogram,
    pub(super) watches: SignedGauge,
    pub(super) watch_messages: Counter,
    pub(super) watch_bytes: Counter,
    pub(super) watches_cut_off: Counter,
    pub(super) registry: Arc<Registry>,
}

impl Default for ServerMetrics {
    fn default() -> Self {
        let mut registry = Registry::default();

        Self {
            appends: registry.declare(
                "kvatlas_store_server_appends",
                "Appends answered, by result",
            ),
            append_bytes: registry.declare_with_unit(
                "kvatlas_store_server_append_bytes",
                "Size of the accepted batches, as received",
                Counter::default(),
            ),
            // 0.1 ms to 13 s.
            append_seconds: registry.declare_with_unit(
                "kvatlas_store_server_append_duration_seconds",
                "Time from receiving an append to responding",
                exponential_histogram(0.000_1, 2.0, 18),
            ),
            watches: registry.declare("kvatlas_store_server_watches", "Watches open"),
            watch_messages: registry.declare(
                "kvatlas_store_server_watch_messages",
                "Messages sent to watches",
            ),
            watch_bytes: registry.declare_with_unit(
                "kvatlas_store_server_watch_bytes",
                "Approximate size of the messages sent to watches",
                Counter::default(),
            ),
            watches_cut_off: registry.declare(
                "kvatlas_store_server_watches_cut_off",
                "Watches ended because their readers were too slow",
            ),
            registry: Arc::new(registry),
        }
    }
}

impl ServerMetrics {
    pub(super) fn append_ended(&self, result: &'static str) {
        self.appends
            .get_or_create(&Label::new("result", result))
            .inc();
    }
}
