//! Metrics of a node. `docs/guides/operate/monitoring.md#metrics` has those that operators watch.

use std::fmt;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use indexer_store::{AppendError, Appended};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::disk::DiskStats;
use crate::status::{NodeStatus, Role};

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RpcLabel {
    rpc: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OutcomeLabel {
    outcome: &'static str,
}

#[derive(Debug)]
pub(crate) struct NodeMetrics {
    appends: Family<OutcomeLabel, Counter>,
    append_seconds: Histogram,
    commit_seconds: Histogram,
    group_batches: Histogram,
    group_bytes: Histogram,
    in_flight: Gauge<u64, AtomicU64>,
    rpc_errors: Family<RpcLabel, Counter>,
}

impl Default for NodeMetrics {
    fn default() -> Self {
        let seconds = || Histogram::new(exponential_buckets(0.000_25, 2.0, 17));
        Self {
            appends: Family::default(),
            append_seconds: seconds(),
            commit_seconds: seconds(),
            group_batches: Histogram::new(exponential_buckets(1.0, 2.0, 11)),
            group_bytes: Histogram::new(exponential_buckets(256.0, 4.0, 10)),
            in_flight: Gauge::default(),
            rpc_errors: Family::default(),
        }
    }
}

impl NodeMetrics {
    pub(crate) fn appended(&self, result: &Result<Appended, AppendError>, took: Duration) {
        let outcome = match result {
            Ok(_) => "Appended",
            Err(AppendError::NotLeader { .. }) => "NotLeader",
            Err(AppendError::Unavailable { .. }) => "Unavailable",
            Err(AppendError::TooLarge { .. }) => "TooLarge",
            Err(AppendError::Refused { .. }) => "Refused",
            Err(AppendError::Closed { .. }) => "Closed",
        };

        self.appends.get_or_create(&OutcomeLabel { outcome }).inc();
        if result.is_ok() {
            self.append_seconds.observe(took.as_secs_f64());
        }
    }

    /// Records the proposal of a log entry.
    pub(crate) fn proposed(&self, batches: usize, bytes: usize) {
        self.group_batches.observe(batches as f64);
        self.group_bytes.observe(bytes as f64);
        self.in_flight.inc();
    }

    pub(crate) fn committed(&self, took: Duration) {
        self.commit_seconds.observe(took.as_secs_f64());
        self.in_flight.dec();
    }

    pub(crate) fn rpc_failed(&self, rpc: &'static str) {
        self.rpc_errors.get_or_create(&RpcLabel { rpc }).inc();
    }

    /// Adds these metrics, and gauges of what `status` returns when they are read.
    pub(crate) fn register(
        &self,
        registry: &mut Registry,
        status: impl Fn() -> (NodeStatus, DiskStats) + Send + Sync + 'static,
    ) {
        let registry = registry.sub_registry_with_prefix("kvatlas_store_raft");

        registry.register("appends", "Appends, by result", self.appends.clone());
        registry.register(
            "append_seconds",
            "Time until an append is committed and applied",
            self.append_seconds.clone(),
        );
        registry.register(
            "commit_seconds",
            "Time from proposing a log entry to applying it on this node",
            self.commit_seconds.clone(),
        );
        registry.register(
            "group_batches",
            "Batches in one log entry",
            self.group_batches.clone(),
        );
        registry.register(
            "group_bytes",
            "Bytes of batches in one log entry",
            self.group_bytes.clone(),
        );
        registry.register(
            "entries_in_flight",
            "Log entries proposed and not yet applied",
            self.in_flight.clone(),
        );
        registry.register(
            "rpc_errors",
            "Calls to other nodes that failed",
            self.rpc_errors.clone(),
        );

        registry.register_collector(Box::new(StatusGauges(status)));
    }
}

struct StatusGauges<F>(F);

impl<F> fmt::Debug for StatusGauges<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StatusGauges")
    }
}

impl<F> Collector for StatusGauges<F>
where
    F: Fn() -> (NodeStatus, DiskStats) + Send + Sync + 'static,
{
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let (status, disk) = (self.0)();
        let leads = u64::from(status.role == Role::Leader);
        let removed = u64::from(status.role == Role::Removed);
        let values = [
            ("leader", "1 while this node leads", Some(leads)),
            (
                "removed",
                "1 after this node has been removed from the store",
                Some(removed),
            ),
            (
                "ready",
                "1 while readers are served",
                Some(u64::from(status.ready)),
            ),
            (
                "quorum",
                "1 while a majority of the nodes follows a leader",
                Some(u64::from(status.leader_id.is_some())),
            ),
            ("term", "Raft's term", Some(status.term)),
            ("leader_id", "Node ID of the leader", status.leader_id),
            (
                "last_log_index",
                "The last entry in the log",
                status.last_log,
            ),
            (
                "commit_index",
                "The last entry known to be committed",
                status.committed,
            ),
            (
                "applied_index",
                "Index of the last applied log entry",
                status.applied,
            ),
            (
                "snapshot_index",
                "The last entry in the snapshot",
                status.snapshot,
            ),
            ("revision", "Store revision on this node", status.revision),
            (
                "head_age_ms",
                "Time since this node was last known to be up to date",
                status.age_ms,
            ),
            ("log_bytes", "Size of the Raft log", Some(disk.log_bytes)),
            ("log_entries", "Entries in the log", Some(disk.log_entries)),
            (
                "snapshot_bytes",
                "Size of the snapshot",
                Some(disk.snapshot_bytes),
            ),
            (
                "disk_bytes",
                "Size of the data directory",
                Some(status.disk_bytes),
            ),
        ];

        for (name, help, value) in values {
            let Some(value) = value else {
                continue;
            };
            let gauge = ConstGauge::new(value);
            let metric = encoder.encode_descriptor(name, help, None, gauge.metric_type())?;
            gauge.encode(metric)?;
        }

        if let Some(age_ms) = status.age_ms {
            let age = ConstGauge::new(age_ms as f64 / 1e3);
            let help = "Time since this node was last known to be up to date";
            let kind = age.metric_type();
            age.encode(encoder.encode_descriptor("head_age_seconds", help, None, kind)?)?;
        }
        Ok(())
    }
}
