//! An engine's load from its metrics in Prometheus text.
//!
//! vLLM's text has 76 kB and is read five times a second, so only the few lines that matter are
//! parsed. Most others cost one comparison, because the series of a metric follow each other.

mod capacity;
mod error;
mod served;

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Instant;

use common_engine::{EngineKind, MetricNames};
use router_cost::{Adapters, Load};
use serde::{Deserialize, Serialize};

use self::capacity::Capacity;
pub(crate) use self::error::{KINDS, LoadMistake};
pub use self::served::Served;
use self::served::ServedSums;

/// Cache usage may be slightly above 1. Anything beyond this is not a fraction.
const USAGE_MAX: f64 = 1.5;

/// Prometheus clients export this metric, except in multi-process mode.
const PROCESS_START: &[u8] = b"process_start_time_seconds ";

/// Histograms that vLLM and SGLang name alike: tokens, their time, and finished requests.
const SPEED: [&str; 3] = [
    "inter_token_latency_seconds_count",
    "inter_token_latency_seconds_sum",
    "e2e_request_latency_seconds_count",
];

/// vLLM's gauge, with a series for each state.
const SLEEP_STATE: &str = "engine_sleep_state";

/// SGLang's gauge of each rank's KV cache.
const KV_TOKENS: &str = "max_total_num_tokens";

/// The most ranks that are read of one engine.
pub(crate) const RANKS_MAX: usize = 1024;

/// One sample of an engine's metrics. Another field needs another `ReadingExchange::FORMAT`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EngineLoad {
    /// Requests of all data-parallel ranks together, and the mean of their caches' usage.
    pub load: Load,
    /// The data-parallel ranks that the metrics name, in order, each with its own load.
    pub ranks: Vec<(u32, Load)>,
    pub adapters: Adapters,
    /// When the engine's process started, in Unix milliseconds, if reported.
    pub process_start_ms: Option<u64>,
    /// When the scrape began. Requests sent later may be missing from the sample.
    #[serde(skip, default = "Instant::now")]
    pub sampled_at: Instant,
    /// `None` also in a sample that another picker has read.
    #[serde(skip)]
    pub served: Option<Served>,
    pub(crate) kind: Option<EngineKind>,
    pub(crate) sleeps: bool,
    /// Generating shows in `work` or `tokens` before a request ends.
    pub(crate) counts_tokens: bool,
    /// The sum of the counters that grow while the engine computes.
    work: f64,
    /// Output tokens since the engine's start, without the first of each request; 0 if not
    /// reported.
    pub(crate) tokens: f64,
    /// The sum of the inter-token latencies of `tokens`.
    pub(crate) token_seconds: f64,
}

impl EngineLoad {
    /// A sample of this moment that has nothing but the load.
    #[must_use]
    pub fn of(load: Load) -> Self {
        Self {
            load,
            ranks: Vec::new(),
            adapters: Adapters::default(),
            process_start_ms: None,
            sampled_at: Instant::now(),
            served: None,
            kind: None,
            sleeps: false,
            counts_tokens: false,
            work: 0.0,
            tokens: 0.0,
            token_seconds: 0.0,
        }
    }

    pub fn rank_numbers(&self) -> impl Iterator<Item = u32> {
        self.ranks.iter().map(|(rank, _)| *rank)
    }

    /// Adds the decode speed since the previous sample.
    pub(crate) fn after(mut self, before: Option<&Self>) -> Self {
        // A counter that decreases means that the engine has restarted.
        if let Some(before) = before.filter(|before| before.tokens <= self.tokens) {
            let tokens = self.tokens - before.tokens;
            let seconds = self.token_seconds - before.token_seconds;
            let running = self.load.running.div_ceil(self.ranks.len().max(1) as u32);
            self.load.decoding = before.load.decoding.after(tokens, seconds, running);
            for (_, load) in &mut self.ranks {
                load.decoding = self.load.decoding;
            }
        }
        self
    }

    pub(crate) fn shows_work_since(&self, before: &Self) -> bool {
        let signs = |of: &Self| (of.work, of.tokens, of.load.kv_usage);
        signs(self) != signs(before)
    }

    /// `was_refused`: the engine's port was closed in between.
    pub(crate) fn follows_restart(&self, before: &Self, was_refused: bool) -> bool {
        match (self.process_start_ms, before.process_start_ms) {
            (Some(now), Some(before)) => now != before,
            _ => was_refused && self.work <= before.work || self.work == 0.0 && before.work > 0.0,
        }
    }
}

