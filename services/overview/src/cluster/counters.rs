//! Brings the engines' counters of requests and tokens from the pickers to every scorer.
//!
//! One picker of a pool scrapes each engine, and publishes its counters as they stand. A scorer takes
//! the differences itself, so an engine counts once however many pickers name it, and a status that is
//! lost or repeated changes no sum.
//!
//! Ingestors publish the counters of their pools too. They count for the engines that no picker scrapes.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use common_live::{LiveViewHub, LiveViewMember, StatusSections};
use pool_monitor::{Engine, Engines};
use scorer_analytics::{EngineCounterIncrease, PromptTokenCounts};
use scorer_server::{CacheCounters, EngineCacheCounterSample, Scorer, SilenceCheck};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::picker::PickerStatusSources;
use super::rate_limiter::STATUS_INTERVAL;

/// The sections of a process's status. Each is a [`ScrapedCounters`].
const PICKER_SECTION: &str = "counters";
const INGESTOR_SECTION: &str = "ingestor_counters";

const SILENCE_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// An older sample is not compared with events.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(5);

/// A stream of the live view ends before a status takes this long.
const TRANSIT_TIME_MAX: Duration = Duration::from_secs(2);

/// What the readings of a large pool may cost. An engine takes about 120 bytes.
const SENT_BYTES_PER_S: f64 = 8_192.0;

/// An engine is forgotten once no reading has been accepted for this long.
const READING_TTL_S: u64 = 60;

/// An engine counts as a decode engine for this long after it has got a prompt by KV transfer.
const DECODE_TTL_S: u64 = 3_600;

const ENGINES_MAX: usize = 16_384;

/// No engine gains so much between two readings. The address has led to another engine.
const GAIN_MAX: u64 = 100_000_000;

/// The counters that one process has scraped itself.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ScrapedCounters {
    /// `epp.policy.prefill_rate`; 0 from an ingestor.
    pub(crate) prefill_rate: u32,
    cluster: Option<String>,
    /// The pause until the process sends its next readings.
    #[serde(skip)]
    pause: Duration,
    engines: Vec<EngineCounterSample>,
}

/// The names are short, because a large pool repeats them a thousand times.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct EngineCounterSample {
    #[serde(rename = "a")]
    address: SocketAddr,
    #[serde(rename = "m")]
    model: String,
    #[serde(rename = "h")]
    counts_hits: bool,
    #[serde(rename = "c")]
    counters: Counters,
    /// `None` if the engine's silence cannot be checked.
    #[serde(rename = "k", skip_serializing_if = "Option::is_none")]
    caching: Option<CachingFigures>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct CachingFigures {
    #[serde(rename = "p")]
    prompts: u64,
    #[serde(rename = "h")]
    local_hit_tokens: u64,
    #[serde(rename = "r")]
    ranks: u32,
    #[serde(rename = "b")]
    block_size: u32,
}

/// Requests, the sum of their TTFTs in milliseconds, prompt tokens and cached tokens.
type Counters = [u64; 4];

/// The process that has made some readings: `None` for this process, or else its id in the live view.
pub(crate) type Reader = Option<u64>;

impl ScrapedCounters {
    pub(crate) fn of(pool: &PickerStatusSources) -> Self {
        let cluster = pool.admin.decider.settings().cluster.clone();
        Self {
            prefill_rate: pool.prefill_rate,
            ..Self::of_engines(&pool.admin.engines, cluster)
        }
    }

    fn of_engines(pool: &Engines, cluster: Option<String>) -> Self {
        let descriptions = pool.descriptions();
        let decode_engines: HashSet<_> = descriptions
            .borrow()
            .iter()
            .filter(|engine| engine.only_decodes)
            .map(|engine| engine.location.address)
            .collect();

        let snapshot = pool.current();
        let mut engines: Vec<_> = snapshot
            .all()
            .filter_map(|engine| {
                EngineCounterSample::of(engine, decode_engines.contains(&engine.id.address))
            })
            .collect();
        engines.sort_by_key(|reading| reading.address);

        Self {
            prefill_rate: 0,
            cluster,
            pause: Duration::ZERO,
            engines,
        }
    }

