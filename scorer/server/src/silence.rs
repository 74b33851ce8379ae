//! Detects engines that cache blocks but publish no KV events, by reading their own metrics. An
//! open event socket proves nothing: SGLang has shipped caches that publish no event.
//!
//! While no rank of an engine sends a message, two things are evidence of unreported blocks:
//!
//! - The engine computes more of its prompts than their last blocks.
//! - It counts a cache hit, although the index lists no block of it and has missed no event.
//!
//! Counters and events arrive by different paths. So counting begins with a reading that is newer than the
//! last message, and evidence must outlast a lease, after which a heard engine's events have arrived.
//!
//! A verdict ends with the engine's restart, or with a turnover of its GPU cache without a further
//! silence: once its events have evicted as many blocks as the index lists. An engine evicts its oldest
//! blocks first, so the unreported ones are gone by then. Blocks that it evicted during the silence stay
//! listed until a sweep, as they do for a scorer that started after the silence.
//!
//! SGLang with a hybrid model cannot be checked once the index lists blocks of it. Nor can an engine
//! without a replay socket before its first message, but it is not `exact` until then.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use proto_model::{Cursor, Lease, Medium, Publisher, Trust};
use scorer_replica::KnownPublisher;
use tokio::time::Instant;

use crate::engines::{Engines, PublishersWithUnreportedBlocks, SilentPublisherIndexPosition};
use crate::upper_bound::UpperBoundScoreCheck;
use crate::view::IndexReadView;

/// An engine computes the last block of a cached prompt again, and with speculative decoding one more.
const RECOMPUTED_BLOCKS: u64 = 2;

/// The least block size that is assumed before an event has told it. Metrics may lack it, and context
/// parallelism multiplies it.
const ASSUMED_BLOCK_SIZE: u32 = 128;

/// Less may be a few requests that were aborted, or that bypassed the cache.
const PROMPTS_MIN: u64 = 4;
const TOKENS_MIN: u64 = 512;

/// A silence that lasts for so many further prompts hides evictions too.
const EVICTING_PROMPTS_MIN: u64 = 16;

/// Scrapes of a busy engine can fail, and that must not begin its check anew.
const READING_GAP_MAX: Duration = Duration::from_secs(60);

/// One reading of an engine's counters.
#[derive(Debug, Clone)]
pub struct EngineCacheCounterSample {
    /// `None` if the reader does not know it.
    pub cluster: Option<String>,
    pub address: SocketAddr,
    pub ranks: usize,
    /// 0 if the metrics do not tell it.
    pub block_size: u32,
    /// The reading is no older than this.
    pub age_max: Duration,
    pub counters: CacheCounters,
}

/// Of all ranks, since the engine's start. Later readings sort last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CacheCounters {
    pub prompts: u64,
    /// The prompts' tokens that came from no cache.
    pub computed_tokens: u64,
    /// Those that came from the engine's own prefix cache.
    pub hit_tokens: u64,
}

/// Lowers the trust in engines that cache without publishing.
#[derive(Debug, Default)]
pub struct SilenceCheck {
    /// By the engine's first rank.
    silences: HashMap<Arc<Publisher>, SilentPeriod>,
    /// For each rank of an engine with unreported blocks.
    verdicts: HashMap<Arc<Publisher>, UnreportedBlocksVerdict>,
}

#[derive(Debug, Clone, Copy)]
struct UnreportedBlocksVerdict {
    index: SilentPublisherIndexPosition,
    evidence: UnreportedBlocksEvidence,
    /// The lowest count of evicted GPU blocks since the silence.
    evicted_before: Option<u64>,
}

/// The first reading that has shown unreported blocks.
#[derive(Debug, Clone, Copy)]
struct UnreportedBlocksEvidence {
    read_at: Instant,
    prompts: u64,
}

/// What the index has of one engine.
#[derive(Debug, Default, PartialEq)]
struct IndexedEngine {
    ranks: Vec<(Arc<Publisher>, Cursor)>,
    has_blocks: bool,
    /// `None` if the engine also computes listed blocks again.
    block_size: Option<u32>,
}

/// A time in which an engine sends no message.
#[derive(Debug)]
struct SilentPeriod {
    engine: IndexedEngine,
    began_at: Instant,
    read_at: Instant,
    baseline: Option<CacheCounters>,
    evidence: Option<UnreportedBlocksEvidence>,
}

