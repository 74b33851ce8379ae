//! Reads an engine's load from its metrics in Prometheus text.
//!
//! vLLM's text has 76 kB and is read five times a second, so only the few lines that matter are
//! parsed. Most others cost one comparison, because the series of a metric follow each other.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use common_engine::{ConnectorsSeenInMetrics, EngineKind, MetricNames, is_hybrid_cache_metric};
use pool_load::{Counters, Load};
use tokio::time::Instant;

use super::capacity::Capacity;
use super::series::{labels, number};
use super::served::ServedTotalsAccumulator;
use super::{EngineMetricsSample, RANKS_MAX, ScrapeError, without_old_adapter_series};

/// Cache usage may be slightly above 1. Anything beyond this is not a fraction.
const USAGE_MAX: f64 = 1.5;

/// The most series of one metric that are told apart by other labels than their GPU's.
const GPU_SERIES_MAX: usize = 16 * RANKS_MAX;

/// A longer text is shortened first, which is faster than parsing the labels of all its adapters.
const PARSED_WHOLE_BYTES_MAX: usize = 1 << 20;

/// Prometheus clients export this metric, except in multi-process mode.
const PROCESS_START: &[u8] = b"process_start_time_seconds ";

/// Parses the metrics of an engine that was scraped at `sampled_at`. The first known name tells the
/// kind of engine.
pub(crate) fn read(text: &[u8], sampled_at: Instant) -> Result<EngineMetricsSample, ScrapeError> {
    let shortened = (text.len() > PARSED_WHOLE_BYTES_MAX).then(|| without_old_adapter_series(text));
    let text = shortened.as_deref().unwrap_or(text);

    let mut kinds: Vec<_> = EngineKind::KNOWN
        .into_iter()
        .filter_map(EngineKindMetrics::new)
        .collect();
    let mut process_start_ms = None;
    let mut connectors = ConnectorsSeenInMetrics::default();
    let mut shows_hybrid_cache = false;

    // The name and the brace of the last metric that did not matter.
    let mut ignored_prefix = &b"#"[..];
    for line in lines(text) {
        if line.starts_with(ignored_prefix) || line.starts_with(b"#") {
            continue;
        }
        if let Some(seconds) = line.strip_prefix(PROCESS_START) {
            process_start_ms = number(seconds).map(|seconds: f64| (seconds * 1e3) as u64);
            continue;
        }

        let name_end = memchr::memchr3(b'{', b' ', b'\t', line);
        let (name, rest) = line.split_at(name_end.unwrap_or(line.len()));
        connectors.add(name);
        shows_hybrid_cache |= is_hybrid_cache_metric(name) && is_positive(rest);

        let matters = kinds.iter_mut().find_map(|kind| kind.add(name, rest));
        if matters != Some(true) && rest.starts_with(b"{") {
            ignored_prefix = &line[..=name.len()];
        }
    }

    kinds
        .iter_mut()
        .for_each(EngineKindMetrics::fill_in_if_unused);

    // Without any load, the error names the missing metric as the engine's kind does.
    let kind = kinds
        .iter()
        .find(|kind| kind.has_load())
        .or_else(|| kinds.iter().find(|kind| kind.has_series))
        .unwrap_or(&kinds[0]);
    Ok(EngineMetricsSample {
        process_start_ms,
        sampled_at,
        connector: connectors.connector(),
        has_kv_store: connectors.has_store,
        has_lmcache: connectors.has_lmcache,
        shows_hybrid_cache,
        ..kind.sample()?
    })
}

/// `series` is a line without its metric's name.
fn is_positive(series: &[u8]) -> bool {
    let value = labels(series, |_, _| ()).and_then(number::<f64>);
    value.is_some_and(|value| value > 0.0)
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let ends = memchr::memchr_iter(b'\n', text).chain([text.len()]);
    let mut start = 0;
    ends.map(move |end| {
        let line = &text[start..end];
        start = end + 1;
        line.trim_ascii()
    })
}

/// The metrics that a text has under the names of one kind of engine.
struct EngineKindMetrics {
    kind: EngineKind,
    names: &'static MetricNames,
    /// Any series has the kind's prefix.
    has_series: bool,
    waiting: MetricByRank,
    running: MetricByRank,
    usage: MetricByRank,
    /// The usage under the name that older releases of the engine give it.
    older_usage: MetricByRank,
    /// Output tokens, without the first of each request, and without `accepted_drafts`.
    tokens: MetricByRank,
    /// With speculative decoding, vLLM counts a step's tokens as one, and the further ones here.
    accepted_drafts: MetricByRank,
    token_seconds: MetricByRank,
    finished_requests: MetricByRank,
    /// vLLM has a series for each sleep state, of which only `awake` is read.
    awake: MetricByRank,
    /// SGLang's size of each rank's KV cache.
    kv_tokens: MetricByRank,
    /// vLLM's count of the tokens that connectors have brought.
    external_hits: MetricByRank,
    /// Counters that grow while the engine computes.
    work: Vec<MetricByRank>,
    /// Further queues, whose requests count as waiting.
    queues: Vec<MetricByRank>,
    /// The waiting requests that wait for something else than this engine's capacity.
    deferred: [MetricByRank; 3],
    prefill: PrefillMetrics,
    capacity: Capacity,
    served: ServedTotalsAccumulator,
}

