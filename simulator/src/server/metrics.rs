//! `/metrics` with vLLM's names, labels and buckets.

use std::borrow::Cow;
use std::collections::HashSet;

use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::DisaggregationMode;
use super::ongoing::GenerationEndReason;
use super::rank::Rank;
use super::shared::{SharedEngineState, SleepState};
use crate::engine::{CumulativeEngineCounters, FirstTokenStats, Load, VllmVersion};

/// Upper bounds in seconds.
const FIRST_TOKEN: [f64; 22] = [
    0.001, 0.005, 0.01, 0.02, 0.04, 0.06, 0.08, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0,
    20.0, 40.0, 80.0, 160.0, 640.0, 2560.0,
];
const BETWEEN_TOKENS: [f64; 19] = [
    0.01, 0.025, 0.05, 0.075, 0.1, 0.15, 0.2, 0.3, 0.4, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0, 20.0,
    40.0, 80.0,
];
const END_TO_END: [f64; 21] = [
    0.3, 0.5, 0.8, 1.0, 1.5, 2.0, 2.5, 5.0, 10.0, 15.0, 20.0, 30.0, 40.0, 50.0, 60.0, 120.0, 240.0,
    480.0, 960.0, 1920.0, 7680.0,
];

/// Upper bounds in tokens.
const PROMPT: [f64; 16] = [
    1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0, 1e3, 2e3, 5e3, 1e4, 2e4, 5e4, 1e5,
];

/// What is counted when a request ends. Times are in seconds.
pub(crate) struct RequestMetrics {
    pub(crate) first_token: Histogram,
    pub(crate) between_tokens: Histogram,
    pub(crate) end_to_end: Histogram,
    prefill: Histogram,
    prompt_tokens: Histogram,
    computed_tokens: Histogram,
    by_reason: Family<[(&'static str, &'static str); 1], Counter>,
}

impl RequestMetrics {
    pub(crate) fn new() -> Self {
        let metrics = Self {
            first_token: Histogram::new(FIRST_TOKEN),
            between_tokens: Histogram::new(BETWEEN_TOKENS),
            end_to_end: Histogram::new(END_TO_END),
            prefill: Histogram::new(END_TO_END),
            prompt_tokens: Histogram::new(PROMPT),
            computed_tokens: Histogram::new(PROMPT),
            by_reason: Family::default(),
        };
        for reason in ["stop", "length", "abort"] {
            metrics.count(reason, 0);
        }
        metrics
    }

    pub(crate) fn ended(&self, end: Option<GenerationEndReason>, by_stop: bool) {
        match end {
            Some(GenerationEndReason::Complete) if by_stop => self.count("stop", 1),
            Some(GenerationEndReason::Complete) => self.count("length", 1),
            Some(GenerationEndReason::Refused) => {}
            Some(GenerationEndReason::Aborted | GenerationEndReason::Cut) | None => {
                self.count("abort", 1)
            }
        }
    }

    /// The time is by the machine's clock, because routers predict real waits from it.
    pub(crate) fn prefilled(&self, first: FirstTokenStats, prompt_tokens: usize, speed: f64) {
        let seconds = first.prefill.as_secs_f64();
        let computed_tokens = prompt_tokens.saturating_sub(first.cached_tokens);

        self.prefill
            .observe(if speed > 0.0 { seconds / speed } else { 0.0 });
        self.prompt_tokens.observe(prompt_tokens as f64);
        self.computed_tokens.observe(computed_tokens as f64);
    }

    fn count(&self, reason: &'static str, requests: u64) {
        let labels = [("finished_reason", reason)];
        self.by_reason.get_or_create(&labels).inc_by(requests);
    }
}

/// The exposition text.
pub(crate) fn render(shared: &SharedEngineState) -> String {
    let mut registry = Registry::default();
    let started_at = shared.incarnation.borrow().started_at.as_secs_f64();
    registry.register(
        "process_start_time_seconds",
        "",
        ConstGauge::new(started_at),
    );
    let model = shared.config.models.first().cloned().unwrap_or_default();
    for (number, rank) in shared.ranks.iter().enumerate() {
        let labels = [
            label("engine", number.to_string()),
            label("model_name", model.clone()),
        ];
        register(
            registry.sub_registry_with_labels(labels.into_iter()),
            shared,
            rank,
        );
    }
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = encode_registry(&mut text, &registry);
    // Prometheus accepts one description of each metric.
    let mut comments = HashSet::new();
    let lines = text.split_inclusive('\n');
    lines
        .filter(|line| !line.starts_with('#') || comments.insert(*line))
        .collect()
}