    /// Adds the readings of the pickers that report to a scorer, and the ingestors' of all other engines.
    pub(crate) fn add_reported(hub: &LiveViewHub, readings: &mut Vec<(Reader, Self)>) {
        readings.extend(Self::in_section(hub, PICKER_SECTION));

        let of_pickers = readings.iter().flat_map(|(_, readings)| &readings.engines);
        let scraped: HashSet<_> = of_pickers.map(|reading| reading.address).collect();
        for (reader, mut of_ingestor) in Self::in_section(hub, INGESTOR_SECTION) {
            let engines = &mut of_ingestor.engines;
            engines.retain(|reading| !scraped.contains(&reading.address));
            readings.push((reader, of_ingestor));
        }
    }

    fn in_section(hub: &LiveViewHub, section: &str) -> Vec<(Reader, Self)> {
        let processes = hub.processes().into_iter();
        processes
            .filter(|process| process.departure.is_none())
            .filter_map(|process| {
                let encoded = process.status.get(section)?;
                let mut readings: Self = serde_json::from_slice(encoded).ok()?;
                readings.pause = pause_after(encoded);
                Some((Some(process.id), readings))
            })
            .collect()
    }

    fn of_caches(&self) -> impl Iterator<Item = EngineCacheCounterSample> {
        self.engines.iter().take(ENGINES_MAX).filter_map(|reading| {
            let caching = reading.caching?;
            let [_, _, prompt_tokens, cached_tokens] = reading.counters;
            Some(EngineCacheCounterSample {
                cluster: self.cluster.clone(),
                address: reading.address,
                ranks: caching.ranks as usize,
                block_size: caching.block_size,
                age_max: SAMPLE_AGE_MAX + self.pause + TRANSIT_TIME_MAX,
                counters: CacheCounters {
                    prompts: caching.prompts,
                    computed_tokens: prompt_tokens.saturating_sub(cached_tokens),
                    hit_tokens: caching.local_hit_tokens,
                },
            })
        })
    }
}

impl EngineCounterSample {
    fn of(engine: &Engine, only_decodes: bool) -> Option<Self> {
        if engine.peer().is_some() || engine.is_several_engines() {
            return None;
        }
        let sample = engine.load()?;
        let served = sample.served?;
        let caching = served
            .caching
            .filter(|_| !only_decodes && sample.sampled_at.elapsed() <= SAMPLE_AGE_MAX)
            .map(|caching| CachingFigures {
                prompts: caching.prompts as u64,
                local_hit_tokens: caching.local_hit_tokens as u64,
                ranks: sample.rank_count(),
                block_size: caching.block_size,
            });

        let models = engine.models();
        let base_model = models.as_ref().and_then(|list| list.base_models().next());
        let counters = [
            served.requests,
            served.first_token_seconds * 1000.0,
            served.prompt_tokens,
            served.cached_tokens,
        ];

        Some(Self {
            address: engine.id.address,
            model: base_model.map(|model| model.id.clone()).unwrap_or_default(),
            counts_hits: served.counts_hits && !only_decodes,
            counters: counters.map(|value| value as u64),
            caching,
        })
    }
}

/// A picker's side. Never returns.
pub(crate) async fn publish_counters(pool: &PickerStatusSources, member: &LiveViewMember) {
    publish(member, PICKER_SECTION, || ScrapedCounters::of(pool)).await;
}

/// An ingestor's side. Never returns.
pub(crate) async fn publish_ingestor_counters(
    pool: &Engines,
    cluster: &str,
    member: &LiveViewMember,
) {
    let read = || ScrapedCounters::of_engines(pool, Some(cluster.to_owned()));
    publish(member, INGESTOR_SECTION, read).await;
}

async fn publish(member: &LiveViewMember, section: &str, read: impl Fn() -> ScrapedCounters) {
    loop {
        let encoded = serde_json::to_vec(&read()).unwrap_or_default();
        let pause = pause_after(&encoded);

        member.set_status(StatusSections::from([(section.to_owned(), encoded.into())]));
        sleep(pause).await;
    }
}

fn pause_after(encoded: &[u8]) -> Duration {
    Duration::from_secs_f64(encoded.len() as f64 / SENT_BYTES_PER_S).max(STATUS_INTERVAL)
}

