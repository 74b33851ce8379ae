//! Spans to an OpenTelemetry collector.
//!
//! The SDK exports from a thread of its own, and drops spans while its bounded queue is full.

use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::{SpanExporter, WithExportConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::{self, Sampler, SdkTracerProvider, SpanData};
use tonic::transport::ClientTlsConfig;
use tracing::Subscriber;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::registry::LookupSpan;

use super::settings::OtlpSettings;
use super::{QUIET_TARGETS, TelemetryError};
use crate::finding::{self, Finding, FindingReporter};

/// How long flushing spans may delay the exit.
pub const MAX_FLUSH_TIME: Duration = Duration::from_secs(5);

/// Libraries that export spans, and so must not create any.
const SILENT_TARGETS: [&str; 10] = [
    "h2",
    "hyper",
    "hyper_util",
    "openraft",
    "opentelemetry",
    "opentelemetry_otlp",
    "opentelemetry_sdk",
    "rustls",
    "tonic",
    "tower",
];

/// The tracer provider; `None` if no endpoint is configured. Settings take precedence over the
/// `OTEL_*` variables.
pub(super) fn provider(
    settings: &OtlpSettings,
    role: &str,
) -> Result<Option<SdkTracerProvider>, TelemetryError> {
    if other_protocol(settings).is_some() {
        return Ok(None);
    }
    let standard = || standard_endpoint(&variable);
    let Some(endpoint) = settings.endpoint.clone().or_else(standard) else {
        return Ok(None);
    };

    let exporter = FailureReportingExporter {
        exporter: exporter(endpoint)?,
        findings: FindingReporter::default(),
    };
    let mut provider = SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_resource(resource(role));
    if settings.sample_ratio < 1.0 {
        let sampler = Sampler::TraceIdRatioBased(settings.sample_ratio);
        provider = provider.with_sampler(Sampler::ParentBased(Box::new(sampler)));
    }

    opentelemetry::global::set_text_map_propagator(TraceContextPropagator::new());
    Ok(Some(provider.build()))
}

fn exporter(endpoint: String) -> Result<SpanExporter, TelemetryError> {
    let mut exporter = SpanExporter::builder()
        .with_tonic()
        .with_endpoint(&endpoint);
    if endpoint.starts_with("https://") {
        exporter = exporter.with_tls_config(ClientTlsConfig::new().with_enabled_roots());
    }

    exporter
        .build()
        .map_err(|source| TelemetryError::Exporter { endpoint, source })
}

/// Keeps a finding from an export that fails until one succeeds.
#[derive(Debug)]
struct FailureReportingExporter<E> {
    exporter: E,
    findings: FindingReporter,
}

impl<E: trace::SpanExporter> trace::SpanExporter for FailureReportingExporter<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let exported = self.exporter.export(batch).await;

        match &exported {
            Ok(()) => self.findings.clear(),
            Err(error) => self.findings.set(vec![Finding {
                level: finding::Level::Warning,
                kind: finding::FindingKind::TracesDropped,
                subject: "traces".to_owned(),
                seen: format!("spans are dropped, because their export failed: {error}"),
                expected: "a collector that accepts OTLP over gRPC".to_owned(),
                fix: "check the collector, and its address in telemetry.otlp.endpoint or \
                         OTEL_EXPORTER_OTLP_ENDPOINT"
                    .to_owned(),
            }]),
        }
        exported
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

/// The attributes that identify this process in traces.
fn resource(role: &str) -> Resource {
    let mut resource = Resource::builder_empty()
        .with_service_name(format!("kvatlas-{role}"))
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_detector(Box::new(EnvResourceDetector::new()));
    if let Some(name) = variable("OTEL_SERVICE_NAME") {
        resource = resource.with_service_name(name);
    }
    resource.build()
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// An exporter variable: the one for traces, or else the general one.
fn exporter_variable(name: &str, variable: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    let general = || variable(&format!("OTEL_EXPORTER_OTLP_{name}"));
    variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}")).or_else(general)
}

/// The collector that the standard variables name.
fn standard_endpoint(variable: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    let is = |name: &str, value: &str| variable(name).is_some_and(|set| set == value);
    if is("OTEL_SDK_DISABLED", "true") || is("OTEL_TRACES_EXPORTER", "none") {
        return None;
    }

    let endpoint = exporter_variable("ENDPOINT", variable)?;
    if endpoint.contains("://") {
        return Some(endpoint);
    }
    Some(format!("http://{endpoint}"))
}

/// The protocol that the standard variables ask for, if it is not gRPC.
pub(super) fn other_protocol(settings: &OtlpSettings) -> Option<String> {
    let uses_variables = settings.endpoint.is_none() && standard_endpoint(&variable).is_some();
    if !uses_variables {
        return None;
    }
    exporter_variable("PROTOCOL", &variable).filter(|protocol| protocol != "grpc")
}

/// The layer that hands spans of level info and above to the provider.
pub(super) fn layer<S>(provider: &SdkTracerProvider) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
{
    tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("kvatlas"))
        .with_threads(false)
        .with_filter(targets())
        .boxed()
}

