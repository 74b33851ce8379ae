//! Counters and gauges. `docs/guides/operate/monitoring.md#metrics` has those that operators watch.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Metric, Registry, Unit};

/// A label with few values, all of them constants in this crate.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KindLabel {
    kind: &'static str,
}

/// Counters by one label.
#[derive(Debug, Clone, Default)]
pub(crate) struct ByKind(Family<KindLabel, Counter>);

impl ByKind {
    pub(crate) fn add(&self, kind: &'static str, count: u64) {
        if count > 0 {
            self.0.get_or_create(&KindLabel { kind }).inc_by(count);
        }
    }

    #[cfg(test)]
    pub(crate) fn get(&self, kind: &'static str) -> u64 {
        self.0.get_or_create(&KindLabel { kind }).get()
    }
}

/// All metrics of an ingestor. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct IngestMetrics {
    pub(crate) received: Counter,
    pub(crate) received_bytes: Counter,
    pub(crate) messages: ByKind,
    pub(crate) events: ByKind,
    pub(crate) decode_errors: ByKind,
    pub(crate) unknown_fields: Counter,
    pub(crate) gaps: ByKind,
    pub(crate) restarts: ByKind,
    pub(crate) replays: ByKind,
    pub(crate) replay_messages: Counter,
    pub(crate) hash_checks: ByKind,
    pub(crate) findings: ByKind,
    pub(crate) connections: Gauge,
    pub(crate) connection_errors: ByKind,
    pub(crate) queue_messages: Gauge,
    pub(crate) queue_bytes: Gauge,
    pub(crate) queue_waits: Counter,
    pub(crate) pending_bytes: Gauge,
    pub(crate) held_bytes: Gauge,
    pub(crate) publishers: Gauge,
    pub(crate) replaying: Gauge,
    pub(crate) appends: ByKind,
    pub(crate) append_seconds: Histogram,
    pub(crate) batch_messages: Histogram,
}

impl IngestMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let to = registry.sub_registry_with_prefix("kvatlas_ingest");
        let seconds = Histogram::new(exponential_buckets(0.0001, 2.0, 17));
        let messages = Histogram::new(exponential_buckets(1.0, 2.0, 13));

        let metrics = Self {
            received: add(to, "received", "Live messages read from sockets"),
            received_bytes: add_bytes(to, "received", "Payload of live messages read from sockets"),
            messages: add_by_kind(to, "messages", "KV event messages, by outcome"),
            events: add_by_kind(to, "events", "KV events, by kind or outcome"),
            decode_errors: add_by_kind(
                to,
                "decode_errors",
                "Messages and events that could not be read, by cause",
            ),
            unknown_fields: add(
                to,
                "unknown_fields",
                "Fields of events that this version does not know",
            ),
            gaps: add_by_kind(
                to,
                "gaps",
                "Gaps in message sequences, detected or given up as lost",
            ),
            restarts: add_by_kind(to, "restarts", "Engine restarts, by how they were detected"),
            replays: add_by_kind(to, "replays", "Replays by result"),
            replay_messages: add(to, "replay_messages", "Messages recovered through replay"),
            hash_checks: add_by_kind(
                to,
                "hash_checks",
                "Blocks, by the result of their hash check",
            ),
            findings: add_by_kind(to, "findings", "Findings by kind, repetitions not counted"),
            connections: add(to, "connections", "Open connections to engines"),
            connection_errors: add_by_kind(
                to,
                "connection_errors",
                "Connections that failed or were cut off, by cause",
            ),
            queue_messages: add(to, "queue_messages", "Messages in the ingest queue"),
            queue_bytes: add_bytes(to, "queue", "Payload in the ingest queue"),
            queue_waits: add(
                to,
                "queue_waits",
                "Times that a socket was not read because the queue was full",
            ),
            pending_bytes: add_bytes(
                to,
                "pending",
                "Messages that wait to be appended (estimate)",
            ),
            held_bytes: add_bytes(
                to,
                "held",
                "Messages held back while replays run (estimate)",
            ),
            publishers: add(to, "publishers", "Publishers known"),
            replaying: add(to, "replaying", "Replays pending or in progress"),
            appends: add_by_kind(to, "appends", "Appends by result"),
            append_seconds: {
                let help = "Time until the store acknowledged a batch";
                to.register_with_unit("append", help, Unit::Seconds, seconds.clone());
                seconds
            },
            batch_messages: {
                to.register(
                    "batch_messages",
                    "Messages per appended batch",
                    messages.clone(),
                );
                messages
            },
        };

        // An alert on an increase notices the first one only if the series existed at 0.
        for (family, kind) in [(&metrics.gaps, "lost"), (&metrics.events, "stored")] {
            family.0.get_or_create(&KindLabel { kind }).inc_by(0);
        }
        metrics
    }
}

fn add<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

fn add_bytes<M: Metric + Clone + Default>(registry: &mut Registry, name: &str, help: &str) -> M {
    let metric = M::default();
    registry.register_with_unit(name, help, Unit::Bytes, metric.clone());
    metric
}

fn add_by_kind(registry: &mut Registry, name: &str, help: &str) -> ByKind {
    ByKind(add(registry, name, help))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_stable() {
        let mut registry = Registry::default();
        let metrics = IngestMetrics::register(&mut registry);
        metrics.messages.add("applied", 2);
        assert_eq!(metrics.messages.get("applied"), 2);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for line in [
            "kvatlas_ingest_received_total 0",
            "kvatlas_ingest_received_bytes_total 0",
            "kvatlas_ingest_messages_total{kind=\"applied\"} 2",
            "kvatlas_ingest_queue_bytes 0",
            "kvatlas_ingest_append_seconds_count 0",
        ] {
            assert!(text.contains(line), "{line} not in\n{text}");
        }
    }
}
