//! Metrics of client and server. `docs/guides/operate/monitoring.md#metrics` has those that operators watch.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResultLabel {
    result: &'static str,
}

#[derive(Debug)]
pub(super) struct ClientMetrics {
    appends: Family<ResultLabel, Counter>,
    pub(super) attempts: Counter,
    pub(super) redirects: Counter,
    pub(super) append_seconds: Histogram,
    connects: Family<ResultLabel, Counter>,
    pub(super) watch_bytes: Counter,
    pub(super) snapshots: Counter,
    pub(super) lagged: Counter,
}

impl Default for ClientMetrics {
    fn default() -> Self {
        Self {
            appends: Family::default(),
            attempts: Counter::default(),
            redirects: Counter::default(),
            // 0.1 ms to 26 s.
            append_seconds: Histogram::new(exponential_buckets(0.000_1, 2.0, 19)),
            connects: Family::default(),
            watch_bytes: Counter::default(),
            snapshots: Counter::default(),
            lagged: Counter::default(),
        }
    }
}

impl ClientMetrics {
    pub(super) fn append_ended(&self, result: &'static str) {
        self.appends.get_or_create(&ResultLabel { result }).inc();
    }

    pub(super) fn watch_opened(&self, result: &'static str) {
        self.connects.get_or_create(&ResultLabel { result }).inc();
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("kvatlas_store_client");
        let appends = self.appends.clone();
        registry.register("appends", "Appends ended, by result", appends);
        registry.register(
            "append_attempts",
            "Requests sent for appends",
            self.attempts.clone(),
        );
        registry.register(
            "append_redirects",
            "Leader hints followed",
            self.redirects.clone(),
        );
        registry.register_with_unit(
            "append_duration",
            "Duration of an append, including retries",
            Unit::Seconds,
            self.append_seconds.clone(),
        );

        registry.register(
            "watch_connects",
            "Watches opened at a node, by result",
            self.connects.clone(),
        );
        registry.register_with_unit(
            "watch",
            "Size of the messages received from watches",
            Unit::Bytes,
            self.watch_bytes.clone(),
        );
        registry.register("watch_snapshots", "Snapshots begun", self.snapshots.clone());
        registry.register(
            "watch_lagged",
            "Watches that a node cut off as too slow",
            self.lagged.clone(),
        );
    }
}

/// Clones share the same metrics.
#[derive(Debug, Clone)]
pub(super) struct ServerMetrics {
    appends: Family<ResultLabel, Counter>,
    pub(super) append_bytes: Counter,
    pub(super) append_seconds: Histogram,
    pub(super) watches: Gauge,
    pub(super) watch_messages: Counter,
    pub(super) watch_bytes: Counter,
    pub(super) watches_cut_off: Counter,
}

impl Default for ServerMetrics {
    fn default() -> Self {
        Self {
            appends: Family::default(),
            append_bytes: Counter::default(),
            // 0.1 ms to 13 s.
            append_seconds: Histogram::new(exponential_buckets(0.000_1, 2.0, 18)),
            watches: Gauge::default(),
            watch_messages: Counter::default(),
            watch_bytes: Counter::default(),
            watches_cut_off: Counter::default(),
        }
    }
}

impl ServerMetrics {
    pub(super) fn append_ended(&self, result: &'static str) {
        self.appends.get_or_create(&ResultLabel { result }).inc();
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("kvatlas_store_server");
        let appends = self.appends.clone();
        registry.register("appends", "Appends answered, by result", appends);
        registry.register_with_unit(
            "append",
            "Size of the accepted batches, as received",
            Unit::Bytes,
            self.append_bytes.clone(),
        );
        registry.register_with_unit(
            "append_duration",
            "Time from receiving an append to responding",
            Unit::Seconds,
            self.append_seconds.clone(),
        );

        registry.register("watches", "Watches open", self.watches.clone());
        registry.register(
            "watch_messages",
            "Messages sent to watches",
            self.watch_messages.clone(),
        );
        registry.register_with_unit(
            "watch",
            "Approximate size of the messages sent to watches",
            Unit::Bytes,
            self.watch_bytes.clone(),
        );
        registry.register(
            "watches_cut_off",
            "Watches ended because their readers were too slow",
            self.watches_cut_off.clone(),
        );
    }
}
