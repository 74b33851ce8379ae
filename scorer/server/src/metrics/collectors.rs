//! Metrics that are read at each scrape: those of the replicas and of the caches.

use std::fmt;
use std::sync::Arc;

use common_live::Hub;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use proto_api::ReplicaState;
use proto_model::LearningPhase;
use scorer_index::IndexStats;
use scorer_prompt::ModelLibrary;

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
    unheard: u64,
    learning: u64,
    questions: u64,
    index: IndexStats,
}

const GAUGES: [ReplicaMetric; 13] = [
    (
        "revision",
        "Store revision that the scorer has applied",
        |_, sample| sample.revision,
    ),
    (
        "age_milliseconds",
        "Time since the last message from the store",
        |replica, _| replica.age_ms(),
    ),
    (
        "live",
        "1 while the scorer receives updates from the store",
        |replica, _| u64::from(replica.state() == ReplicaState::Live),
    ),
    (
        "loaded",
        "1 once a first snapshot has been loaded",
        |replica, _| u64::from(replica.is_complete()),
    ),
    (
        "followed",
        "1 while the follower runs; 0 before the end is a fault",
        |replica, _| u64::from(replica.is_followed()),
    ),
    (
        "store_went_back",
        "1 for a few seconds before the scorer reloads from a store that went back; alert on \
         kvatlas_scorer_snapshots_refused_total instead",
        |replica, _| u64::from(replica.store_went_back()),
    ),
    (
        "publishers",
        "Publishers in the index, one per data-parallel rank of each engine",
        |_, sample| sample.publishers,
    ),
    (
        "unheard_publishers",
        "Publishers that no ingestor has contact with",
        |_, sample| sample.unheard,
    ),
    (
        "learning_publishers",
        "Publishers whose cache the index is learning, because it has missed events",
        |_, sample| sample.learning,
    ),
    (
        "open_questions",
        "Parents of new blocks that the scorer is looking for in prompts",
        |_, sample| sample.questions,
    ),
    (
        "memberships",
        "Index entries, one per block, engine and cache tier",
        |_, sample| sample.index.memberships,
    ),
    ("blocks", "Distinct blocks", |_, sample| {
        sample.index.blocks as u64
    }),
    ("index_bytes", "Memory of the index", |_, sample| {
        sample.index.bytes as u64
    }),
];

/// Its function gives milliseconds, which are converted when they are written.
const AGE: ReplicaMetric = (
    "age_seconds",
    "Time since the last message from the store",
    |replica, _| replica.age_ms(),
);

const COUNTERS: [ReplicaMetric; 4] = [
    ("replica_resets", "Snapshots loaded", |replica, _| {
        replica.resets()
    }),
    ("store_reconnects", "Watches that ended", |replica, _| {
        replica.reconnects()
    }),
    (
        "snapshots_refused",
        "Snapshots rejected because they are older than the scorer's index",
        |replica, _| replica.refusals(),
    ),
    (
        "index_overflowed",
        "Index entries dropped for lack of memory",
        |_, sample| sample.index.overflowed,
    ),
];

impl ReplicaSample {
    fn of(replica: &Arc<Replica>) -> Self {
        let content = replica.content();
        let directory = content.directory();
        let publishers = directory.len() as u64;
        let unheard = directory.count_unheard(tokio::time::Instant::now()) as u64;
        let learning = directory
            .publishers()
            .filter_map(|known| known.learning)
            .filter(|learning| learning.phase != LearningPhase::Done)
            .count() as u64;
        drop(directory);
        let questions = content.questions().len() as u64;

        Self {
            revision: content.revision().0,
            publishers,
            unheard,
            learning,
            questions,
            index: content.index().stats(),
        }
    }
}

