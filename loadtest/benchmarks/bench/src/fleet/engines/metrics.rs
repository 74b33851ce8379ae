//! What a simulated engine reports, as the text of vLLM's `/metrics`.

use std::fmt::{self, Formatter};

use pool_monitor::EngineMetricsSample;
use simulator::engine::EngineConfig;

/// An engine's gauges, and its counters since its start.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Metrics {
    pub(crate) waiting: u32,
    /// Those of them that wait for an adapter's slot or a KV transfer.
    pub(crate) deferred: u32,
    pub(crate) running: u32,
    pub(crate) kv_usage: f64,
    pub(crate) kv_tokens: usize,
    pub(crate) tier_tokens: usize,
    /// One bit for each adapter in the batch.
    pub(crate) adapters: u64,

    /// Requests that have had their first token.
    pub(crate) prompts: u64,
    /// Output tokens without the first of each reply, and the time before them.
    pub(crate) tokens: u64,
    pub(crate) token_seconds: f64,

    /// Requests that have ended. The next three fields are sums over them.
    pub(crate) replies: u64,
    /// From a request's first step to its first token.
    prefill_seconds: f64,
    prompt_tokens: u64,
    computed_tokens: u64,
}

/// Reads one engine's metrics as the monitor does. Those of an idle engine are not parsed again.
#[derive(Clone, Default)]
pub(crate) struct MetricsReader {
    last: Option<(Metrics, EngineMetricsSample)>,
}

impl MetricsReader {
    pub(crate) fn read(&mut self, metrics: &Metrics) -> EngineMetricsSample {
        if let Some((parsed, sample)) = &self.last
            && parsed == metrics
        {
            return sample.clone();
        }

        let sample =
            EngineMetricsSample::parse(&metrics.to_string()).expect("the text has vLLM's names");
        self.last = Some((*metrics, sample.clone()));
        sample
    }
}

impl Metrics {
    pub(crate) fn of_new_engine(config: &EngineConfig) -> Self {
        Self {
            kv_tokens: config.kv_tokens,
            tier_tokens: config.cpu_tokens,
            ..Self::default()
        }
    }

    pub(crate) fn count_reply(
        &mut self,
        prefill_seconds: f64,
        prompt_tokens: u32,
        cached_tokens: u32,
    ) {
        self.replies += 1;
        self.prefill_seconds += prefill_seconds;
        self.prompt_tokens += u64::from(prompt_tokens);
        self.computed_tokens += u64::from(prompt_tokens - cached_tokens);
    }
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self {
            waiting,
            deferred,
            running,
            kv_usage,
            kv_tokens,
            tier_tokens,
            adapters: _,
            prompts,
            tokens,
            token_seconds,
            replies,
            prefill_seconds,
            prompt_tokens,
            computed_tokens,
        } = self;
        let generated_tokens = prompts + tokens;

        if *tier_tokens > 0 {
            writeln!(
                f,
                "vllm:kv_offload_config_info{{cpu_kv_cache_size_tokens=\"{tier_tokens}\"}} 1"
            )?;
        }
        writeln!(
            f,
            "vllm:num_requests_waiting {waiting}\n\
             vllm:num_requests_waiting_by_reason{{reason=\"deferred\"}} {deferred}\n\
             vllm:num_requests_running {running}\n\
             vllm:kv_cache_usage_perc {kv_usage}\n\
             vllm:cache_config_info{{kv_cache_size_tokens=\"{kv_tokens}\"}} 1\n\
             vllm:time_to_first_token_seconds_count {prompts}\n\
             vllm:generation_tokens_total {generated_tokens}\n\
             vllm:inter_token_latency_seconds_count {tokens}\n\
             vllm:inter_token_latency_seconds_sum {token_seconds}\n\
             vllm:e2e_request_latency_seconds_count {replies}\n\
             vllm:request_prefill_time_seconds_count {replies}\n\
             vllm:request_prefill_time_seconds_sum {prefill_seconds}\n\
             vllm:request_prompt_tokens_sum {prompt_tokens}\n\
             vllm:request_prefill_kv_computed_tokens_sum {computed_tokens}"
        )
    }
}
