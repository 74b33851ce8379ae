//! The metrics that are read at each scrape.

use std::collections::BTreeMap;
use std::sync::Arc;

use common_live::LiveViewHub;
use common_server::metrics::{Scrape, ScrapedMetric, ScrapedValue};
use proto_api::ReplicaState;
use proto_api::v1::{Trust, TrustReason};
use proto_model::LearningPhase;
use scorer_index::IndexStats;
use scorer_prompt::TokenCacheStats;
use scorer_replica::{Replica, Replicas};

use crate::engines::Engines;
use crate::peers::PeerSamples;
use crate::scoring::KeyCacheStats;
use crate::trust::EngineTrust;
use crate::view::IndexReadView;

pub(crate) fn read_replicas(scrape: &mut Scrape, replicas: &Replicas) {
    let samples =
        ReplicaMetricsSnapshots(replicas.iter().map(ReplicaMetricsSnapshot::of).collect());
    samples.read_following(scrape);
    samples.read_content(scrape);
}

struct ReplicaMetricsSnapshots(Vec<ReplicaMetricsSnapshot>);

struct ReplicaMetricsSnapshot {
    replica: Arc<Replica>,
    revision: u64,
    publishers: u64,
    unheard: u64,
    learning: u64,
    questions: u64,
    index: IndexStats,
}

impl ReplicaMetricsSnapshot {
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
            replica: Arc::clone(replica),
            revision: content.revision().0,
            publishers,
            unheard,
            learning,
            questions,
            index: content.index().stats(),
        }
    }
}

impl ReplicaMetricsSnapshots {
    fn read_following(&self, scrape: &mut Scrape) {
        self.by_store(
            scrape.gauges(
                "kvatlas_scorer_age_seconds",
                "Time since the last message from the store",
            ),
            |store| (store.replica.age_ms() as f64 / 1e3).into(),
        );
        self.by_store(
            scrape.gauges(
                "kvatlas_scorer_revision",
                "Store revision that the scorer has applied",
            ),
            |store| store.revision.into(),
        );
        self.by_store(
            scrape.gauges(
                "kvatlas_scorer_live",
                "1 while the scorer receives updates from the store",
            ),
            |store| (store.replica.state() == ReplicaState::Live).into(),
        );
        self.by_store(
            scrape.gauges(
                "kvatlas_scorer_loaded",
                "1 once a first snapshot has been loaded",
            ),
            |store| store.replica.is_complete().into(),
        );
        self.by_store(
            scrape.gauges(
                "kvatlas_scorer_followed",
                "1 while the follower runs; 0 before the end is a fault",
            ),
            |store| store.replica.is_followed().into(),
        );
        self.by_store(scrape.gauges("kvatlas_scorer_store_went_back", "1 for a few seconds before the scorer reloads from a store that went back; alert on \
         kvatlas_scorer_snapshots_refused_total instead"), |store| store.replica.store_went_back().into());

        self.by_store(
            scrape.counters("kvatlas_scorer_replica_resets", "Snapshots loaded"),
            |store| store.replica.resets().into(),
        );
        self.by_store(
            scrape.counters("kvatlas_scorer_store_reconnects", "Watches that ended"),
            |store| store.replica.reconnects().into(),
        );
        self.by_store(
            scrape.counters(
                "kvatlas_scorer_snapshots_refused",
                "Snapshots rejected because they are older than the scorer's index",
            ),
            |store| store.replica.refusals().into(),
        );
    }

    fn read_content(&self, scrape: &mut Scrape) {
        self.by_store(
            scrape.gauges(
                "kvatlas_scorer_publishers",
                "Publishers in the index, one per data-parallel rank of each engine",
            ),
            |store| store.publishers.into(),
        );
        self.by_store(
            scrape.gauges(
                "kvatlas_scorer_unheard_publishers",
                "Publishers that no ingestor has contact with",
            ),
            |store| store.unheard.into(),
        );
        self.by_store(
            scrape.gauges(
                "kvatlas_scorer_learning_publishers",
                "Publishers whose cache the index is learning, because it has missed events",
            ),
            |store| store.learning.into(),
        );
        self.by_store(
            scrape.gauges(
                "kvatlas_scorer_open_questions",
                "Parents of new blocks that the scorer is looking for in prompts",
            ),
            |store| store.questions.into(),
        );
        self.by_store(
            scrape.gauges(
                "kvatlas_scorer_memberships",
                "Index entries, one per block, engine and cache tier",
            ),
            |store| store.index.memberships.into(),
        );
        self.by_store(
            scrape.gauges("kvatlas_scorer_blocks", "Distinct blocks"),
            |store| store.index.blocks.into(),
        );
        self.by_store(
            scrape.gauges("kvatlas_scorer_index_bytes", "Memory of the index"),
            |store| store.index.bytes.into(),
        );

        self.by_store(
            scrape.counters(
                "kvatlas_scorer_index_overflowed",
                "Index entries dropped for lack of memory",
            ),
            |store| store.index.overflowed.into(),
        );
    }

    /// With several stores, each series has the label `cluster`, which is the store's name.
    fn by_store(
        &self,
        metric: &mut ScrapedMetric,
        value: fn(&ReplicaMetricsSnapshot) -> ScrapedValue,
    ) {
        if let [only] = &self.0[..] {
            return metric.add(&[], value(only));
        }
        for store in &self.0 {
            metric.add(&[("cluster", store.replica.name())], value(store));
        }
    }
}