impl SilenceCheck {
    /// Must be called every few seconds, with the newest readings of all processes.
    pub fn update(&mut self, engines: &Engines, readings: &[EngineCacheCounterSample]) {
        let view = IndexReadView::of(&engines.replicas);
        self.silences
            .retain(|_, silence| silence.read_at.elapsed() < READING_GAP_MAX);

        for (name, (engine, reading)) in newest_readings(engines, &view, readings) {
            let ongoing = self
                .silences
                .remove(&name)
                .filter(|silence| silence.engine == engine);
            let mut silence = ongoing.unwrap_or_else(|| SilentPeriod::begin(engine));
            silence.note(reading);

            self.judge(&silence, reading);
            self.silences.insert(name, silence);
        }

        self.verdicts.retain(|name, verdict| {
            let directories = view.directories();
            let known = directories.iter().find_map(|directory| {
                let first = directory.publishers_from(Some(name.as_ref())).next();
                first.filter(|known| known.name == *name)
            });
            known.is_some_and(|known| verdict.still_holds(known))
        });
        let cursors = self
            .verdicts
            .iter()
            .map(|(name, verdict)| (Arc::clone(name), verdict.index));
        engines.set_unreported_blocks(PublishersWithUnreportedBlocks(cursors.collect()));
    }

    fn judge(&mut self, silence: &SilentPeriod, reading: &EngineCacheCounterSample) {
        // The reading's age is added, because it may be of a process that has ended since.
        let proven = silence
            .evidence
            .filter(|evidence| evidence.read_at.elapsed() > Lease::DURATION + reading.age_max);

        for (name, cursor) in &silence.engine.ranks {
            let before = self.verdicts.get(name).copied();

            if let Some(evidence) = proven {
                if before.is_none_or(|verdict| verdict.index.cursor != *cursor) {
                    tracing::warn!(
                        publisher = %name,
                        "the engine's counters show caching that no KV event has reported"
                    );
                }
                let verdict = UnreportedBlocksVerdict {
                    index: SilentPublisherIndexPosition {
                        cursor: *cursor,
                        has_missed_evictions: silence.engine.has_blocks
                            && reading.counters.prompts >= evidence.prompts + EVICTING_PROMPTS_MIN,
                    },
                    evidence,
                    evicted_before: None,
                };
                self.verdicts.insert(Arc::clone(name), verdict);
            } else if before.is_some_and(|verdict| verdict.evidence.predates_restart(reading)) {
                // The restart of an engine without any message begins no incarnation.
                self.verdicts.remove(name);
            }
        }
    }
}

impl UnreportedBlocksVerdict {
    fn still_holds(&mut self, known: &KnownPublisher) -> bool {
        let incarnation = known
            .status
            .as_ref()
            .map(|status| status.cursor.incarnation);
        if incarnation != Some(self.index.cursor.incarnation) {
            return false;
        }

        // The count begins anew when the scorer loads a snapshot.
        let evicted = known.fill.evicted(Medium::Gpu);
        let before = self.evicted_before.unwrap_or(evicted).min(evicted);
        self.evicted_before = Some(before);

        let turnover = known.fill.listed(Medium::Gpu).max(1);
        evicted - before < turnover
    }
}

impl UnreportedBlocksEvidence {
    fn predates_restart(&self, reading: &EngineCacheCounterSample) -> bool {
        reading.counters.prompts < self.prompts
    }
}

impl SilentPeriod {
    fn begin(engine: IndexedEngine) -> Self {
        let is_from_start =
            engine.is_exactly_empty() && engine.ranks.iter().all(|(_, cursor)| cursor.next == 0);
        Self {
            engine,
            began_at: Instant::now(),
            read_at: Instant::now(),
            baseline: is_from_start.then(CacheCounters::default),
            evidence: None,
        }
    }

    fn note(&mut self, reading: &EngineCacheCounterSample) {
        self.read_at = Instant::now();
        let counters = reading.counters;
        let Some(baseline) = self.baseline else {
            self.baseline = (self.began_at.elapsed() > reading.age_max).then_some(counters);
            return;
        };

        let prompts = counters.prompts.saturating_sub(baseline.prompts);
        let computed_tokens = counters
            .computed_tokens
            .saturating_sub(baseline.computed_tokens);
        let new_tokens = self.engine.tokens_in_new_blocks(prompts, computed_tokens);

        // Hours of short prompts must not excuse the long ones after them.
        if new_tokens == 0 {
            self.baseline = Some(counters);
        }

        let has_impossible_hit =
            counters.hit_tokens > baseline.hit_tokens && self.engine.is_exactly_empty();
        let shows_blocks =
            has_impossible_hit || (prompts >= PROMPTS_MIN && new_tokens >= TOKENS_MIN);

        self.evidence
            .take_if(|evidence| evidence.predates_restart(reading));
        if shows_blocks && self.evidence.is_none() {
            self.evidence = Some(UnreportedBlocksEvidence {
                read_at: self.read_at,
                prompts: counters.prompts,
            });
        }
    }
}

