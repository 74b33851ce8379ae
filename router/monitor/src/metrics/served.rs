//! What an engine has served since its start, from the counters among its metrics.

use common_engine::MetricNames;

use super::series::{labels, number};

/// Named alike in vLLM and SGLang: requests, their time to the first token, their prompts.
const COUNTERS: [&str; 3] = [
    "time_to_first_token_seconds_count",
    "time_to_first_token_seconds_sum",
    "prompt_tokens_total",
];

/// A larger value is no count.
const VALUE_MAX: f64 = 1e15;

#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Served {
    /// Requests that have had their first token.
    pub requests: f64,
    /// The sum of their times to it.
    pub first_token_seconds: f64,
    pub prompt_tokens: f64,
    pub cached_tokens: f64,
    /// False if `cached_tokens` is 0 because the engine has no such counter.
    pub counts_hits: bool,
}

/// The sums of [`COUNTERS`] and of both names of the cached tokens.
#[derive(Debug, Default)]
pub(crate) struct ServedSums([Option<f64>; 5]);

impl ServedSums {
    /// Reads a series if its metric matters, and returns whether it does. `rest` has its labels and value.
    pub(crate) fn add(&mut self, names: &MetricNames, name: &[u8], rest: &[u8]) -> bool {
        let mut known = COUNTERS.iter().chain(&names.cached_tokens);
        let Some(index) = known.position(|known| !name.is_empty() && known.as_bytes() == name)
        else {
            return false;
        };

        if let Some(value) = labels(rest, |_, _| ()).and_then(number::<f64>)
            && (0.0..VALUE_MAX).contains(&value)
        {
            *self.0[index].get_or_insert(0.0) += value;
        }
        true
    }

    /// `None` for a kind that does not count cached tokens.
    pub(crate) fn served(&self, names: &MetricNames) -> Option<Served> {
        if names.cached_tokens[0].is_empty() {
            return None;
        }

        let [requests, seconds, prompts, cached, older_cached] = self.0;
        let cached = cached.or(older_cached);
        Some(Served {
            requests: requests.unwrap_or(0.0),
            first_token_seconds: seconds.unwrap_or(0.0),
            prompt_tokens: prompts.unwrap_or(0.0),
            cached_tokens: cached.unwrap_or(0.0),
            counts_hits: cached.is_some() || names.omits_unused_counters,
        })
    }
}
