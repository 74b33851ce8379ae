//! The classic Prometheus text format, for clients that do not ask for OpenMetrics: `promtool`,
//! `curl` and some agents.
//!
//! `prometheus_text` of `prometheus-client` writes this format too, but with `le="1"` for `le="1.0"`.
//! A scraper that stores labels as written would see other series than the released ones.

pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Units that the Prometheus naming rules forbid. Such metrics are omitted: each has a counterpart
/// in seconds.
const FORBIDDEN_UNITS: [&str; 2] = ["_milliseconds", "_ms"];

/// Converts what `prometheus-client` has written.
pub(crate) fn from_openmetrics(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut help = "";
    let mut is_omitted = false;

    for line in text.lines() {
        let Some(comment) = line.strip_prefix("# ") else {
            if !is_omitted {
                plain.extend([line, "\n"]);
            }
            continue;
        };

        let mut words = comment.splitn(3, ' ');
        match (words.next(), words.next(), words.next()) {
            (Some("HELP"), _, Some(text)) => help = text,
            (Some("TYPE"), Some(name), Some(kind)) => {
                is_omitted = FORBIDDEN_UNITS.iter().any(|unit| name.ends_with(unit));
                if !is_omitted {
                    plain += &header(name, kind, help);
                }
            }
            _ => {}
        }
    }

    plain
}

/// The `HELP` and `TYPE` lines of a metric. OpenMetrics names the family in them, whereas the
/// classic format names the samples.
fn header(family: &str, kind: &str, help: &str) -> String {
    let (suffix, kind) = match kind {
        "counter" => ("_total", "counter"),
        "info" => ("_info", "gauge"),
        "unknown" => ("", "untyped"),
        kind => ("", kind),
    };
    format!("# HELP {family}{suffix} {help}\n# TYPE {family}{suffix} {kind}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_text_metric_families_are_named_like_their_samples() {
        let openmetrics = "\
# HELP a_build The build.
# TYPE a_build info
a_build_info{version=\"1\"} 1
# HELP a_seen Things, seen.
# TYPE a_seen counter
a_seen_total{kind=\"x\"} 3
# HELP a_age_ms Age.
# TYPE a_age_ms gauge
a_age_ms 5
# HELP a_age_seconds Age.
# TYPE a_age_seconds gauge
a_age_seconds 0.005
# EOF
";

        let plain = "\
# HELP a_build_info The build.
# TYPE a_build_info gauge
a_build_info{version=\"1\"} 1
# HELP a_seen_total Things, seen.
# TYPE a_seen_total counter
a_seen_total{kind=\"x\"} 3
# HELP a_age_seconds Age.
# TYPE a_age_seconds gauge
a_age_seconds 0.005
";

        assert_eq!(from_openmetrics(openmetrics), plain);
    }
}
