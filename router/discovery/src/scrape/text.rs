//! An engine's load from its metrics in Prometheus text.
//!
//! Only the few lines that matter are parsed. Even so 76 kB take 0.14 to 0.26 ms, five times a
//! second for each endpoint.

use std::str::FromStr;
use std::time::Instant;

use router_picker::{DecodeSpeed, Load};

use super::{EngineLoad, LoadMistake};

/// Cache usage may be slightly above 1. Anything beyond this is not a fraction.
const USAGE_MAX: f64 = 1.5;

/// The finished requests needed to estimate the mean reply length.
const REPLIES_MIN: f64 = 16.0;

/// Prometheus clients export this metric, except in multi-process mode.
const PROCESS_START: &[u8] = b"process_start_time_seconds ";

/// vLLM's names of the metrics that are read.
const VLLM: [&str; 7] = [
    "vllm:num_requests_waiting",
    "vllm:num_requests_running",
    "vllm:kv_cache_usage_perc",
    // Before 0.10; some versions have both.
    "vllm:gpu_cache_usage_perc",
    "vllm:inter_token_latency_seconds_count",
    "vllm:inter_token_latency_seconds_sum",
    "vllm:e2e_request_latency_seconds_count",
];

/// SGLang's names, in the same order. It has only one name for cache usage.
const SGLANG: [&str; 7] = [
    "sglang:num_queue_reqs",
    "sglang:num_running_reqs",
    "sglang:token_usage",
    "sglang:token_usage",
    "sglang:inter_token_latency_seconds_count",
    "sglang:inter_token_latency_seconds_sum",
    "sglang:e2e_request_latency_seconds_count",
];

/// Parses the metrics of an engine that was scraped at `sampled_at`.
pub(super) fn read(text: &[u8], sampled_at: Instant) -> Result<EngineLoad, LoadMistake> {
    let [mut vllm, mut sglang] = [VLLM, SGLANG].map(|names| names.map(Metric::new));
    let mut process_start_ms = None;
    for line in text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii) {
        let metrics = if line.starts_with(b"vllm:") {
            &mut vllm
        } else if line.starts_with(b"sglang:") {
            &mut sglang
        } else {
            if let Some(seconds) = line.strip_prefix(PROCESS_START) {
                process_start_ms = number(seconds).map(|seconds: f64| (seconds * 1e3) as u64);
            }
            continue;
        };
        let end = line.iter().position(|byte| b"{ \t".contains(byte));
        let (name, rest) = line.split_at(end.unwrap_or(line.len()));
        let metric = metrics
            .iter_mut()
            .find(|metric| metric.name.as_bytes() == name);
        if let Some(metric) = metric {
            metric.add(rest);
        }
    }
    let is_present = |metrics: &[Metric]| metrics[..3].iter().any(|metric| metric.series > 0);
    let metrics = if is_present(&sglang) && !is_present(&vllm) {
        sglang
    } else {
        vllm
    };
    let [
        waiting,
        running,
        usage,
        older_usage,
        tokens,
        token_seconds,
        replies,
    ] = metrics;
    let first_rank = running.first_rank;
    // The casts saturate.
    let (waiting, running) = (waiting.sum()? as u32, running.sum()? as u32);
    let usage = if usage.series > 0 { usage } else { older_usage };
    let kv_usage = match usage.series {
        // The queue lengths are useful even without cache usage.
        0 => 0.0,
        // All ranks have caches of the same size, so the mean is the overall usage.
        ranks => usage.sum()? / f64::from(ranks),
    };
    if kv_usage > USAGE_MAX {
        return Err(LoadMistake::Value { metric: usage.name });
    }
    let reply_tokens = if replies.sum < REPLIES_MIN || tokens.sum == 0.0 {
        0.0
    } else {
        // Running requests produced some of these tokens. The histogram omits each reply's first
        // token.
        1.0 + tokens.sum / (replies.sum + f64::from(running))
    };
    Ok(EngineLoad {
        load: Load {
            waiting,
            running,
            kv_usage: kv_usage.min(1.0),
            decoding: DecodeSpeed::default(),
            reply_tokens,
        },
        first_rank,
        process_start_ms,
        sampled_at,
        tokens: tokens.sum,
        token_seconds: token_seconds.sum,
    })
}

/// One metric with all its series: one per data-parallel rank.
#[derive(Default)]
struct Metric {
    name: &'static str,
    series: u32,
    sum: f64,
    is_invalid: bool,
    first_rank: Option<u32>,
}

impl Metric {
    fn new(name: &'static str) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    /// Adds the series whose labels and value `rest` holds.
    fn add(&mut self, rest: &[u8]) {
        let (mut has_priority, mut rank) = (false, None);
        let value = labels(rest, |name, value| match name {
            b"priority" => has_priority = !value.is_empty(),
            // vLLM's name for it, and SGLang's.
            b"engine" | b"dp_rank" => rank = number(value),
            _ => {}
        });
        // SGLang lists its queue once as a whole and again by priority.
        if has_priority {
            return;
        }
        self.series = self.series.saturating_add(1);
        self.first_rank = [self.first_rank, rank].into_iter().flatten().min();
        match value.and_then(number::<f64>).filter(|value| *value >= 0.0) {
            Some(value) => self.sum += value,
            None => self.is_invalid = true,
        }
    }

    fn sum(&self) -> Result<f64, LoadMistake> {
        let metric = self.name;
        if self.series == 0 {
            Err(LoadMistake::Missing { metric })
        } else if self.is_invalid || !self.sum.is_finite() {
            Err(LoadMistake::Value { metric })
        } else {
            Ok(self.sum)
        }
    }
}

/// The first word as a number: a timestamp may follow a sample's value.
fn number<T: FromStr>(text: &[u8]) -> Option<T> {
    let text = std::str::from_utf8(text).ok()?;
    text.split_ascii_whitespace().next()?.parse().ok()
}

/// Calls `visit` with the name and raw value of each label in `{name="value",...}`. Returns the
/// text after the labels, or `None` if they are malformed.
fn labels(text: &[u8], mut visit: impl FnMut(&[u8], &[u8])) -> Option<&[u8]> {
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
