//! vLLM keeps a series of `lora_requests_info` for every list of adapters that ever ran, so its metrics grow
//! without a limit. A series' value is the time of its last use, and only the newest ones matter.

use std::time::UNIX_EPOCH;

use super::series::number;

const NAME: &[u8] = b"vllm:lora_requests_info{";
const KEPT_SERIES: usize = 256;

/// `text` may end within a line, and the result then ends alike.
pub(crate) fn without_old_adapter_series(text: &[u8]) -> Vec<u8> {
    let mut kept = Vec::new();
    let mut series = Vec::new();
    let mut start = 0;
    for end in memchr::memchr_iter(b'\n', text) {
        let line = &text[start..=end];
        start = end + 1;
        if line.starts_with(NAME) {
            series.push((used_at(line).unwrap_or(0.0), line));
        } else {
            kept.extend_from_slice(line);
        }
    }

    series.sort_unstable_by(|(one, _), (other, _)| other.total_cmp(one));
    for (_, line) in series.into_iter().take(KEPT_SERIES) {
        kept.extend_from_slice(line);
    }
    kept.extend_from_slice(&text[start..]);
    kept
}

fn used_at(line: &[u8]) -> Option<f64> {
    number(&line[memchr::memrchr(b'}', line)? + 1..]).map(mean_of_servers)
}

/// With several API servers, a series has the sum of the Unix times at those that have run its adapters.
pub(super) fn mean_of_servers(seconds: f64) -> f64 {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
    seconds / (seconds / now).round().max(1.0)
}
