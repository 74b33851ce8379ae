//! How much is logged, in which form, and where traces go.

use serde::{Deserialize, Serialize};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

use crate::config::ValidationErrors;

/// The `telemetry` section of a configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TelemetrySettings {
    /// The log format, `text` or `json`. Logs go to standard error.
    pub log_format: LogFormat,
    /// The log filter: `error`, `warn` (or `warning`), `info`, `debug`, `trace`, or `info,some_crate=debug`.
    pub log_level: String,
    pub otlp: OtlpSettings,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OtlpSettings {
    /// The OpenTelemetry collector that receives traces over OTLP/gRPC, such as `http://host:4317`.
    /// If unset, `OTEL_EXPORTER_OTLP_ENDPOINT` is used. Without either, no traces are sent.
    pub endpoint: Option<String>,
    /// The fraction of new traces to record. A caller's own sampling decision takes precedence.
    pub sample_ratio: f64,
}

impl Default for TelemetrySettings {
    fn default() -> Self {
        Self {
            log_format: LogFormat::Text,
            log_level: "info".to_owned(),
            otlp: OtlpSettings::default(),
        }
    }
}

impl Default for OtlpSettings {
    fn default() -> Self {
        Self {
            endpoint: None,
            sample_ratio: 1.0,
        }
    }
}

impl TelemetrySettings {
    /// `log_level` with other tools' names of levels replaced. A bare word that is no level names
    /// a crate, and alone it would turn the rest of the log off.
    pub(super) fn filter(&self) -> String {
        let mut directives: Vec<_> = self.directives().collect();

        let has_level = directives.iter().any(|directive| is_level(directive));
        let would_be_silent = directives.is_empty() || self.note().is_some();
        if would_be_silent && !has_level {
            directives.insert(0, "info".to_owned());
        }

        directives.join(",")
    }

    /// A note on a word of `log_level` that is no level.
    #[must_use]
    pub fn note(&self) -> Option<String> {
        let word = self
            .directives()
            .find(|directive| !directive.contains(['=', '[']) && !is_level(directive))?;
        Some(format!(
            "telemetry.log_level: {word:?} is no level, and counts as the name of a crate; the \
             levels are error, warn, info, debug and trace"
        ))
    }

    fn directives(&self) -> impl Iterator<Item = String> {
        self.log_level
            .split(',')
            .map(str::trim)
            .filter(|directive| !directive.is_empty())
            .map(with_standard_level)
    }

    pub fn validate(&self, errors: &mut ValidationErrors) {
        if EnvFilter::builder().parse(self.filter()).is_err() {
            errors.push(
                "log_level",
                format_args!("{:?}", self.log_level),
                "error, warn, info, debug or trace, or info,some_crate=debug",
            );
        }

        if let Some(endpoint) = &self.otlp.endpoint
            && !is_http(endpoint)
        {
            errors.push(
                "otlp.endpoint",
                format_args!("{endpoint:?}"),
                "a URL such as http://collector:4317",
            );
        }
        errors.shares(&[("otlp.sample_ratio", self.otlp.sample_ratio)]);
    }
}

fn is_level(directive: &str) -> bool {
    directive.parse::<LevelFilter>().is_ok()
}

/// Replaces another tool's name of a level in `level` or `target=level`.
fn with_standard_level(directive: &str) -> String {
    let level_start = directive.rfind('=').map_or(0, |index| index + 1);
    let (target, level) = directive.split_at(level_start);

    let level = match level.to_lowercase().as_str() {
        "warning" => "warn",
        "critical" | "fatal" => "error",
        "verbose" => "debug",
        _ => level,
    };
    format!("{target}{level}")
}

fn is_http(endpoint: &str) -> bool {
    ["http://", "https://"]
        .iter()
        .filter_map(|scheme| endpoint.strip_prefix(scheme))
        .any(|host| !host.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_level_aliases_and_typos_keep_logging_on() {
        for (typed, filter, is_noted) in [
            ("WARNING", "warn", false),
            ("critical, openraft=warning", "error,openraft=warn", false),
            ("inf", "info,inf", true),
            ("", "info", false),
        ] {
            let settings = TelemetrySettings {
                log_level: typed.to_owned(),
                ..TelemetrySettings::default()
            };
            assert_eq!(settings.filter(), filter);
            assert_eq!(settings.note().is_some(), is_noted, "{typed}");
        }
    }

    #[test]
    fn telemetry_validation_names_every_invalid_setting() {
        let settings = TelemetrySettings {
            log_level: "loud=very".to_owned(),
            otlp: OtlpSettings {
                endpoint: Some("collector:4317".to_owned()),
                sample_ratio: 50.0,
            },
            ..TelemetrySettings::default()
        };

        let mut errors = ValidationErrors::new();
        settings.validate(&mut errors);
        let paths: Vec<_> = errors.list().iter().map(|m| m.path.as_str()).collect();
        assert_eq!(paths, ["log_level", "otlp.endpoint", "otlp.sample_ratio"]);

        let mut errors = ValidationErrors::new();
        TelemetrySettings::default().validate(&mut errors);
        assert!(errors.is_empty());
    }
}
