//! Counters and gauges. `docs/guides/operate/monitoring.md#metrics` has those that operators watch.

use common_server::metrics::{
    Counter, Family, Histogram, Label, Registry, SignedGauge, exponential_histogram,
};

/// Counters by the label `kind`, whose few values are constants in this crate.
#[derive(Debug, Clone, Default)]
pub(crate) struct CountersByKind(Family<Label, Counter>);

impl CountersByKind {
    pub(crate) fn add(&self, kind: &'static str, count: u64) {
        if count > 0 {
            self.0
                .get_or_create(&Label::new("kind", kind))
                .inc_by(count);
        }
    }

    #[cfg(test)]
    pub(crate) fn get(&self, kind: &'static str) -> u64 {
        self.0.get_or_create(&Label::new("kind", kind)).get()
    }
}

/// All metrics of an ingestor. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct IngestMetrics {
    pub(crate) received: Counter,
    pub(crate) received_bytes: Counter,
    pub(crate) messages: CountersByKind,
    pub(crate) events: CountersByKind,
    pub(crate) decode_errors: CountersByKind,
    pub(crate) unknown_fields: Counter,
    pub(crate) gaps: CountersByKind,
    pub(crate) restarts: CountersByKind,
    pub(crate) replays: CountersByKind,
    pub(crate) replay_messages: Counter,
    pub(crate) snapshots: CountersByKind,
    pub(crate) hash_checks: CountersByKind,
    pub(crate) findings: CountersByKind,
    pub(crate) connections: SignedGauge,
    pub(crate) connection_errors: CountersByKind,
    pub(crate) queue_messages: SignedGauge,
    pub(crate) queue_bytes: SignedGauge,
    pub(crate) queue_waits: Counter,
    pub(crate) pending_bytes: SignedGauge,
    pub(crate) held_bytes: SignedGauge,
    pub(crate) publishers: SignedGauge,
    pub(crate) replaying: SignedGauge,
    pub(crate) appends: CountersByKind,
    pub(crate) append_seconds: Histogram,
    pub(crate) batch_messages: Histogram,
}

impl IngestMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self {
            received: registry
                .declare("kvatlas_ingest_received", "Live messages read from sockets"),
            received_bytes: registry.declare_with_unit(
                "kvatlas_ingest_received_bytes",
                "Payload of live messages read from sockets",
                Counter::default(),
            ),
            messages: CountersByKind(
                registry.declare("kvatlas_ingest_messages", "KV event messages, by outcome"),
            ),
            events: CountersByKind(
                registry.declare("kvatlas_ingest_events", "KV events, by kind or outcome"),
            ),
            decode_errors: CountersByKind(registry.declare(
                "kvatlas_ingest_decode_errors",
                "Messages and events that could not be read, by cause",
            )),
            unknown_fields: registry.declare(
                "kvatlas_ingest_unknown_fields",
                "Fields of events that this version does not know",
            ),
            gaps: CountersByKind(registry.declare(
                "kvatlas_ingest_gaps",
                "Gaps in message sequences, detected or given up as lost",
            )),
            restarts: CountersByKind(registry.declare(
                "kvatlas_ingest_restarts",
                "Engine restarts, by how they were detected",
            )),
            replays: CountersByKind(
                registry.declare("kvatlas_ingest_replays", "Replays by result"),
            ),
            replay_messages: registry.declare(
                "kvatlas_ingest_replay_messages",
                "Messages recovered through replay",
            ),
            snapshots: CountersByKind(registry.declare(
                "kvatlas_ingest_snapshots",
                "Snapshots of engines' caches, by result",
            )),
            hash_checks: CountersByKind(registry.declare(
                "kvatlas_ingest_hash_checks",
                "Blocks, by the result of their hash check",
            )),
            findings: CountersByKind(registry.declare(
                "kvatlas_ingest_findings",
                "Findings by kind, repetitions not counted",
            )),
            connections: registry
                .declare("kvatlas_ingest_connections", "Open connections to engines"),
            connection_errors: CountersByKind(registry.declare(
                "kvatlas_ingest_connection_errors",
                "Connections that failed or were cut off, by cause",
            )),
            queue_messages: registry.declare(
                "kvatlas_ingest_queue_messages",
                "Messages in the ingest queue",
            ),
            queue_bytes: registry.declare_with_unit(
                "kvatlas_ingest_queue_bytes",
                "Payload in the ingest queue",
                SignedGauge::default(),
            ),
            queue_waits: registry.declare(
                "kvatlas_ingest_queue_waits",
                "Times that a socket was not read because the queue was full",
            ),
            pending_bytes: registry.declare_with_unit(
                "kvatlas_ingest_pending_bytes",
                "Messages that wait to be appended (estimate)",
                SignedGauge::default(),
            ),
            held_bytes: registry.declare_with_unit(
                "kvatlas_ingest_held_bytes",
                "Messages held back while replays run (estimate)",
                SignedGauge::default(),
            ),
            publishers: registry.declare("kvatlas_ingest_publishers", "Publishers known"),
            replaying: registry
                .declare("kvatlas_ingest_replaying", "Replays pending or in progress"),
            appends: CountersByKind(
                registry.declare("kvatlas_ingest_appends", "Appends by result"),
            ),
            append_seconds: registry.declare_with_unit(
                "kvatlas_ingest_append_seconds",
                "Time until the store acknowledged a batch",
                exponential_histogram(0.0001, 2.0, 17),
            ),
            batch_messages: registry.declare_as(
                "kvatlas_ingest_batch_messages",
                "Messages per appended batch",
                exponential_histogram(1.0, 2.0, 13),
            ),
        };

        // An alert on an increase notices the first one only if the series existed at 0.
        for (family, kind) in [(&metrics.gaps, "lost"), (&metrics.events, "stored")] {
            family.0.get_or_create(&Label::new("kind", kind)).inc_by(0);
        }
        metrics
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ingest_metric_names_are_stable() {
        let mut registry = Registry::default();
        let metrics = IngestMetrics::register(&mut registry);

        metrics.messages.add("applied", 2);
        assert_eq!(metrics.messages.get("applied"), 2);

        let text = registry.encode().unwrap();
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