/// The prompts that an engine has timed, as in [`Counters`].
struct PrefillMetrics {
    count: MetricByRank,
    seconds: MetricByRank,
    computed_tokens: MetricByRank,
    /// Their sum counts.
    prompt_tokens: Vec<MetricByRank>,
}

impl PrefillMetrics {
    fn of(kind: EngineKind) -> Self {
        if kind != EngineKind::Sglang {
            return Self {
                count: MetricByRank::named("request_prefill_time_seconds_count"),
                seconds: MetricByRank::named("request_prefill_time_seconds_sum"),
                computed_tokens: MetricByRank::named("request_prefill_kv_computed_tokens_sum"),
                prompt_tokens: vec![MetricByRank::named("request_prompt_tokens_sum")],
            };
        }

        let stage = |name| MetricByRank::named(name).only("stage", "prefill_forward");
        let tokens = |mode| MetricByRank::named("realtime_tokens_total").only("mode", mode);
        Self {
            count: stage("per_stage_req_latency_seconds_count"),
            seconds: stage("per_stage_req_latency_seconds_sum"),
            computed_tokens: tokens("prefill_compute"),
            prompt_tokens: vec![tokens("prefill_compute"), tokens("prefill_cache")],
        }
    }
}

impl EngineKindMetrics {
    /// `None` for a kind without metrics.
    fn new(kind: EngineKind) -> Option<Self> {
        let names = kind.traits().metrics.as_ref()?;
        let [usage, older_usage] = names.usage.map(MetricByRank::named);

        Some(Self {
            kind,
            names,
            has_series: false,
            waiting: MetricByRank::named(names.waiting),
            running: MetricByRank::named(names.running),
            usage,
            older_usage,
            tokens: MetricByRank::named("inter_token_latency_seconds_count"),
            accepted_drafts: MetricByRank::named("spec_decode_num_accepted_tokens_total"),
            token_seconds: MetricByRank::named("inter_token_latency_seconds_sum"),
            finished_requests: MetricByRank::named("e2e_request_latency_seconds_count"),
            awake: MetricByRank::named("engine_sleep_state"),
            kv_tokens: MetricByRank::named("max_total_num_tokens"),
            external_hits: MetricByRank::named("external_prefix_cache_hits_total"),
            work: names
                .work
                .iter()
                .copied()
                .map(MetricByRank::named)
                .collect(),
            queues: names
                .also_waiting
                .iter()
                .copied()
                .map(MetricByRank::named)
                .collect(),
            deferred: [
                MetricByRank::named("num_requests_waiting_by_reason").only("reason", "deferred"),
                // SGLang's requests that wait for the other engine of their pair.
                MetricByRank::named("num_decode_transfer_queue_reqs"),
                MetricByRank::named("num_prefill_bootstrap_queue_reqs"),
            ],
            prefill: PrefillMetrics::of(kind),
            capacity: Capacity::default(),
            served: ServedTotalsAccumulator::default(),
        })
    }

    /// Reads one series, and returns whether its metric matters. `None` if it is another kind's.
    fn add(&mut self, name: &[u8], rest: &[u8]) -> Option<bool> {
        let name = name.strip_prefix(self.names.prefix.as_bytes())?;
        self.has_series = true;

        // A metric may matter to several readers.
        let mut matters = false;
        for metric in self.metrics().filter(|metric| metric.has_name(name)) {
            metric.add(rest);
            matters = true;
        }
        matters |= self.capacity.add(name, rest);
        matters |= self.served.add(self.names, name, rest);
        Some(matters)
    }

    fn metrics(&mut self) -> impl Iterator<Item = &mut MetricByRank> {
        let single = [
            &mut self.waiting,
            &mut self.running,
            &mut self.usage,
            &mut self.older_usage,
            &mut self.tokens,
            &mut self.accepted_drafts,
            &mut self.token_seconds,
            &mut self.finished_requests,
            &mut self.awake,
            &mut self.kv_tokens,
            &mut self.external_hits,
        ];
        single
            .into_iter()
            .chain(&mut self.work)
            .chain(&mut self.queues)
            .chain(&mut self.deferred)
            .chain([
                &mut self.prefill.count,
                &mut self.prefill.seconds,
                &mut self.prefill.computed_tokens,
            ])
            .chain(&mut self.prefill.prompt_tokens)
    }

