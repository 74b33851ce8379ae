//! Starts the removal of stale index entries, which remain when an eviction event is missed.
//!
//! If the index lists more blocks for an engine than fit into its cache, the scorer asks the store
//! for a sweep. [`CacheFillTracker`](proto_model::CacheFillTracker) has the exact rule. Every scorer asks, and a
//! store begins each sweep only once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use common_engine::{CacheSize, tokens_in_blocks};
use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use futures::future::{BoxFuture, select_all};
use proto_model::{Command, Incarnation, LearningPhase, Medium, OverfullMedium, Publisher, Sweep};
use scorer_replica::{KnownPublisher, ReplicaContent, Replicas};
use tokio::time::{Instant, sleep};

use crate::engines::Engines;
use crate::routes::Routes;
use crate::scorer::Scorer;
use crate::view::IndexReadView;

/// How often all publishers are compared with their reported sizes.
const TICK: Duration = Duration::from_secs(1);
/// The shortest time between two such comparisons.
const PAUSE: Duration = Duration::from_millis(20);
/// A store that has refused is likely to go on, as during an upgrade.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// How long stale entries stay a finding if no known loss of events explains them.
const REPORTED_FOR: Duration = Duration::from_secs(3600);
const SWEEPS_AT_ONCE_MAX: usize = 1024;

/// Runs until the future is dropped.
pub fn sweep_stale_entries(scorer: &Scorer, routes: Arc<Routes>) -> BoxFuture<'static, ()> {
    let engines = Arc::clone(scorer.scoring().engines());
    let stores = engines.replicas.iter().len();
    let mut sweeper = StaleEntrySweeper {
        routes,
        failures: vec![None; stores],
        logged: vec![BTreeSet::new(); stores],
        without_loss: BTreeMap::new(),
    };

    Box::pin(async move {
        let reporter = FindingReporter::default();
        let mut reported = Vec::new();
        loop {
            let found = sweeper.sweep_stores(&engines).await;
            if found != reported {
                reporter.set(found.clone());
                reported = found;
            }
            wait_for_growth(&engines.replicas).await;
        }
    })
}

struct StaleEntrySweeper {
    routes: Arc<Routes>,
    /// For each store, when and why its last append has failed.
    failures: Vec<Option<(Instant, String)>>,
    /// For each store, the sweeps that are logged and have not shown up in the index yet.
    logged: Vec<BTreeSet<(Publisher, Medium)>>,
    /// By the engine's address.
    without_loss: BTreeMap<String, ExcessWithoutLoss>,
}

struct ExcessWithoutLoss {
    excess: OverfullMedium,
    incarnation: Incarnation,
    seen_at: Instant,
}

struct OverfullCache {
    sweep: Sweep,
    incarnation: Incarnation,
    excess: OverfullMedium,
    reported_size: Option<u64>,
    /// Under older rules, the check after a loss is a sweep already.
    is_checking: bool,
}

impl StaleEntrySweeper {
    /// Returns the findings.
    async fn sweep_stores(&mut self, engines: &Engines) -> Vec<Finding> {
        let mut found = Vec::new();
        for (store, replica) in engines.replicas.iter().enumerate() {
            let overfull = find_overfull(engines, &replica.content());
            for one in overfull.iter().filter(|one| one.excess.is_without_loss) {
                let address = one.sweep.publisher.endpoint.address().to_owned();
                let seen = ExcessWithoutLoss {
                    excess: one.excess,
                    incarnation: one.incarnation,
                    seen_at: Instant::now(),
                };
                self.without_loss.insert(address, seen);
            }

            self.append(store, &overfull).await;
            if self.failures[store].is_none() {
                self.log_new_sweeps(store, &overfull);
            }
            if let Some((_, failure)) = &self.failures[store]
                && let Some(unchecked) = overfull.iter().find(|one| !one.is_checking)
            {
                found.push(cannot_sweep(unchecked, failure));
            }
        }

        // A change of `reports_reuse` begins a new incarnation, as a restart of the engine does.
        self.without_loss.retain(|address, seen| {
            let incarnations = IndexReadView::of(&engines.replicas).incarnations_at(address);
            incarnations.contains(&seen.incarnation) && seen.seen_at.elapsed() < REPORTED_FOR
        });
        found.extend(self.stale_entries_without_loss());
        found
    }

    async fn append(&mut self, store: usize, overfull: &[OverfullCache]) {
        let failure = &mut self.failures[store];
        if overfull.is_empty()
            || failure
                .as_ref()
                .is_some_and(|(at, _)| at.elapsed() < RETRY_AFTER)
        {
            return;
        }

        let sweeps = overfull
            .iter()
            .map(|one| Command::Sweep(one.sweep.clone()))
            .collect();
        let appended = self.routes.append_apart(store, sweeps).await;
        *failure = appended.err().map(|reason| (Instant::now(), reason));
    }