/// Parses the metrics of an engine that was scraped at `sampled_at`. The first known name tells the
/// kind of engine.
pub(crate) fn read(text: &[u8], sampled_at: Instant) -> Result<EngineLoad, LoadMistake> {
    let mut found: Vec<_> = EngineKind::KNOWN
        .into_iter()
        .filter_map(Found::new)
        .collect();
    let mut process_start_ms = None;
    let (mut start, mut ignored) = (0, &b"#"[..]);
    for end in memchr::memchr_iter(b'\n', text).chain([text.len()]) {
        let line = text[std::mem::replace(&mut start, end + 1)..end].trim_ascii();
        if line.starts_with(ignored) || line.starts_with(b"#") {
            continue;
        }
        if let Some(seconds) = line.strip_prefix(PROCESS_START) {
            process_start_ms = number(seconds).map(|seconds: f64| (seconds * 1e3) as u64);
            continue;
        }
        let name_end = memchr::memchr3(b'{', b' ', b'\t', line);
        let (name, rest) = line.split_at(name_end.unwrap_or(line.len()));
        let is_read = found.iter_mut().find_map(|found| found.add(name, rest));
        if is_read != Some(true) && rest.starts_with(b"{") {
            ignored = &line[..=name.len()];
        }
    }
    let is_present = |found: &Found| found.metrics[..3].iter().any(|one| !one.by_rank.is_empty());
    let at = found.iter().position(is_present).unwrap_or(0);
    let sample = found[at].sample()?;
    Ok(EngineLoad {
        process_start_ms,
        sampled_at,
        ..sample
    })
}

/// The metrics of one kind of engine.
struct Found {
    kind: EngineKind,
    names: &'static MetricNames,
    /// Waiting, running, both names of the usage, [`SPEED`], the sleep state, [`KV_TOKENS`], the work,
    /// further queues.
    metrics: Vec<Metric>,
    capacity: Capacity,
    served: ServedSums,
}

impl Found {
    fn new(kind: EngineKind) -> Option<Self> {
        let names = kind.traits().metrics.as_ref()?;
        let load = [names.waiting, names.running]
            .into_iter()
            .chain(names.usage);
        let all = load.chain(SPEED).chain([SLEEP_STATE, KV_TOKENS]);
        let further = names.work.iter().chain(names.also_waiting);
        let metrics = all.chain(further.copied()).map(|name| Metric {
            name,
            ..Metric::default()
        });
        Some(Self {
            kind,
            names,
            metrics: metrics.collect(),
            capacity: Capacity::default(),
            served: ServedSums::default(),
        })
    }

    /// Whether the metric is one that matters; `None` if it is another kind's.
    fn add(&mut self, name: &[u8], rest: &[u8]) -> Option<bool> {
        let name = name.strip_prefix(self.names.prefix.as_bytes())?;
        let mut metrics = self.metrics.iter_mut();
        let metric = metrics.find(|one| !name.is_empty() && one.name.as_bytes() == name);
        let is_read = metric.map(|metric| metric.add(rest)).is_some();
        Some(is_read | self.capacity.add(name, rest) | self.served.add(self.names, name, rest))
    }

    fn sample(&self) -> Result<EngineLoad, LoadMistake> {
        let metric = |at: usize| &self.metrics[at];
        let [waiting, running, usage, older_usage] = [0, 1, 2, 3].map(metric);
        let [tokens, token_seconds, replies, awake, kv_tokens] = [4, 5, 6, 7, 8].map(metric);
        let named = |metric: &Metric| format!("{}{}", self.names.prefix, metric.name);
        let checked = |metric: &Metric| match metric.sum() {
            _ if metric.by_rank.is_empty() => Err(LoadMistake::Missing {
                metric: named(metric),
            }),
            sum if metric.is_invalid || !sum.is_finite() => Err(LoadMistake::Value {
                metric: named(metric),
            }),
            sum => Ok(sum),
        };
        // The casts saturate.
        let (work, queues) = self.metrics[9..].split_at(self.names.work.len());
        let all_waiting = checked(waiting)? + queues.iter().map(Metric::sum).sum::<f64>();
        let (all_waiting, all_running) = (all_waiting as u32, checked(running)? as u32);
        let usage = [usage, older_usage][usize::from(usage.by_rank.is_empty())];
        let kv_usage = match usage.by_rank.len() {
            // The queue lengths are useful even without cache usage.
            0 => 0.0,
            // All ranks have caches of the same size, so the mean is the overall usage.
            ranks => checked(usage)? / ranks as f64,
        };
        if kv_usage > USAGE_MAX {
            let metric = named(usage);
            return Err(LoadMistake::Value { metric });
        }
        let reply_tokens = Load::mean_reply(tokens.sum(), replies.sum(), all_running);
        let rank_count = running.by_rank.len() as f64;
        let kv_tokens = kv_tokens.sum().max(self.capacity.kv_tokens(rank_count));
        let load = |waiting, running, kv_usage: f64, kv_tokens: f64| Load {
            waiting,
            running,
            kv_usage: kv_usage.min(1.0),
            kv_tokens: kv_tokens as u32,
            reply_tokens,
            ..Load::default()
        };
        let ranks = running.by_rank.keys().flatten().map(|rank| {
            let of = |metric: &Metric| metric.by_rank.get(&Some(*rank)).map_or(0.0, |at| *at);
            (
                *rank,
                load(
                    queues.iter().chain([waiting]).map(of).sum::<f64>() as u32,
                    of(running) as u32,
                    of(usage),
                    kv_tokens / rank_count,
                ),
            )
        });
        let has_counter = |metric: &Metric| !metric.by_rank.is_empty();
        Ok(EngineLoad {
            ranks: ranks.collect(),
            adapters: self.capacity.adapters.clone(),
            served: self.served.served(self.names),
            kind: Some(self.kind),
            sleeps: has_counter(awake) && awake.sum() == 0.0,
            counts_tokens: self.names.counts_tokens && work.iter().chain([tokens]).any(has_counter),
            work: work.iter().map(Metric::sum).sum(),
            tokens: tokens.sum(),
            token_seconds: token_seconds.sum(),
            ..EngineLoad::of(load(all_waiting, all_running, kv_usage, kv_tokens))
        })
    }
}