    fn has_load(&self) -> bool {
        self.waiting.is_present() || self.running.is_present() || self.usage.is_present()
    }

    /// SGLang 1.0.1 lists its cache's size from its start, but its queues only after its first batch
    /// or 30 s. Until then they are empty.
    fn fill_in_if_unused(&mut self) {
        if self.has_load() || self.finished_requests.is_present() {
            return;
        }

        for rank in self.kv_tokens.by_rank.keys() {
            self.waiting.by_rank.insert(*rank, 0.0);
            self.running.by_rank.insert(*rank, 0.0);
        }
    }

    fn sample(&self) -> Result<EngineMetricsSample, ScrapeError> {
        let load = self.whole_load()?;
        let rank_kv_tokens = (self.all_kv_tokens() / self.rank_count()) as u32;
        let mut ranks = Vec::new();
        for rank in self.running.by_rank.keys().flatten() {
            let rank_load = Load {
                kv_tokens: rank_kv_tokens,
                tier_tokens: self.capacity.tier_tokens_of(*rank),
                reply_tokens: load.reply_tokens,
                ..self.rank_load(*rank)
            };
            ranks.push((*rank, rank_load));
        }

        let has_counter =
            self.tokens.is_present() || self.work.iter().any(MetricByRank::is_present);
        let external_hits = &self.external_hits;
        Ok(EngineMetricsSample {
            ranks,
            gpu_blocks: self.capacity.blocks as u32,
            adapters: self.capacity.adapters.clone(),
            served: self.served.served(self.kind, self.names, &self.capacity),
            kind: Some(self.kind),
            external_hit_tokens: external_hits
                .is_present()
                .then(|| external_hits.sum() as u64),
            sleeps: self.awake.is_present() && self.awake.sum() == 0.0,
            counts_tokens: self.names.counts_tokens && has_counter,
            work: self.work.iter().map(MetricByRank::sum).sum(),
            counters: self.counters(),
            ..EngineMetricsSample::of(load)
        })
    }

    fn counters(&self) -> Counters {
        // First tokens also count the requests that are aborted later.
        let first_tokens = self
            .served
            .served(self.kind, self.names, &self.capacity)
            .map_or(0.0, |served| served.requests);
        let begun_requests = if first_tokens == 0.0 && self.finished_requests.is_present() {
            self.finished_requests.sum() + self.running.sum()
        } else {
            first_tokens
        };

        Counters {
            output_tokens: self.output_tokens(),
            output_seconds: self.token_seconds.sum(),
            begun_requests,
            prefills: self.prefill.count.sum(),
            prefill_seconds: self.prefill.seconds.sum(),
            prompt_tokens: self
                .prefill
                .prompt_tokens
                .iter()
                .map(MetricByRank::sum)
                .sum(),
            computed_tokens: self.prefill.computed_tokens.sum(),
        }
    }

    fn output_tokens(&self) -> f64 {
        self.tokens.sum() + self.accepted_drafts.sum()
    }

    /// The load of all ranks together. The casts saturate.
    fn whole_load(&self) -> Result<Load, ScrapeError> {
        let in_queues: f64 = self.queues.iter().map(MetricByRank::sum).sum();
        let waiting = (self.checked_sum(&self.waiting)? + in_queues) as u32;
        let running = self.checked_sum(&self.running)? as u32;
        let deferred: f64 = self.deferred.iter().map(MetricByRank::sum).sum();

        Ok(Load {
            waiting,
            deferred: waiting.min(deferred as u32),
            running,
            kv_usage: self.mean_usage()?.min(1.0),
            kv_tokens: self.all_kv_tokens() as u32,
            tier_tokens: self.capacity.tier_tokens(),
            reply_tokens: Load::mean_reply(
                self.output_tokens(),
                self.finished_requests.sum(),
                running,
            ),
            ..Load::default()
        })
    }

    /// The figures that the metrics give for each rank.
    fn rank_load(&self, rank: u32) -> Load {
        let queues = self.queues.iter().chain([&self.waiting]);
        let waiting: f64 = queues.map(|queue| queue.of_rank(rank)).sum();
        let deferred: f64 = self.deferred.iter().map(|queue| queue.of_rank(rank)).sum();

        Load {
            waiting: waiting as u32,
            deferred: waiting.min(deferred) as u32,
            running: self.running.of_rank(rank) as u32,
            kv_usage: self.usage().of_rank(rank).min(1.0),
            ..Load::default()
        }
    }

