//! Metrics that are read at each scrape: those of the replicas and of the key cache.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use proto_api::ReplicaState;
use scorer_index::IndexStats;

use crate::replica::{Replica, Replicas};
use crate::scoring::KeyCache;

/// With several stores, each metric has the label `cluster`, which is the store's name.
#[derive(Debug)]
pub(super) struct ReplicaCollector(pub(super) Replicas);

/// A metric's name, its help text, and the function that reads its value.
type ReplicaMetric = (
    &'static str,
    &'static str,
    fn(&Replica, &ReplicaSample) -> u64,
);

struct ReplicaSample {
    revision: u64,
    publishers: u64,
    index: IndexStats,
}

#[rustfmt::skip]
const GAUGES: [ReplicaMetric; 10] = [
    ("revision", "Revision up to which answers count everything", |_, read| read.revision),
    ("age_milliseconds", "Time since the store was last heard", |replica, _| replica.age_ms()),
    ("live", "1 while the store is heard",
        |replica, _| u64::from(replica.state() == ReplicaState::Live)),
    ("loaded", "1 once a first snapshot has been taken over",
        |replica, _| u64::from(replica.is_complete())),
    ("followed", "1 while the follower runs; 0 before the end is a fault",
        |replica, _| u64::from(replica.is_followed())),
    ("store_went_back",
        "1 while the store keeps offering an older history than was answered from",
        |replica, _| u64::from(replica.store_went_back())),
    ("publishers", "Endpoints times ranks", |_, read| read.publishers),
    ("memberships", "(endpoint, medium, block) triples", |_, read| read.index.memberships),
    ("blocks", "Distinct blocks", |_, read| read.index.blocks as u64),
    ("index_bytes", "Memory of the index", |_, read| read.index.bytes as u64),
];

/// Read in milliseconds.
const AGE: ReplicaMetric = (
    "age_seconds",
    "Time since the store was last heard",
    |replica, _| replica.age_ms(),
);

#[rustfmt::skip]
const COUNTERS: [ReplicaMetric; 4] = [
    ("replica_resets", "Snapshots taken over", |replica, _| replica.resets()),
    ("store_reconnects", "Watches that ended", |replica, _| replica.reconnects()),
    ("snapshots_refused", "Snapshots older than what was answered from",
        |replica, _| replica.refusals()),
    ("index_overflowed", "Memberships refused for lack of memory",
        |_, read| read.index.overflowed),
];

impl ReplicaCollector {
    fn write<M: EncodeMetric>(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        (name, help, of): ReplicaMetric,
        read: &[ReplicaSample],
        metric: fn(u64) -> M,
    ) -> fmt::Result {
        let name = format!("kvatlas_scorer_{name}");
        let kind = metric(0).metric_type();
        let mut family = encoder.encode_descriptor(&name, help, None, kind)?;
        for (replica, read) in self.0.iter().zip(read) {
            let value = metric(of(replica, read));
            if self.0.are_several() {
                let labels = [("cluster", replica.name())];
                value.encode(family.encode_family(&labels)?)?;
            } else {
                return value.encode(family);
            }
        }
        Ok(())
    }
}

impl Collector for ReplicaCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let read = |replica: &Replica| {
            let content = replica.content();
            ReplicaSample {
                revision: content.revision().0,
                publishers: content.directory().len() as u64,
                index: content.index().stats(),
            }
        };
        let read: Vec<_> = self.0.iter().map(|replica| read(replica)).collect();
        for number in GAUGES {
            self.write(&mut encoder, number, &read, ConstGauge::<u64>::new)?;
        }
        self.write(&mut encoder, AGE, &read, |ms| {
            ConstGauge::new(ms as f64 / 1e3)
        })?;
        for number in COUNTERS {
            self.write(&mut encoder, number, &read, ConstCounter::<u64>::new)?;
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct CacheCollector(pub(crate) Arc<KeyCache>);

/// There is no token cache, but dashboards ask for its names.
const UNUSED: &str = "Always 0";

impl Collector for CacheCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let stats = self.0.stats();
        for (name, help, value) in [
            ("key_cache_chunks", "Chunks of prompts held", stats.chunks),
            ("key_cache_bytes", "Memory of the chunks held", stats.bytes),
            (
                "key_cache_capacity_bytes",
                "Bound on that memory",
                stats.capacity_bytes,
            ),
            ("token_cache_pieces", UNUSED, 0),
            ("token_cache_bytes", UNUSED, 0),
            ("token_cache_capacity_bytes", UNUSED, 0),
        ] {
            write(&mut encoder, name, help, &ConstGauge::new(value))?;
        }
        for (name, help, value) in [
            ("key_cache_hits", "Chunks of prompts found", stats.hits),
            ("key_cache_misses", "Chunks of prompts hashed", stats.misses),
            (
                "key_cache_evictions",
                "Chunks dropped to make room",
                stats.evictions,
            ),
            ("token_cache_hits", UNUSED, 0),
            ("token_cache_misses", UNUSED, 0),
            ("token_cache_evictions", UNUSED, 0),
            ("token_cache_bypassed", UNUSED, 0),
        ] {
            write(&mut encoder, name, help, &ConstCounter::new(value))?;
        }
        Ok(())
    }
}

fn write(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    metric: &impl EncodeMetric,
) -> fmt::Result {
    let name = format!("kvatlas_scorer_{name}");
    metric.encode(encoder.encode_descriptor(&name, help, None, metric.metric_type())?)
}