/// Has a scorer compare the counters from all processes with its index. Never returns.
pub(crate) async fn check_silences(scorer: &Scorer, own_pool: Option<&PickerStatusSources>) {
    let mut check = SilenceCheck::default();
    loop {
        sleep(SILENCE_CHECK_INTERVAL).await;

        let mut of_caches = Vec::new();
        if let Some(pool) = own_pool {
            of_caches.extend(ScrapedCounters::of(pool).of_caches());
        }
        for section in [PICKER_SECTION, INGESTOR_SECTION] {
            for (_, readings) in ScrapedCounters::in_section(scorer.hub(), section) {
                of_caches.extend(readings.of_caches());
            }
        }
        check.update(scorer.engines(), &of_caches);
    }
}

/// Turns the readings of all pickers into what each engine has gained. Times are seconds since the start
/// of the process.
#[derive(Debug, Default)]
pub(crate) struct CounterTracker {
    engines: BTreeMap<SocketAddr, LastEngineCounterSample>,
}

#[derive(Debug)]
struct LastEngineCounterSample {
    /// The last reading that was accepted.
    reading: EngineCounterSample,
    reader: Reader,
    accepted_at: u64,
    /// When the engine last got a prompt by KV transfer.
    decoded_at: Option<u64>,
}

impl CounterTracker {
    /// Has an entry for every engine that is known, also if it has gained nothing. An engine's first
    /// reading is only a baseline, because the engine may have run for weeks.
    pub(crate) fn gains(
        &mut self,
        now: u64,
        readings: &[(Reader, ScrapedCounters)],
    ) -> Vec<EngineCounterIncrease> {
        self.engines
            .retain(|_, engine| now < engine.accepted_at + READING_TTL_S);

        let mut gained = BTreeMap::new();
        for (address, (reader, reading)) in self.one_for_each_engine(readings) {
            if let Some(engine) = self.engines.get_mut(&address) {
                gained.insert(address, engine.advance(now, reader, reading));
            } else if self.engines.len() < ENGINES_MAX {
                let engine = LastEngineCounterSample {
                    reading: reading.clone(),
                    reader,
                    accepted_at: now,
                    decoded_at: None,
                };
                self.engines.insert(address, engine);
            }
        }

        let engines = self.engines.iter();
        engines
            .map(|(address, engine)| engine.gain(now, gained.remove(address).unwrap_or_default()))
            .collect()
    }

    /// An engine counts the tokens of a KV transfer as cached, although its prefill engine may have
    /// computed them.
    pub(crate) fn note_decode_engine(&mut self, now: u64, address: SocketAddr) {
        if let Some(engine) = self.engines.get_mut(&address) {
            engine.decoded_at = Some(now);
        }
    }

    /// Stays with an engine's reader, because only the readings of one picker are in order.
    fn one_for_each_engine<'a>(
        &self,
        readings: &'a [(Reader, ScrapedCounters)],
    ) -> BTreeMap<SocketAddr, (Reader, &'a EngineCounterSample)> {
        let mut chosen = BTreeMap::new();
        for (reader, readings) in readings {
            for reading in &readings.engines {
                let tracked = self.engines.get(&reading.address);
                let is_its_reader = tracked.is_some_and(|engine| engine.reader == *reader);
                if is_its_reader || !chosen.contains_key(&reading.address) {
                    chosen.insert(reading.address, (*reader, reading));
                }
            }
        }
        chosen
    }
}

impl LastEngineCounterSample {
    /// Takes a reading, and returns what the counters have gained.
    fn advance(&mut self, now: u64, reader: Reader, reading: &EngineCounterSample) -> Counters {
        let before = self.reading.counters;
        let after = reading.counters;
        let has_fallen = after
            .iter()
            .zip(before)
            .any(|(after, before)| *after < before);

        // Another picker's reading may just be older.
        if has_fallen && reader != self.reader {
            return Counters::default();
        }
        self.reading = reading.clone();
        self.reader = reader;
        self.accepted_at = now;

        // The counters of an engine that has restarted began at zero.
        let gained = if has_fallen {
            after
        } else {
            std::array::from_fn(|index| after[index] - before[index])
        };
        if gained.iter().any(|gain| *gain > GAIN_MAX) {
            return Counters::default();
        }
        gained
    }

