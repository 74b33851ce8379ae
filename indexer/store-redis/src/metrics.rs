//! Counters and gauges. `docs/guides/operate/monitoring.md#metrics` has those that operators watch.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::epoch::{EpochStart, Opened};

/// All metrics of a store on Redis. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct RedisMetrics {
    pub(crate) append_seconds: Histogram,
    pub(crate) append_errors: Counter,
    pub(crate) conflicts: Counter,
    group_batches: Histogram,
    stream_bytes: Gauge,
    epochs: Counter,
    pub(crate) loads: Counter,
    pub(crate) follow_errors: Counter,
    pub(crate) followed_batches: Counter,
    pub(crate) revision: Gauge,
    pub(crate) confirmed_seconds: Gauge<f64, AtomicU64>,
    pub(crate) checkpoints: Counter,
    pub(crate) checkpoint_errors: Counter,
    pub(crate) checkpoint_bytes: Gauge,
}

impl Default for RedisMetrics {
    fn default() -> Self {
        Self {
            append_seconds: Histogram::new(exponential_buckets(0.0005, 2.0, 15)),
            append_errors: Counter::default(),
            conflicts: Counter::default(),
            group_batches: Histogram::new(exponential_buckets(1.0, 2.0, 10)),
            stream_bytes: Gauge::default(),
            epochs: Counter::default(),
            loads: Counter::default(),
            follow_errors: Counter::default(),
            followed_batches: Counter::default(),
            revision: Gauge::default(),
            confirmed_seconds: Gauge::default(),
            checkpoints: Counter::default(),
            checkpoint_errors: Counter::default(),
            checkpoint_bytes: Gauge::default(),
        }
    }
}

impl RedisMetrics {
    /// Records a committed group. It is empty if all its callers gave up.
    pub(crate) fn group(&self, batches: usize) {
        if batches > 0 {
            self.group_batches.observe(batches as f64);
        }
    }

    pub(crate) fn opened(&self, opened: &Opened) {
        if opened.began != EpochStart::Nothing {
            self.epochs.inc();
        }
    }

    pub(crate) fn stream(&self, total: u64, checkpoint_total: u64) {
        set(&self.stream_bytes, total.saturating_sub(checkpoint_total));
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("kvatlas_store_redis");
        self.register_appends(registry);
        self.register_follower(registry);
        self.register_checkpoints(registry);
    }

    fn register_appends(&self, registry: &mut Registry) {
        registry.register_with_unit(
            "append",
            "Time of an append, retries included",
            Unit::Seconds,
            self.append_seconds.clone(),
        );
        registry.register(
            "append_errors",
            "Appends that were rejected or not known to be committed",
            self.append_errors.clone(),
        );
        registry.register(
            "append_conflicts",
            "Commits retried after a conflict with another writer",
            self.conflicts.clone(),
        );
        registry.register(
            "group_batches",
            "Batches committed together",
            self.group_batches.clone(),
        );
        registry.register(
            "stream_bytes",
            "Bytes of batches beyond the last checkpoint",
            self.stream_bytes.clone(),
        );
        registry.register(
            "epochs",
            "Times that Redis was found empty, or other than it had been",
            self.epochs.clone(),
        );
    }

    fn register_follower(&self, registry: &mut Registry) {
        registry.register(
            "loads",
            "Times that the follower loaded the whole index",
            self.loads.clone(),
        );
        registry.register(
            "follow_errors",
            "Times that the follower lost Redis or its position",
            self.follow_errors.clone(),
        );
        registry.register(
            "followed_batches",
            "Batches that the follower applied",
            self.followed_batches.clone(),
        );
        registry.register(
            "revision",
            "Store revision that this process has read",
            self.revision.clone(),
        );
        registry.register_with_unit(
            "confirmed",
            "Unix time at which the follower last knew that it has everything",
            Unit::Seconds,
            self.confirmed_seconds.clone(),
        );
    }

    fn register_checkpoints(&self, registry: &mut Registry) {
        registry.register(
            "checkpoints",
            "Checkpoints written by this process",
            self.checkpoints.clone(),
        );
        registry.register(
            "checkpoint_errors",
            "Checkpoints begun and given up by this process",
            self.checkpoint_errors.clone(),
        );
        registry.register(
            "checkpoint_bytes",
            "Size of the last checkpoint written by this process",
            self.checkpoint_bytes.clone(),
        );
    }
}

/// Sets a gauge, saturating at `i64::MAX`.
pub(crate) fn set(gauge: &Gauge, count: u64) {
    gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
}