    /// A scorer that lags asks for one sweep many times.
    fn log_new_sweeps(&mut self, store: usize, overfull: &[OverfullCache]) {
        let name = |one: &OverfullCache| (one.sweep.publisher.clone(), one.sweep.medium);
        let logged =
            std::mem::replace(&mut self.logged[store], overfull.iter().map(name).collect());

        for one in overfull.iter().filter(|one| !logged.contains(&name(one))) {
            tracing::info!(
                publisher = %one.sweep.publisher,
                medium = %one.sweep.medium,
                listed = one.excess.listed,
                fits = one.excess.fits,
                reported_size = one.reported_size,
                lost_messages = one.excess.lost_messages,
                "sweeping a cache, because the index lists more blocks than fit"
            );
        }
    }

    fn stale_entries_without_loss(&self) -> Option<Finding> {
        let (address, ExcessWithoutLoss { excess, .. }) = self.without_loss.first_key_value()?;
        let others = match self.without_loss.len() - 1 {
            0 => String::new(),
            count => format!(". Likewise for {count} more"),
        };

        Some(Finding {
            level: Level::Warning,
            kind: FindingKind::ExcessBlocks,
            subject: "more blocks than fit".to_owned(),
            seen: format!(
                "the index listed more blocks of {address} than the {} that fit, although no KV events \
                 were lost{others}",
                excess.fits
            ),
            expected: "a removal for every block that an engine announces".to_owned(),
            fix: "the engine probably announces blocks again when it reuses them, as vLLM does for \
                     requests with kv_cache_report_mode: full. Set reports_reuse for its model. Until \
                     then, KVAtlas removes these blocks late"
                .to_owned(),
        })
    }
}

fn cannot_sweep(overfull: &OverfullCache, failure: &str) -> Finding {
    Finding {
        level: Level::Warning,
        kind: FindingKind::ScorerCannotWrite,
        subject: "evicted blocks".to_owned(),
        seen: format!(
            "the index lists more blocks of {} than the {} that fit, and this scorer cannot have them \
             checked: {failure}",
            overfull.sweep.publisher, overfull.excess.fits
        ),
        expected: "a scorer that may write to a store of the newest format".to_owned(),
        fix: "let a scorer write to the store, as it does to record routes, and finish any upgrade"
            .to_owned(),
    }
}

async fn wait_for_growth(replicas: &Replicas) {
    sleep(PAUSE).await;

    let contents = Vec::from_iter(replicas.iter().map(|replica| replica.content()));
    let outgrown = contents
        .iter()
        .map(|content| Box::pin(content.outgrown.notified()));
    let _ = tokio::time::timeout(TICK, select_all(outgrown)).await;
}

fn find_overfull(engines: &Engines, content: &ReplicaContent) -> Vec<OverfullCache> {
    let served = engines.served();
    let directory = content.directory();

    let mut found = Vec::new();
    for known in directory.publishers() {
        let Some(status) = &known.status else {
            continue;
        };
        let size = served
            .cache_sizes
            .of(known.name.endpoint.address(), &status.model);
        let phase = known.learning.map(|learning| learning.phase);

        for medium in Medium::ALL {
            let reported_size = blocks_that_fit(size, medium, known);
            let Some(excess) = known.fill.excess(medium, reported_size) else {
                continue;
            };

            found.push(OverfullCache {
                sweep: Sweep {
                    publisher: known.name_in_store(),
                    medium,
                    above: excess.limit(),
                },
                incarnation: status.cursor.incarnation,
                excess,
                reported_size,
                is_checking: matches!(phase, Some(LearningPhase::Checking { .. })),
            });
        }
    }

    found.truncate(SWEEPS_AT_ONCE_MAX);
    found
}

/// `None` if the engine does not tell.
fn blocks_that_fit(size: CacheSize, medium: Medium, known: &KnownPublisher) -> Option<u64> {
    let in_blocks = |tokens: u32| {
        let sizes = known.spaces.iter().map(|space| space.block_size);
        tokens_in_blocks(tokens, sizes).unwrap_or(0)
    };

    // A tier's tokens do not tell how many blocks a hybrid model's groups have there.
    let status = known.status.as_ref()?;
    let is_hybrid = status.markers[medium as usize] > 0;

    let blocks = match medium {
        Medium::Gpu if size.gpu_tokens > 0 => in_blocks(size.gpu_tokens).max(size.gpu_blocks),
        Medium::Cpu if !is_hybrid => in_blocks(size.cpu_tokens),
        _ => 0,
    };
    (blocks > 0).then_some(blocks.into())
}