/// Spans and events of level info and above, except those of the listed libraries.
fn targets() -> Targets {
    let silent = SILENT_TARGETS.iter().chain(&QUIET_TARGETS);
    Targets::new()
        .with_default(LevelFilter::INFO)
        .with_targets(silent.map(|target| (*target, LevelFilter::OFF)))
}

#[cfg(test)]
mod tests {
    use opentelemetry_sdk::error::OTelSdkError;
    use opentelemetry_sdk::trace::SpanExporter as _;
    use tracing::Level;

    use super::*;

    #[derive(Debug)]
    struct Collector {
        is_up: bool,
    }

    impl trace::SpanExporter for Collector {
        async fn export(&self, _: Vec<SpanData>) -> OTelSdkResult {
            let timeout = OTelSdkError::Timeout(MAX_FLUSH_TIME);
            self.is_up.then_some(()).ok_or(timeout)
        }
    }

    #[tokio::test]
    async fn otlp_collector_is_a_finding_while_exports_fail() {
        let is_found = || {
            finding::current()
                .iter()
                .any(|found| found.subject == "traces")
        };
        let mut diagnosed = FailureReportingExporter {
            exporter: Collector { is_up: false },
            findings: FindingReporter::default(),
        };

        diagnosed.export(Vec::new()).await.unwrap_err();
        assert!(is_found());

        diagnosed.exporter.is_up = true;
        diagnosed.export(Vec::new()).await.unwrap();
        assert!(!is_found());
    }

    #[test]
    fn otlp_endpoint_follows_standard_otel_variables() {
        let endpoint = |set: &[(&str, &str)]| {
            standard_endpoint(&|name| {
                let (_, value) = set.iter().find(|(known, _)| *known == name)?;
                Some((*value).to_owned())
            })
        };
        let general = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://a:4317");
        let own = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "b:4317");

        assert_eq!(endpoint(&[]), None);
        assert_eq!(endpoint(&[general]).as_deref(), Some("http://a:4317"));
        assert_eq!(endpoint(&[general, own]).as_deref(), Some("http://b:4317"));

        for off in [
            ("OTEL_SDK_DISABLED", "true"),
            ("OTEL_TRACES_EXPORTER", "none"),
        ] {
            assert_eq!(endpoint(&[general, off]), None, "{off:?}");
        }
    }

    #[test]
    fn traces_exclude_libraries_that_see_prompts() {
        let targets = targets();
        for target in ["tokenizers::tokenizer", "minijinja", "tonic::transport"] {
            assert!(!targets.would_enable(target, &Level::ERROR), "{target}");
        }
        assert!(targets.would_enable("scorer_server", &Level::INFO));
        assert!(!targets.would_enable("scorer_server", &Level::DEBUG));
    }
}
