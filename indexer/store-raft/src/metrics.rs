//! Metrics of a node. `docs/guides/operate/monitoring.md#metrics` has those that operators watch.

use std::time::Duration;

use common_server::metrics::{
    Counter, Family, Gauge, Histogram, Label, Registry, Scrape, exponential_histogram,
};
use indexer_store::{AppendError, Appended};

use crate::disk::DiskStats;
use crate::status::{NodeStatus, Role};

#[derive(Debug)]
pub(crate) struct NodeMetrics {
    appends: Family<Label, Counter>,
    append_seconds: Histogram,
    commit_seconds: Histogram,
    group_batches: Histogram,
    group_bytes: Histogram,
    in_flight: Gauge,
    rpc_errors: Family<Label, Counter>,
    registry: Registry,
}

impl Default for NodeMetrics {
    fn default() -> Self {
        let mut registry = Registry::default();
        let seconds = || exponential_histogram(0.000_25, 2.0, 17);

        Self {
            appends: registry.declare("kvatlas_store_raft_appends", "Appends, by result"),
            append_seconds: registry.declare_as(
                "kvatlas_store_raft_append_seconds",
                "Time until an append is committed and applied",
                seconds(),
            ),
            commit_seconds: registry.declare_as(
                "kvatlas_store_raft_commit_seconds",
                "Time from proposing a log entry to applying it on this node",
                seconds(),
            ),
            group_batches: registry.declare_as(
                "kvatlas_store_raft_group_batches",
                "Batches in one log entry",
                exponential_histogram(1.0, 2.0, 11),
            ),
            group_bytes: registry.declare_as(
                "kvatlas_store_raft_group_bytes",
                "Bytes of batches in one log entry",
                exponential_histogram(256.0, 4.0, 10),
            ),
            in_flight: registry.declare(
                "kvatlas_store_raft_entries_in_flight",
                "Log entries proposed and not yet applied",
            ),
            rpc_errors: registry.declare(
                "kvatlas_store_raft_rpc_errors",
                "Calls to other nodes that failed",
            ),
            registry,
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

        self.appends
            .get_or_create(&Label::new("outcome", outcome))
            .inc();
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
        self.rpc_errors.get_or_create(&Label::new("rpc", rpc)).inc();
    }

    /// Adds these metrics, and gauges of what `status` returns when they are read.
    pub(crate) fn register(
        &self,
        registry: &mut Registry,
        status: impl Fn() -> (NodeStatus, DiskStats) + Send + Sync + 'static,
    ) {
        registry.include(&self.registry);
        registry.collect(move |scrape| {
            let (status, disk) = status();
            read_status(scrape, &status, &disk);
        });
    }
}

fn read_status(scrape: &mut Scrape, status: &NodeStatus, disk: &DiskStats) {
    scrape.gauge(
        "kvatlas_store_raft_leader",
        "1 while this node leads",
        status.role == Role::Leader,
    );
    scrape.gauge(
        "kvatlas_store_raft_removed",
        "1 after this node has been removed from the store",
        status.role == Role::Removed,
    );
    scrape.gauge(
        "kvatlas_store_raft_ready",
        "1 while readers are served",
        status.ready,
    );
    scrape.gauge(
        "kvatlas_store_raft_quorum",
        "1 while a majority of the nodes follows a leader",
        status.leader_id.is_some(),
    );
    scrape.gauge("kvatlas_store_raft_term", "Raft's term", status.term);
    scrape.gauge(
        "kvatlas_store_raft_leader_id",
        "Node ID of the leader",
        status.leader_id,
    );

    scrape.gauge(
        "kvatlas_store_raft_last_log_index",
        "The last entry in the log",
        status.last_log,
    );
    scrape.gauge(
        "kvatlas_store_raft_commit_index",
        "The last entry known to be committed",
        status.committed,
    );
    scrape.gauge(
        "kvatlas_store_raft_applied_index",
        "Index of the last applied log entry",
        status.applied,
    );
    scrape.gauge(
        "kvatlas_store_raft_snapshot_index",
        "The last entry in the snapshot",
        status.snapshot,
    );
    scrape.gauge(
        "kvatlas_store_raft_revision",
        "Store revision on this node",
        status.revision,
    );

    let help = "Time since this node was last known to be up to date";
    let age_seconds = status.age_ms.map(|age_ms| age_ms as f64 / 1e3);
    scrape.gauge("kvatlas_store_raft_head_age_seconds", help, age_seconds);

    scrape.gauge(
        "kvatlas_store_raft_log_bytes",
        "Size of the Raft log",
        disk.log_bytes,
    );
    scrape.gauge(
        "kvatlas_store_raft_log_entries",
        "Entries in the log",
        disk.log_entries,
    );
    scrape.gauge(
        "kvatlas_store_raft_snapshot_bytes",
        "Size of the snapshot",
        disk.snapshot_bytes,
    );
    scrape.gauge(
        "kvatlas_store_raft_disk_bytes",
        "Size of the data directory",
        status.disk_bytes,
    );
}