impl IndexedEngine {
    /// `None` unless the reading is of exactly one engine, all of whose ranks are heard.
    fn find(
        engines: &Engines,
        view: &IndexReadView,
        reading: &EngineCacheCounterSample,
        is_alone_on_host: bool,
    ) -> Option<Self> {
        let address = reading.address.to_string();
        let mut engine = Self::default();
        let mut model = String::new();

        for content in view.contents() {
            let mut holders = Vec::new();
            let directory = content.directory();
            for known in directory.at_address(&address) {
                let is_named = is_alone_on_host || known.name.endpoint.address() == address;
                if is_named
                    && is_in_cluster(known, reading)
                    && let Some(status) = &known.status
                {
                    if directory.unheard_ms(known.slot, Instant::now()) > 0 {
                        return None;
                    }

                    holders.extend(known.holder);
                    let block_sizes = known.spaces.iter().map(|space| space.block_size);
                    engine.has_blocks |= status.parked > 0;
                    engine.block_size = engine.block_size.max(block_sizes.max());
                    engine.ranks.push((Arc::clone(&known.name), status.cursor));
                    model.clone_from(&status.model);
                }
            }

            // Queries would queue behind the directory's lock while this waits for the index.
            drop(directory);
            let mut held = holders
                .iter()
                .flat_map(|holder| content.index().held_by(*holder));
            engine.has_blocks |= held.any(|blocks| blocks > 0);
        }

        let assumed = reading.block_size.saturating_mul(4).max(ASSUMED_BLOCK_SIZE);
        engine.block_size.get_or_insert(assumed);
        if UpperBoundScoreCheck::of(engines, &model)
            .is_some_and(|bounds| bounds.applies_to(&address))
        {
            engine.block_size = None;
        }

        let (first, others) = engine.ranks.split_first()?;
        let is_one_engine = others
            .iter()
            .all(|(name, _)| name.endpoint == first.0.endpoint);
        (is_one_engine && engine.ranks.len() >= reading.ranks).then_some(engine)
    }

    /// A lower bound.
    fn tokens_in_new_blocks(&self, prompts: u64, computed_tokens: u64) -> u64 {
        self.block_size.map_or(0, |block_size| {
            let ends = prompts.saturating_mul(RECOMPUTED_BLOCKS * u64::from(block_size));
            computed_tokens.saturating_sub(ends)
        })
    }

    fn is_exactly_empty(&self) -> bool {
        !self.has_blocks
            && self
                .ranks
                .iter()
                .all(|(_, cursor)| cursor.trust == Trust::Exact)
    }
}

/// One for each engine that can be checked, by its first rank.
fn newest_readings<'a>(
    engines: &Engines,
    view: &IndexReadView,
    readings: &'a [EngineCacheCounterSample],
) -> HashMap<Arc<Publisher>, (IndexedEngine, &'a EngineCacheCounterSample)> {
    // Events may name an engine without its port.
    let mut only_ports = HashMap::<IpAddr, Option<u16>>::new();
    for EngineCacheCounterSample { address, .. } in readings {
        let port = address.port();
        only_ports
            .entry(address.ip())
            .or_insert(Some(port))
            .take_if(|only| *only != port);
    }

    let mut oldest_first = Vec::from_iter(readings);
    oldest_first.sort_by_key(|reading| reading.counters);
    oldest_first
        .into_iter()
        .filter_map(|reading| {
            let is_alone_on_host = only_ports[&reading.address.ip()].is_some();
            let engine = IndexedEngine::find(engines, view, reading, is_alone_on_host)?;
            Some((Arc::clone(&engine.ranks[0].0), (engine, reading)))
        })
        .collect()
}

fn is_in_cluster(known: &KnownPublisher, reading: &EngineCacheCounterSample) -> bool {
    let cluster = reading.cluster.as_deref();
    cluster.is_none_or(|cluster| cluster == known.name.endpoint.cluster())
}
