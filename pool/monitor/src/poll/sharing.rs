//! Metrics samples that the pickers of a pool share, so that an engine is scraped once however many
//! pickers there are.
//!
//! Every picker begins by scraping every engine. It stops when it gets a sample from a picker that
//! ranks before it for that engine, the *reader*, and begins again when samples are late. The rank
//! is a hash of picker and engine, so the work is spread evenly and nobody keeps a list of pickers.
//!
//! A shared sample does not show that this picker reaches the engine. Only its own queries and
//! requests do, and a picker whose last query failed takes no shared samples. [`reach`](super::reach)
//! makes sure that every picker has such queries.
//!
//! The reader also checks models and health. Another picker repeats that check when the results
//! differ, or when one of its requests fails or waits long. A picker believes only the engine itself
//! that it sleeps, wakes or has restarted, so such a sample makes the picker scrape at once.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::scrape::PAUSE_PER_SCRAPE_TIME;
use crate::metrics::RANKS_MAX;
use crate::{Engine, EngineMetricsSample, EnginesByHashKey};

/// Samples are late after this many intervals, and up to half of one more by the picker's rank.
const LATE_AFTER_INTERVALS: f64 = 3.0;

/// How often a picker checks an engine itself while the reader's checks agree with its own.
const OWN_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A request that waits this long for its first token may be cut off from its engine.
const LONG_WAIT: Duration = Duration::from_secs(2);

/// Further samples wait for the next batch.
const BATCH_BYTES_MAX: usize = 512 << 10;

/// One picker's end of the exchange.
pub struct SampleExchange {
    keys: EnginesByHashKey,
    picker: u64,
}

#[derive(Serialize, Deserialize)]
struct SharedSample {
    engine: u64,
    /// Since the scrape began.
    age_us: u64,
    /// [`ScrapeSharingState::checked`] of the reader.
    checked: Option<u64>,
    sample: EngineMetricsSample,
}

/// Who reads one engine.
#[derive(Debug, Default)]
pub(crate) struct ScrapeSharingState {
    /// This picker's last sample, until it is sent.
    pub(crate) unsent: Option<Arc<EngineMetricsSample>>,
    /// Until then another picker reads the engine.
    covered_until: Option<Instant>,
    /// A hash of the models, the weights and the health that this picker's last check found.
    checked: Option<u64>,
    /// The reader's last check has found the same.
    reader_agrees: bool,
}

impl ScrapeSharingState {
    fn covered_until(&self, grace: Duration) -> Option<Instant> {
        let until = self.covered_until?.checked_add(grace);
        until.filter(|until| *until > Instant::now())
    }
}

impl SampleExchange {
    /// The version of the encoding. Only pickers with the same one may exchange batches.
    pub const FORMAT: u32 = 5;

    /// `picker` differs between all pickers.
    #[must_use]
    pub fn new(keys: EnginesByHashKey, picker: u64) -> Self {
        Self { keys, picker }
    }

    /// This picker's samples since the last batch.
    pub fn outgoing(&mut self) -> Vec<u8> {
        self.keys.refresh();

        // Every picker reads its peers itself, because it needs its own delay to them.
        let own_engines = self
            .keys
            .all()
            .filter(|(_, engine)| engine.peer().is_none());

        let mut batch = Vec::new();
        for (key, engine) in own_engines {
            if batch.len() >= BATCH_BYTES_MAX {
                break;
            }
            let mut sharing = engine.sharing.lock();
            let Some(sample) = sharing.unsent.take() else {
                continue;
            };

            let shared = SharedSample {
                engine: key,
                age_us: sample.sampled_at.elapsed().as_micros() as u64,
                checked: sharing.checked,
                sample: Arc::unwrap_or_clone(sample),
            };
            if postcard::to_extend(&shared, &mut batch).is_err() {
                batch.clear();
            }
        }
        batch
    }

    /// Takes the batch that another picker made at `sent_at`, as far as it can be decoded.
    pub fn incoming(&mut self, reader: u64, mut batch: &[u8], sent_at: Instant) {
        self.keys.refresh();

        while let Ok((mut shared, rest)) = postcard::take_from_bytes::<SharedSample>(batch) {
            batch = rest;
            if let Some(engine) = self.keys.engine(shared.engine)
                && engine.peer().is_none()
                && let Some(sampled_at) = sent_at.checked_sub(Duration::from_micros(shared.age_us))
                && shared.sample.ranks.len() <= RANKS_MAX
            {
                shared.sample.sampled_at = sampled_at;
                let own_rank = stable_hash(&(self.picker, shared.engine));
                let readers_rank = stable_hash(&(reader, shared.engine));
                engine.take_shared_sample(shared, own_rank, readers_rank);
            }
        }
    }
}