impl ReplicaCollector {
    fn write<M: EncodeMetric>(
        &self,
        encoder: &mut DescriptorEncoder<'_>,
        (name, help, read): ReplicaMetric,
        samples: &[ReplicaSample],
        metric: fn(u64) -> M,
    ) -> fmt::Result {
        let name = format!("kvatlas_scorer_{name}");
        let kind = metric(0).metric_type();
        let mut family = encoder.encode_descriptor(&name, help, None, kind)?;

        for (replica, sample) in self.0.iter().zip(samples) {
            let value = metric(read(replica, sample));
            if !self.0.are_several() {
                return value.encode(family);
            }
            let labels = [("cluster", replica.name())];
            value.encode(family.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

impl Collector for ReplicaCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let samples: Vec<_> = self.0.iter().map(ReplicaSample::of).collect();

        for gauge in GAUGES {
            self.write(&mut encoder, gauge, &samples, ConstGauge::<u64>::new)?;
        }
        let in_seconds = |ms| ConstGauge::new(ms as f64 / 1e3);
        self.write(&mut encoder, AGE, &samples, in_seconds)?;

        for counter in COUNTERS {
            self.write(&mut encoder, counter, &samples, ConstCounter::<u64>::new)?;
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct CacheCollector(pub(crate) Arc<KeyCache>);

impl Collector for CacheCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let stats = self.0.stats();

        let gauges = [
            (
                "key_cache_chunks",
                "Prompt chunks in the block key cache",
                stats.chunks,
            ),
            (
                "key_cache_bytes",
                "Memory used by the block key cache",
                stats.bytes,
            ),
            (
                "key_cache_capacity_bytes",
                "Memory limit of the block key cache",
                stats.capacity_bytes,
            ),
        ];
        for (name, help, value) in gauges {
            write(&mut encoder, name, help, &ConstGauge::new(value))?;
        }

        let counters = [
            (
                "key_cache_hits",
                "Prompt chunks found in the block key cache",
                stats.hits,
            ),
            (
                "key_cache_misses",
                "Prompt chunks missing from the block key cache",
                stats.misses,
            ),
            (
                "key_cache_evictions",
                "Prompt chunks evicted from the block key cache",
                stats.evictions,
            ),
        ];
        for (name, help, value) in counters {
            write(&mut encoder, name, help, &ConstCounter::new(value))?;
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct TokenCacheCollector(pub(crate) Arc<ModelLibrary>);

impl Collector for TokenCacheCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let stats = self.0.token_cache_stats();

        let gauges = [
            (
                "token_cache_pieces",
                "Pieces of text in the token cache",
                stats.segments,
            ),
            (
                "token_cache_bytes",
                "Memory used by the token cache",
                stats.bytes,
            ),
            (
                "token_cache_capacity_bytes",
                "Memory limit of the token cache",
                stats.capacity_bytes,
            ),
        ];
        for (name, help, value) in gauges {
            write(&mut encoder, name, help, &ConstGauge::new(value))?;
        }

        let counters = [
            (
                "token_cache_hits",
                "Pieces of text found in the token cache",
                stats.hits,
            ),
            (
                "token_cache_misses",
                "Pieces of text missing from the token cache",
                stats.misses,
            ),
            (
                "token_cache_evictions",
                "Pieces of text evicted from the token cache",
                stats.evictions,
            ),
            (
                "token_cache_bypassed",
                "Pieces of text too large for the token cache",
                stats.bypassed,
            ),
        ];
        for (name, help, value) in counters {
            write(&mut encoder, name, help, &ConstCounter::new(value))?;
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct LiveViewCollector(pub(crate) Arc<Hub>);

impl Collector for LiveViewCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let traffic = self.0.traffic();

        let pickers = ConstGauge::new(traffic.pickers as u64);
        let help = "Pickers that have joined the live view here";
        write(&mut encoder, "pickers", help, &pickers)?;

        let received = ConstCounter::new(traffic.bytes_received);
        let help = "Size of the live view updates received from pickers";
        write(&mut encoder, "news_received_bytes", help, &received)?;

        let sent = ConstCounter::new(traffic.bytes_sent);
        let help = "Size of the live view updates forwarded to pickers";
        write(&mut encoder, "news_sent_bytes", help, &sent)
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
