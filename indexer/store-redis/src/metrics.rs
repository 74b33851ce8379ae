//! Counters and gauges. `docs/guides/operate/monitoring.md#metrics` has those that operators watch.

use std::sync::Arc;

use common_server::metrics::{
    Counter, FloatGauge, Histogram, Registry, SignedGauge, exponential_histogram,
};

use crate::epoch::{EpochStart, HistoryMetadataAtOpen};
use crate::link::ServerMemory;

/// All metrics of a store on Redis. Clones share them.
#[derive(Debug, Clone)]
pub(crate) struct RedisMetrics {
    pub(crate) append_seconds: Histogram,
    pub(crate) append_errors: Counter,
    pub(crate) conflicts: Counter,
    group_batches: Histogram,
    stream_bytes: SignedGauge,
    used_memory_bytes: SignedGauge,
    maxmemory_bytes: SignedGauge,
    epochs: Counter,
    pub(crate) loads: Counter,
    pub(crate) follow_errors: Counter,
    pub(crate) followed_batches: Counter,
    pub(crate) revision: SignedGauge,
    pub(crate) confirmed_seconds: FloatGauge,
    pub(crate) checkpoints: Counter,
    pub(crate) checkpoint_errors: Counter,
    pub(crate) checkpoint_bytes: SignedGauge,
    pub(crate) registry: Arc<Registry>,
}

impl Default for RedisMetrics {
    fn default() -> Self {
        let mut registry = Registry::default();

        Self {
            append_seconds: registry.declare_with_unit(
                "kvatlas_store_redis_append_seconds",
                "Time of an append, retries included",
                exponential_histogram(0.0005, 2.0, 15),
            ),
            append_errors: registry.declare(
                "kvatlas_store_redis_append_errors",
                "Appends that were rejected or not known to be committed",
            ),
            conflicts: registry.declare(
                "kvatlas_store_redis_append_conflicts",
                "Commits retried after a conflict with another writer",
            ),
            group_batches: registry.declare_as(
                "kvatlas_store_redis_group_batches",
                "Batches committed together",
                exponential_histogram(1.0, 2.0, 10),
            ),
            stream_bytes: registry.declare(
                "kvatlas_store_redis_stream_bytes",
                "Bytes of batches beyond the last checkpoint",
            ),
            used_memory_bytes: registry.declare(
                "kvatlas_store_redis_used_memory_bytes",
                "Memory that counts against Redis's maxmemory; 0 without that limit",
            ),
            maxmemory_bytes: registry.declare(
                "kvatlas_store_redis_maxmemory_bytes",
                "Redis's maxmemory; 0 if it has none",
            ),
            epochs: registry.declare(
                "kvatlas_store_redis_epochs",
                "Times that Redis was found empty, or other than it had been",
            ),
            loads: registry.declare(
                "kvatlas_store_redis_loads",
                "Times that the follower loaded the whole index",
            ),
            follow_errors: registry.declare(
                "kvatlas_store_redis_follow_errors",
                "Times that the follower lost Redis or its position",
            ),
            followed_batches: registry.declare(
                "kvatlas_store_redis_followed_batches",
                "Batches that the follower applied",
            ),
            revision: registry.declare(
                "kvatlas_store_redis_revision",
                "Store revision that this process has read",
            ),
            confirmed_seconds: registry.declare_with_unit(
                "kvatlas_store_redis_confirmed_seconds",
                "Unix time at which the follower last knew that it has everything",
                FloatGauge::default(),
            ),
            checkpoints: registry.declare(
                "kvatlas_store_redis_checkpoints",
                "Checkpoints written by this process",
            ),
            checkpoint_errors: registry.declare(
                "kvatlas_store_redis_checkpoint_errors",
                "Checkpoints begun and given up by this process",
            ),
            checkpoint_bytes: registry.declare(
                "kvatlas_store_redis_checkpoint_bytes",
                "Size of the last checkpoint written by this process",
            ),
            registry: Arc::new(registry),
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

    pub(crate) fn opened(&self, opened: &HistoryMetadataAtOpen) {
        if opened.began != EpochStart::Nothing {
            self.epochs.inc();
        }
    }

    pub(crate) fn memory(&self, memory: ServerMemory) {
        set(&self.used_memory_bytes, memory.used_bytes);
        set(&self.maxmemory_bytes, memory.max_bytes);
    }

    pub(crate) fn stream(&self, total: u64, checkpoint_total: u64) {
        set(&self.stream_bytes, total.saturating_sub(checkpoint_total));
    }
}

/// Sets a gauge, saturating at `i64::MAX`.
pub(crate) fn set(gauge: &SignedGauge, count: u64) {
    gauge.set(i64::try_from(count).unwrap_or(i64::MAX));
}
