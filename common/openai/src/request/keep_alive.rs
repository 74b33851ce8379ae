//! Ollama's field `keep_alive`: how long the model stays loaded after a request.

use serde::Deserialize;
use serde_json::Value;

/// A shorter time is as good as none.
const KEPT_SECONDS_MIN: f64 = 1.0;

/// Whether a `keep_alive` unloads the model at once. `json` begins with the field's value: seconds, or
/// a duration of Go. A negative time keeps the model for ever.
pub(super) fn unloads_model(json: &[u8]) -> bool {
    // Ollama refuses these, and parsing them could take a hundred times their size.
    if json.starts_with(b"[") || json.starts_with(b"{") {
        return false;
    }

    let seconds = match Value::deserialize(&mut serde_json::Deserializer::from_slice(json)) {
        Ok(Value::Number(seconds)) => seconds.as_f64(),
        Ok(Value::String(duration)) => go_seconds(&duration),
        _ => None,
    };

    // Go rounds a tiny negative time to 0.
    seconds.is_some_and(|seconds| seconds.abs() < KEPT_SECONDS_MIN)
}

/// The seconds of a duration such as `1h30m`, without its sign. `None` if Ollama refuses it.
fn go_seconds(duration: &str) -> Option<f64> {
    let is_numeric = |char: char| char.is_ascii_digit() || char == '.';
    let mut rest = duration.trim_start_matches(['+', '-']);
    if rest == "0" {
        return Some(0.0);
    }

    let mut seconds = 0.0;
    loop {
        let (number, after) = rest.split_at(rest.find(|char| !is_numeric(char))?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let unit_seconds = match unit {
            "h" => 3600.0,
            "m" => 60.0,
            "s" => 1.0,
            "ms" => 1e-3,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e-6,
            "ns" => 1e-9,
            _ => return None,
        };

        seconds += number.parse::<f64>().ok()? * unit_seconds;
        if after.is_empty() {
            return Some(seconds);
        }
        rest = after;
    }
}