pub(crate) fn read_key_cache(scrape: &mut Scrape, stats: &KeyCacheStats) {
    scrape.gauge(
        "kvatlas_scorer_key_cache_chunks",
        "Prompt chunks in the block key cache",
        stats.chunks,
    );
    scrape.gauge(
        "kvatlas_scorer_key_cache_bytes",
        "Memory used by the block key cache",
        stats.bytes,
    );
    scrape.gauge(
        "kvatlas_scorer_key_cache_capacity_bytes",
        "Memory limit of the block key cache",
        stats.capacity_bytes,
    );

    scrape.counter(
        "kvatlas_scorer_key_cache_hits",
        "Prompt chunks found in the block key cache",
        stats.hits,
    );
    scrape.counter(
        "kvatlas_scorer_key_cache_misses",
        "Prompt chunks missing from the block key cache",
        stats.misses,
    );
    scrape.counter(
        "kvatlas_scorer_key_cache_evictions",
        "Prompt chunks evicted from the block key cache",
        stats.evictions,
    );
}

pub(crate) fn read_token_cache(scrape: &mut Scrape, stats: &TokenCacheStats) {
    scrape.gauge(
        "kvatlas_scorer_token_cache_pieces",
        "Pieces of text in the token cache",
        stats.segments,
    );
    scrape.gauge(
        "kvatlas_scorer_token_cache_bytes",
        "Memory used by the token cache",
        stats.bytes,
    );
    scrape.gauge(
        "kvatlas_scorer_token_cache_capacity_bytes",
        "Memory limit of the token cache",
        stats.capacity_bytes,
    );

    scrape.counter(
        "kvatlas_scorer_token_cache_hits",
        "Pieces of text found in the token cache",
        stats.hits,
    );
    scrape.counter(
        "kvatlas_scorer_token_cache_misses",
        "Pieces of text missing from the token cache",
        stats.misses,
    );
    scrape.counter(
        "kvatlas_scorer_token_cache_evictions",
        "Pieces of text evicted from the token cache",
        stats.evictions,
    );
    scrape.counter(
        "kvatlas_scorer_token_cache_bypassed",
        "Pieces of text too large for the token cache",
        stats.bypassed,
    );
}

pub(crate) fn read_live_view(scrape: &mut Scrape, hub: &LiveViewHub) {
    let traffic = hub.traffic();

    scrape.gauge(
        "kvatlas_scorer_pickers",
        "Pickers that have joined the live view here",
        traffic.pickers,
    );
    scrape.counter(
        "kvatlas_scorer_news_received_bytes",
        "Size of the live view updates received from pickers",
        traffic.bytes_received,
    );
    scrape.counter(
        "kvatlas_scorer_news_sent_bytes",
        "Size of the live view updates forwarded to pickers",
        traffic.bytes_sent,
    );
}

pub(crate) fn read_peers(scrape: &mut Scrape, peers: &PeerSamples) {
    let peers = peers.all();
    if peers.is_empty() {
        return;
    }

    let lost = scrape.gauges(
        "kvatlas_scorer_peer_lost",
        "1 if the sample of a peer cluster is overdue, otherwise 0",
    );
    for peer in peers.iter() {
        lost.add(&[("peer", &peer.name)], f64::from(peer.is_lost()));
    }

    let stats: Vec<_> = peers.iter().map(|peer| peer.stats()).collect();
    let best_matches = scrape.counters(
        "kvatlas_scorer_peer_best_matches",
        "Answers in which a peer cluster had a longer match than any other cluster",
    );
    for peer in &stats {
        best_matches.add(&[("peer", &peer.cluster)], peer.best_matches as f64);
    }

    let by_state = scrape.gauges(
        "kvatlas_scorer_peer_engines",
        "Engines of a peer cluster as of its last sample, by state: indexed, learning or unheard",
    );
    for peer in &stats {
        let engines = peer.engines.unwrap_or_default();
        let heard = engines.total.saturating_sub(engines.unheard);
        for (state, count) in [
            ("indexed", heard.saturating_sub(engines.learning)),
            ("learning", engines.learning),
            ("unheard", engines.unheard),
        ] {
            by_state.add(
                &[("peer", &peer.cluster), ("state", state)],
                f64::from(count),
            );
        }
    }

    let sampled: Vec<_> = peers
        .iter()
        .filter_map(|peer| Some((&peer.name, peer.size_and_age()?)))
        .collect();
    if sampled.is_empty() {
        return;
    }

    let keys = scrape.gauges(
        "kvatlas_scorer_peer_keys",
        "Block keys in the sample of a peer cluster",
    );
    for (name, (size, _)) in &sampled {
        keys.add(&[("peer", name)], *size as f64);
    }

    let ages = scrape.gauges(
        "kvatlas_scorer_peer_age_seconds",
        "Time since the sample of a peer cluster was last read",
    );
    for (name, (_, age)) in &sampled {
        ages.add(&[("peer", name)], age.as_secs_f64());
    }
}

pub(crate) fn read_trust(scrape: &mut Scrape, engines: &Engines) {
    let metric = scrape.gauges(
        "kvatlas_scorer_publishers_by_trust",
        "Publishers by their trust, and by the reason if that is partial or suspect",
    );

    for ((level, reason), count) in count_publishers(engines) {
        let reason = match reason {
            TrustReason::Unspecified => "none",
            _ => reason.as_str(),
        };
        metric.add(&[("trust", level.as_str()), ("reason", reason)], count);
    }
}

fn count_publishers(engines: &Engines) -> BTreeMap<(Trust, TrustReason), u64> {
    let view = IndexReadView::of(&engines.replicas);
    let directories = view.directories();

    let mut counts = BTreeMap::from([((Trust::Exact, TrustReason::Unspecified), 0)]);
    for (store, directory) in directories.iter().enumerate() {
        for known in directory.publishers() {
            let trust = EngineTrust::of_listed(engines, &view, &directories, store, known);
            *counts.entry((trust.level, trust.reason)).or_default() += 1;
        }
    }
    counts
}