impl Engine {
    /// Takes a sample that this picker has read.
    pub fn sampled(&self, sample: EngineMetricsSample) {
        self.process.lock().shared_address.scraped(&sample);
        self.take_sample(sample, true);
        self.sharing.lock().unsent = self.last_load();
    }

    /// The picker with the lower rank reads the engine.
    fn take_shared_sample(&self, shared: SharedSample, own_rank: u64, readers_rank: u64) {
        if !self.observe(|health, _| health.reachability.is_heard()) {
            return;
        }
        let sampled_at = shared.sample.sampled_at;
        let late_at = sampled_at.checked_add(self.late_after(&shared, own_rank));
        let grace = self.grace();

        // The reader may know only the ranks in one node's metrics.
        let ranks = self.reported_ranks().unwrap_or_default();
        if !ranks.is_empty() && !shared.sample.rank_numbers().eq(ranks) {
            return;
        }

        // Only the engine itself is believed that it sleeps, wakes or has restarted.
        let life_cycle = |sample: &EngineMetricsSample| (sample.sleeps, sample.process_start_ms);
        let known = self
            .last_load()
            .map_or((false, None), |last| life_cycle(&last));
        let mut sharing = self.sharing.lock();
        if known != life_cycle(&shared.sample) {
            sharing.covered_until = None;
            return;
        }

        if readers_rank < own_rank || sharing.covered_until(grace).is_some() {
            sharing.covered_until = sharing.covered_until.max(late_at);
            let agrees = shared.checked.is_some() && shared.checked == sharing.checked;
            if sharing.reader_agrees && !agrees {
                self.check_soon();
            }
            sharing.reader_agrees = agrees;
        }
        drop(sharing);

        if self
            .last_load()
            .is_none_or(|last| last.sampled_at < sampled_at)
        {
            self.shared.scrapes_shared.fetch_add(1, Relaxed);
            self.take_sample(shared.sample, false);
        }
    }

    /// The age of a shared sample at which the next one is late.
    fn late_after(&self, shared: &SharedSample, own_rank: u64) -> Duration {
        let settings = &self.shared.settings;
        let intervals = LATE_AFTER_INTERVALS + 0.5 * own_rank as f64 / u64::MAX as f64;

        // The next scrape will take as long as this one, and follow a longer pause if that is long. A
        // slow engine must not get more readers.
        let scrape_time = Duration::from_micros(shared.age_us);
        let slow_pause = (PAUSE_PER_SCRAPE_TIME * scrape_time).saturating_add(settings.interval);
        let late_after = settings
            .interval
            .mul_f64(intervals)
            .max(slow_pause)
            .saturating_add(2 * scrape_time);
        late_after.min(settings.stale_after.saturating_sub(settings.timeout))
    }

    /// How much later the samples of a steady engine may come. [`LATE_AFTER_INTERVALS`] already allows
    /// for one interval of its reader's delay.
    fn grace(&self) -> Duration {
        let interval = self.shared.settings.interval;
        self.longest_delay().saturating_sub(interval)
    }

    /// Completes when no other picker reads the engine.
    pub(crate) async fn uncovered(&self) {
        let covered_until = |grace| self.sharing.lock().covered_until(grace);
        while let Some(until) = covered_until(self.grace()) {
            let left = until.saturating_duration_since(Instant::now());
            tokio::time::sleep(left.min(self.shared.settings.interval)).await;
        }
    }

    /// Notes what a check has found, for comparison with the checks of other pickers.
    pub(crate) fn note_check(&self) {
        let health = self.observe(|health, _| (health.is_unhealthy, health.is_paused));
        let list = self.models();
        let models: Vec<_> = list
            .iter()
            .flat_map(|list| list.iter().chain(list.alias()))
            .map(|model| (&model.id, &model.root, &model.parent, model.context))
            .collect();

        let mut checked = stable_hash(&(health, models));
        if let Some(weights) = &self.process.lock().reported_weights {
            checked ^= stable_hash(weights);
        }
        self.sharing.lock().checked = Some(checked);
    }

    /// Whether the reader's checks make one of this picker needless.
    pub(crate) fn is_checked_elsewhere(&self, own_check: Instant) -> bool {
        let grace = self.grace();
        let sharing = self.sharing.lock();
        let is_covered = sharing.reader_agrees && sharing.covered_until(grace).is_some();
        drop(sharing);

        let is_identified = self.process.lock().identified_at.is_some();
        is_covered
            && is_identified
            && own_check.elapsed() < OWN_CHECK_INTERVAL
            && self.observe(|health, now| {
                health.reachability.is_heard()
                    && health.tls_failure.is_none()
                    && health.progress.longest_wait(now) < LONG_WAIT
            })
    }
}

/// Pickers that hash differently share nothing, and each reads the engines itself.
fn stable_hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