    fn gain(&self, now: u64, gained: Counters) -> EngineCounterIncrease {
        let [requests, first_token_ms, prompt, cached] = gained;
        let decodes = self
            .decoded_at
            .is_some_and(|last| now < last + DECODE_TTL_S);

        EngineCounterIncrease {
            address: self.reading.address.to_string(),
            model: self.reading.model.clone(),
            counts_hits: self.reading.counts_hits && !self.reading.model.is_empty() && !decodes,
            requests,
            first_token_seconds: first_token_ms as f64 / 1000.0,
            tokens: PromptTokenCounts { prompt, cached },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENGINE: &str = "10.0.0.1:8000";

    /// The readings of one engine, each as its reader and its prompt tokens.
    fn readings(of_pickers: &[(u64, u64)]) -> Vec<(Reader, ScrapedCounters)> {
        let of_picker = |&(reader, prompt_tokens): &(u64, u64)| {
            let reading = EngineCounterSample {
                address: ENGINE.parse().unwrap(),
                model: "q".to_owned(),
                counts_hits: true,
                counters: [0, 0, prompt_tokens, 0],
                caching: None,
            };
            let readings = ScrapedCounters {
                prefill_rate: 1,
                cluster: None,
                pause: Duration::ZERO,
                engines: vec![reading],
            };
            (Some(reader), readings)
        };
        of_pickers.iter().map(of_picker).collect()
    }

    /// The prompt tokens gained at each step. Steps are `step_s` apart.
    fn gained(step_s: u64, steps: &[&[(u64, u64)]]) -> Vec<u64> {
        let mut tracker = CounterTracker::default();
        let gained_at = |(step, of_pickers): (u64, &&[(u64, u64)])| {
            let gains = tracker.gains(step * step_s, &readings(of_pickers));
            gains.iter().map(|gain| gain.tokens.prompt).sum()
        };
        (0..).zip(steps).map(gained_at).collect()
    }

    #[test]
    fn readings_without_cache_counters_check_no_silence() {
        let plain = r#"{"prefill_rate":1,"engines":[{"a":"10.0.0.1:80","m":"q","h":true,"c":[3,0,90,50]}]}"#;
        let of_caches = |text: &str| {
            let readings: ScrapedCounters = serde_json::from_str(text).unwrap();
            Vec::from_iter(readings.of_caches().map(|reading| reading.counters))
        };
        let expected = CacheCounters {
            prompts: 2,
            computed_tokens: 40,
            hit_tokens: 16,
        };

        assert!(of_caches(plain).is_empty());
        assert_eq!(
            of_caches(&plain.replace("50]", r#"50],"k":{"p":2,"h":16,"r":1,"b":16}"#)),
            [expected]
        );
    }

    #[test]
    fn engine_counters_count_once_across_pickers() {
        let steps: [&[_]; 6] = [
            &[(1, 9_000), (2, 8_990)],
            &[(2, 9_005), (1, 9_010)],
            &[(2, 9_005)],
            &[],
            &[(2, 9_030)],
            &[(1, 9_020), (2, 9_040)],
        ];
        assert_eq!(gained(1, &steps), [0, 10, 0, 0, 20, 10]);
    }

    #[test]
    fn restarted_engines_counters_count_from_zero() {
        let steps: [&[_]; 3] = [&[(1, 9_000)], &[(1, 7), (2, 9_000)], &[(1, 12)]];
        assert_eq!(gained(1, &steps), [0, 7, 5]);
    }

    #[test]
    fn engine_counters_get_a_new_baseline_when_engine_and_picker_restart() {
        let steps: [&[_]; 4] = [&[(1, 9_000)], &[(2, 7)], &[(2, 12)], &[(2, 20)]];
        assert_eq!(gained(READING_TTL_S / 2, &steps), [0, 0, 0, 8]);
    }

    #[test]
    fn implausible_counter_jump_is_not_counted_as_traffic() {
        let steps: [&[_]; 3] = [&[(1, 5)], &[(1, u64::MAX - 3)], &[(1, u64::MAX)]];
        assert_eq!(gained(1, &steps), [0, 0, 3]);
    }

    #[test]
    fn the_counters_of_a_decode_engine_show_no_hits() {
        let mut tracker = CounterTracker::default();
        let readings = readings(&[(1, 5)]);
        assert!(tracker.gains(0, &readings)[0].counts_hits);

        tracker.note_decode_engine(1, ENGINE.parse().unwrap());
        assert!(!tracker.gains(2, &readings)[0].counts_hits);
    }
}
