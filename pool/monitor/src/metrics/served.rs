//! What an engine has served since its start, from the counters among its metrics.

use common_engine::{EngineKind, MetricNames};

use super::capacity::Capacity;
use super::series::{labels, number};

/// Named alike in vLLM and SGLang: requests, their time to the first token, their prompts, and
/// finished requests.
const COUNTERS: [&str; 4] = [
    "time_to_first_token_seconds_count",
    "time_to_first_token_seconds_sum",
    "prompt_tokens_total",
    "e2e_request_latency_seconds_count",
];

/// A larger value is no count.
const VALUE_MAX: f64 = 1e15;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ServedTotals {
    /// Requests that have had their first token.
    pub requests: f64,
    /// The sum of their times to it.
    pub first_token_seconds: f64,
    pub prompt_tokens: f64,
    pub cached_tokens: f64,
    /// False if `cached_tokens` is 0 because the engine has no such counter.
    pub counts_hits: bool,
    /// `None` if the counters cannot show what the engine has put into its prefix cache.
    pub caching: Option<LocalCacheTotals>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LocalCacheTotals {
    /// The requests in [`ServedTotals::prompt_tokens`].
    pub prompts: f64,
    /// The cached tokens without those that vLLM's connectors have brought.
    pub local_hit_tokens: f64,
    /// 0 if the metrics do not tell it.
    pub block_size: u32,
}

#[derive(Debug, Default)]
pub(crate) struct ServedTotalsAccumulator {
    /// Of [`COUNTERS`] and of both names of the cached tokens.
    sums: [Option<f64>; 6],
    /// SGLang's decode engine counts the hits of its prefill engines.
    is_decode_engine: bool,
}

impl ServedTotalsAccumulator {
    /// Reads a series if its metric matters, and returns whether it does. `rest` has its labels and value.
    pub(crate) fn add(&mut self, names: &MetricNames, name: &[u8], rest: &[u8]) -> bool {
        let mut known = COUNTERS.iter().chain(&names.cached_tokens);
        let Some(index) = known.position(|known| !name.is_empty() && known.as_bytes() == name)
        else {
            return false;
        };

        let value = labels(rest, |label, value| {
            self.is_decode_engine |= label == b"engine_type" && value == b"decode";
        });
        if let Some(value) = value.and_then(number::<f64>)
            && (0.0..VALUE_MAX).contains(&value)
        {
            *self.sums[index].get_or_insert(0.0) += value;
        }
        true
    }

    /// `None` for a kind that does not count cached tokens.
    pub(crate) fn served(
        &self,
        kind: EngineKind,
        names: &MetricNames,
        capacity: &Capacity,
    ) -> Option<ServedTotals> {
        if names.cached_tokens[0].is_empty() {
            return None;
        }

        let [requests, seconds, prompts, _, cached, older_cached] = self.sums;
        let cached = cached.or(older_cached);
        Some(ServedTotals {
            requests: requests.unwrap_or(0.0),
            first_token_seconds: seconds.unwrap_or(0.0),
            prompt_tokens: prompts.unwrap_or(0.0),
            cached_tokens: cached.unwrap_or(0.0),
            counts_hits: cached.is_some() || names.omits_unused_counters,
            caching: self.caching(kind, capacity),
        })
    }

    fn caching(&self, kind: EngineKind, capacity: &Capacity) -> Option<LocalCacheTotals> {
        let [first_tokens, _, _, finished, cached, prefix_cache_hits] = self.sums;
        match kind {
            // SGLang counts a prompt when its request ends.
            EngineKind::Sglang if !self.is_decode_engine => Some(LocalCacheTotals {
                prompts: finished.or(first_tokens)?,
                local_hit_tokens: cached.unwrap_or(0.0),
                block_size: capacity.block_size as u32,
            }),
            // Without `cached`, vLLM counts a hit long before its prompt, which then looks computed.
            EngineKind::Vllm if cached.is_some() && !capacity.lacks_prefix_cache => {
                Some(LocalCacheTotals {
                    prompts: first_tokens?,
                    local_hit_tokens: prefix_cache_hits?,
                    block_size: capacity.block_size as u32,
                })
            }
            _ => None,
        }
    }
}