/// One metric, by data-parallel rank.
#[derive(Default)]
struct Metric {
    name: &'static str,
    by_rank: BTreeMap<Option<u32>, f64>,
    is_invalid: bool,
}

impl Metric {
    /// Adds the series whose labels and value `rest` holds.
    fn add(&mut self, rest: &[u8]) {
        let (mut is_skipped, mut is_of_card, mut rank) = (false, false, None);
        let value = labels(rest, |name, value| match name {
            // SGLang lists its queue once as a whole and again by priority.
            b"priority" => is_skipped |= !value.is_empty(),
            b"sleep_state" => is_skipped |= value != b"awake",
            // vLLM's name for it, and SGLang's.
            b"engine" | b"dp_rank" => rank = number(value),
            name => is_of_card |= name.ends_with(b"_rank"),
        });
        if is_skipped || self.by_rank.len() > RANKS_MAX {
            return;
        }
        let known = self.by_rank.entry(rank).or_default();
        match value.and_then(number::<f64>).filter(|value| *value >= 0.0) {
            // The cards of one rank each report the same requests.
            Some(value) if is_of_card => *known = known.max(value),
            Some(value) => *known += value,
            None => self.is_invalid = true,
        }
    }

    fn sum(&self) -> f64 {
        self.by_rank.values().sum()
    }
}

/// The first word as a number: a timestamp may follow a sample's value.
pub(crate) fn number<T: FromStr>(text: &[u8]) -> Option<T> {
    let text = std::str::from_utf8(text).ok()?;
    text.split_ascii_whitespace().next()?.parse().ok()
}

/// Calls `visit` with the name and raw value of each label in `{name="value",...}`. Returns the
/// text after the labels, or `None` if they are malformed.
pub(crate) fn labels(text: &[u8], mut visit: impl FnMut(&[u8], &[u8])) -> Option<&[u8]> {
    let Some(mut rest) = text.strip_prefix(b"{") else {
        return Some(text);
    };
    loop {
        rest = rest.trim_ascii_start();
        if let Some(after) = rest.strip_prefix(b"}") {
            return Some(after);
        }
        let equals = rest.iter().position(|byte| *byte == b'=')?;
        let name = rest[..equals].trim_ascii();
        let value = rest[equals + 1..].trim_ascii_start().strip_prefix(b"\"")?;
        let mut escaped = false;
        let end = value.iter().position(|byte| {
            let is_end = *byte == b'"' && !escaped;
            escaped = *byte == b'\\' && !escaped;
            is_end
        })?;
        visit(name, &value[..end]);
        rest = value[end + 1..].trim_ascii_start();
        rest = rest.strip_prefix(b",").unwrap_or(rest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> (Vec<String>, Option<&[u8]>) {
        let mut all = Vec::new();
        let rest = labels(text.as_bytes(), |name, value| {
            let [name, value] = [name, value].map(String::from_utf8_lossy);
            all.push(format!("{name}: {value}"));
        });
        (all, rest)
    }

    #[test]
    fn values_may_hold_anything_quoted() {
        let text = r#"{model_name="a}\",engine=\"7",engine="1", block_size = "16" } 3"#;
        let expected = [
            r#"model_name: a}\",engine=\"7"#,
            "engine: 1",
            "block_size: 16",
        ];
        assert_eq!(
            shown(text),
            (expected.map(str::to_owned).to_vec(), Some(&b" 3"[..]))
        );
    }

    #[test]
    fn without_labels_everything_follows() {
        assert_eq!(shown(" 3"), (Vec::new(), Some(&b" 3"[..])));
    }

    #[test]
    fn labels_that_never_end_are_no_labels() {
        for text in ["{", "{a=\"}", "{a=\"\\\"}", "{a=b,c=\"1\"}"] {
            assert_eq!(shown(text).1, None, "{text}");
        }
    }
}