    fn usage(&self) -> &MetricByRank {
        if self.usage.is_present() {
            &self.usage
        } else {
            &self.older_usage
        }
    }

    /// All ranks have caches of the same size, so the mean is the overall usage.
    fn mean_usage(&self) -> Result<f64, ScrapeError> {
        let usage = self.usage();
        if !usage.is_present() {
            // The queue lengths are useful even without cache usage.
            return Ok(0.0);
        }

        let mean = self.checked_sum(usage)? / usage.by_rank.len() as f64;
        if mean > USAGE_MAX {
            let metric = self.full_name(usage);
            return Err(ScrapeError::Value { metric });
        }
        Ok(mean)
    }

    fn all_kv_tokens(&self) -> f64 {
        let from_labels = self.capacity.kv_tokens(self.rank_count());
        self.kv_tokens.sum().max(from_labels)
    }

    fn rank_count(&self) -> f64 {
        self.running.by_rank.len() as f64
    }

    fn checked_sum(&self, metric: &MetricByRank) -> Result<f64, ScrapeError> {
        if !metric.is_present() {
            let metric = self.full_name(metric);
            return Err(ScrapeError::Missing { metric });
        }

        let sum = metric.sum();
        if metric.is_invalid || !sum.is_finite() {
            let metric = self.full_name(metric);
            return Err(ScrapeError::Value { metric });
        }
        Ok(sum)
    }

    fn full_name(&self, metric: &MetricByRank) -> String {
        format!("{}{}", self.names.prefix, metric.name)
    }
}

/// One metric, by data-parallel rank: the maximum over a rank's GPUs, which each report the same
/// requests, and the sum over all other labels.
struct MetricByRank {
    /// Without the kind's prefix.
    name: &'static str,
    /// Only the series with this label and value count.
    only: Option<(&'static [u8], &'static [u8])>,
    by_rank: BTreeMap<Option<u32>, f64>,
    /// The maximum so far of the series that differ only in their GPU, by a hash of their other labels.
    over_gpus: BTreeMap<u64, f64>,
    is_invalid: bool,
}

impl MetricByRank {
    fn named(name: &'static str) -> Self {
        Self {
            name,
            only: None,
            by_rank: BTreeMap::new(),
            over_gpus: BTreeMap::new(),
            is_invalid: false,
        }
    }

    fn only(self, label: &'static str, value: &'static str) -> Self {
        Self {
            only: Some((label.as_bytes(), value.as_bytes())),
            ..self
        }
    }

    /// An empty name stands for a metric that this kind lacks.
    fn has_name(&self, name: &[u8]) -> bool {
        self.name.as_bytes() == name && !name.is_empty()
    }

    /// Adds the series whose labels and value `rest` holds.
    fn add(&mut self, rest: &[u8]) {
        let mut is_selected = self.only.is_none();
        let mut is_skipped = false;
        let mut is_of_one_gpu = false;
        let mut rank = None;
        let value = labels(rest, |name, value| match name {
            _ if self.only == Some((name, value)) => is_selected = true,
            // SGLang lists its queue once as a whole and again by priority.
            b"priority" => is_skipped |= !value.is_empty(),
            b"sleep_state" => is_skipped |= value != b"awake",
            // vLLM's name for the data-parallel rank, and SGLang's.
            b"engine" | b"dp_rank" => rank = number(value),
            name => is_of_one_gpu |= names_gpu(name),
        });
        let is_full = self.by_rank.len() > RANKS_MAX || self.over_gpus.len() > GPU_SERIES_MAX;
        if !is_selected || is_skipped || is_full {
            return;
        }

        let sum = self.by_rank.entry(rank).or_default();
        match value.and_then(number::<f64>).filter(|value| *value >= 0.0) {
            Some(value) if is_of_one_gpu => {
                let most = self.over_gpus.entry(hash_without_gpu(rest)).or_default();
                if value > *most {
                    *sum = *sum - *most + value;
                    *most = value;
                }
            }
            Some(value) => *sum += value,
            None => self.is_invalid = true,
        }
    }

    fn is_present(&self) -> bool {
        !self.by_rank.is_empty()
    }

    fn of_rank(&self, rank: u32) -> f64 {
        self.by_rank.get(&Some(rank)).copied().unwrap_or(0.0)
    }

    fn sum(&self) -> f64 {
        self.by_rank.values().sum()
    }
}

/// Whether a label tells the GPUs of one data-parallel rank apart, as SGLang's `tp_rank` does.
fn names_gpu(label: &[u8]) -> bool {
    label.ends_with(b"_rank") && label != b"dp_rank"
}

fn hash_without_gpu(series: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    labels(series, |name, value| {
        if !names_gpu(name) {
            (name, value).hash(&mut hasher);
        }
    });
    hasher.finish()
}