fn register(registry: &mut Registry, shared: &SharedEngineState, rank: &Rank) {
    let config = &shared.config;
    if let Some(DisaggregationMode::Nixl { .. }) = config.disaggregation {
        // Routers tell the connector by the names of its metrics.
        registry.register(
            "vllm:nixl_num_failed_transfers",
            "",
            ConstCounter::new(0_u64),
        );
    }

    let (load, totals) = rank.state().reported;
    for (name, value) in [
        ("num_requests_running", load.running as f64),
        ("num_requests_waiting", load.waiting as f64),
        // The newer and the older name.
        ("kv_cache_usage_perc", load.kv_usage),
        ("gpu_cache_usage_perc", load.kv_usage),
    ] {
        registry.register(format!("vllm:{name}"), "", ConstGauge::new(value));
    }
    for (name, value) in [
        ("prefix_cache_queries", totals.prefix_queries),
        ("prefix_cache_hits", totals.prefix_hits),
        ("num_preemptions", totals.preemptions),
        ("prompt_tokens", totals.prompt_tokens),
        ("prompt_tokens_cached", totals.cached.total() as u64),
        ("generation_tokens", totals.generated_tokens),
    ] {
        registry.register(format!("vllm:{name}"), "", ConstCounter::new(value));
    }
    let requests = &rank.request_metrics;
    registry.register("vllm:request_success", "", requests.by_reason.clone());
    for (name, histogram) in [
        ("time_to_first_token_seconds", &requests.first_token),
        ("inter_token_latency_seconds", &requests.between_tokens),
        ("e2e_request_latency_seconds", &requests.end_to_end),
    ] {
        registry.register(format!("vllm:{name}"), "", histogram.clone());
    }
    if config.engine.generation == VllmVersion::V0_32 {
        register_capacity(registry, load, requests);
        register_sources(registry, &totals, config.engine.cpu_tokens > 0);
        let is_asleep = *shared.activity.borrow() == SleepState::Asleep;
        let states = [
            ("awake", !is_asleep),
            ("weights_offloaded", is_asleep),
            ("discard_all", false),
        ];
        for (state, holds) in states {
            let registry = registry.sub_registry_with_label(label("sleep_state", state));
            registry.register(
                "vllm:engine_sleep_state",
                "",
                ConstGauge::new(u64::from(holds)),
            );
        }
    }
    // Each rank's line has the blocks of all ranks, as in vLLM.
    let blocks = config.engine.blocks() * shared.ranks.len();
    let cache = [
        label("block_size", config.engine.block_size.to_string()),
        label("cache_dtype", "auto"),
        label("enable_prefix_caching", "True"),
        label("num_gpu_blocks", blocks.to_string()),
    ];
    let cache = registry.sub_registry_with_labels(cache.into_iter());
    cache.register("vllm:cache_config_info", "", ConstGauge::new(1_u64));
}

/// Why requests wait, and how fast prompts are computed.
fn register_capacity(registry: &mut Registry, load: Load, requests: &RequestMetrics) {
    let for_capacity = load.waiting.saturating_sub(load.deferred);
    for (reason, waiting) in [("capacity", for_capacity), ("deferred", load.deferred)] {
        let registry = registry.sub_registry_with_label(label("reason", reason));
        let gauge = ConstGauge::new(waiting as f64);
        registry.register("vllm:num_requests_waiting_by_reason", "", gauge);
    }

    for (name, histogram) in [
        ("request_prefill_time_seconds", &requests.prefill),
        ("request_prompt_tokens", &requests.prompt_tokens),
        (
            "request_prefill_kv_computed_tokens",
            &requests.computed_tokens,
        ),
    ] {
        registry.register(format!("vllm:{name}"), "", histogram.clone());
    }
}

/// Where the tokens of prompts came from.
fn register_sources(registry: &mut Registry, totals: &CumulativeEngineCounters, has_tiers: bool) {
    let cached = totals.cached;
    let (all, only_cached) = (
        "vllm:prompt_tokens_by_source",
        "vllm:prompt_tokens_cached_by_source",
    );
    for (name, source, tokens) in [
        (
            all,
            "local_compute",
            totals.prompt_tokens as usize - cached.total(),
        ),
        (all, "local_cache_hit", cached.device),
        (all, "external_kv_transfer", cached.external()),
        (only_cached, "device", cached.device),
        (only_cached, "host", cached.host),
        (only_cached, "p2p", cached.p2p),
        (only_cached, "disk", cached.disk),
        (
            only_cached,
            "external_unspecified",
            cached.external_unspecified,
        ),
    ] {
        let registry = registry.sub_registry_with_label(label("source", source));
        registry.register(name, "", ConstCounter::new(tokens as u64));
    }
    let queries = u64::from(has_tiers) * (totals.prefix_queries - totals.prefix_hits);
    for (name, tokens) in [("queries", queries), ("hits", cached.external() as u64)] {
        let name = format!("vllm:external_prefix_cache_{name}");
        registry.register(name, "", ConstCounter::new(tokens));
    }
}

fn label(
    name: &'static str,
    value: impl Into<Cow<'static, str>>,
) -> (Cow<'static, str>, Cow<'static, str>) {
    (name.into(), value.into())
}
