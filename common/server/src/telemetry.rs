//! Logs to standard error, and traces over OTLP where an endpoint is given.

mod log_queue;
mod otlp;
mod settings;
mod trace_context;

use std::backtrace::Backtrace;
use std::io::{self, IsTerminal};
use std::panic::{self, PanicHookInfo};
use std::sync::LazyLock;
use std::time::Duration;

use log_queue::LogQueue;
use opentelemetry_otlp::ExporterBuildError;
use opentelemetry_sdk::trace::SdkTracerProvider;
pub use otlp::MAX_FLUSH_TIME;
pub use settings::{LogFormat, OtlpSettings, TelemetrySettings};
use thiserror::Error;
pub use trace_context::{
    SPANS, TraceContextLayer, TracedService, adopt_parent, inject_current, request_span,
};
use tracing_subscriber::filter::{FilterExt, LevelFilter, ParseError, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};
use tracing_subscriber::{EnvFilter, Layer, Registry};

static LOG: LazyLock<LogQueue> = LazyLock::new(LogQueue::default);

/// How long a log that is not read may delay the exit.
const MAX_LOG_FLUSH_TIME: Duration = Duration::from_secs(2);

/// Target prefixes of libraries that see prompts or requests. At debug and trace level, some log
/// their input text, or whole frames and headers. Prompts are never logged, so these targets are
/// capped at warnings whatever is configured.
const QUIET_TARGETS: [&str; 13] = [
    "axum",
    "fancy_regex",
    "h2",
    "hyper",
    "minijinja",
    "prost",
    "regex",
    "reqwest",
    "tk_encode",
    "tokenizers",
    "tonic",
    "tower",
    "zeromq",
];

/// Targets that are logged only if `log_level` names them: libraries that repeat errors while a
/// Raft member or the API server is down, and request spans ([`SPANS`]).
const NAMED_ONLY: &str = "openraft=off,kube_client=off,kvatlas_spans=off";

/// The running telemetry. End it with [`Telemetry::shutdown`], and then call [`flush_log`].
#[must_use = "spans that are still here when the process ends are lost"]
#[derive(Debug)]
pub struct Telemetry {
    traces: Option<SdkTracerProvider>,
}

/// Why telemetry could not be started.
#[derive(Debug, Error)]
pub enum TelemetryError {
    #[error("log level {level:?} is no filter; write info, or info,some_crate=debug")]
    Filter {
        level: String,
        #[source]
        source: ParseError,
    },
    #[error("traces cannot be sent to {endpoint}")]
    Exporter {
        endpoint: String,
        #[source]
        source: ExporterBuildError,
    },
    #[error("the log of this process is already set up")]
    Twice(#[source] TryInitError),
    #[error("the thread that writes the log cannot start; check the limit on threads")]
    Writer(#[source] io::Error),
}

/// Sets up the log and traces of this process, and logs panics. Call it once, inside a tokio
/// runtime. The service name in traces is `kvatlas-<role>`.
///
/// # Errors
/// [`TelemetryError`]; then nothing is logged.
pub fn init(settings: &TelemetrySettings, role: &str) -> Result<Telemetry, TelemetryError> {
    let colours = io::stderr().is_terminal();
    let log = log_layer::<Registry, _>(settings, LOG.clone(), colours)?;
    let traces = otlp::provider(&settings.otlp, role)?;
    let spans = traces.as_ref().map(otlp::layer);

    let layers: Vec<_> = spans.into_iter().chain([log]).collect();
    tracing_subscriber::registry()
        .with(layers)
        .try_init()
        .map_err(TelemetryError::Twice)?;

    std::thread::Builder::new()
        .name("log".to_owned())
        .spawn(|| LOG.write_forever(io::stderr()))
        .map_err(TelemetryError::Writer)?;
    tokio::spawn(LOG.clone().report_drops());
    log_panics();

    if let Some(protocol) = otlp::other_protocol(&settings.otlp) {
        tracing::warn!(
            protocol,
            "no traces are sent: they need gRPC. Set telemetry.otlp.endpoint to the collector's \
             port for it, usually 4317"
        );
    }
    Ok(Telemetry { traces })
}

pub fn register(registry: &mut crate::metrics::Registry) {
    LOG.register(registry);
}

/// Gives the queued lines a moment to be written, where the process may end without a shutdown.
pub(crate) fn flush_log_unless_stalled() {
    LOG.flush_unless_stalled();
}

/// The log as one layer, so that its filter does not affect traces.
fn log_layer<S, W>(
    settings: &TelemetrySettings,
    writer: W,
    colours: bool,
) -> Result<Box<dyn Layer<S> + Send + Sync>, TelemetryError>
where
    S: tracing::Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let cap = Targets::new()
        .with_default(LevelFilter::TRACE)
        .with_targets(QUIET_TARGETS.map(|target| (target, LevelFilter::WARN)));
    let filter = EnvFilter::builder()
        .parse(format!("{NAMED_ONLY},{}", settings.filter()))
        .map_err(|source| TelemetryError::Filter {
            level: settings.log_level.clone(),
            source,
        })?
        .and(cap);

    let layer = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        .with_ansi(colours);
    Ok(match settings.log_format {
        LogFormat::Text => layer
            .fmt_fields(crate::escape::EscapingLogFormatter)
            .with_filter(filter)
            .boxed(),
        LogFormat::Json => layer
            .json()
            .flatten_event(true)
            .with_current_span(true)
            .with_span_list(false)
            .with_filter(filter)
            .boxed(),
    })
}

impl Telemetry {
    /// Flushes the remaining spans, for at most [`MAX_FLUSH_TIME`].
    pub async fn shutdown(self) {
        let Some(provider) = self.traces else {
            return;
        };

        // The exporter blocks its thread while the runtime sends for it.
        let flushed =
            tokio::task::spawn_blocking(move || provider.shutdown_with_timeout(MAX_FLUSH_TIME));
        match flushed.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the last spans may be lost"),
            Err(error) => tracing::warn!(%error, "the last spans may be lost"),
        }
    }
}

/// Waits for the queued lines to be written. Call it after the runtime has ended, because tasks log when
/// they are dropped.
pub fn flush_log() {
    LOG.flush(MAX_LOG_FLUSH_TIME);
}

/// Sends panics to the log instead of to standard error.
fn log_panics() {
    panic::set_hook(Box::new(log_panic));
}

fn log_panic(info: &PanicHookInfo<'_>) {
    // The backtrace is empty unless RUST_BACKTRACE asks for it.
    let backtrace = Backtrace::capture();
    let thread = std::thread::current();
    tracing::error!(
        thread = thread.name().unwrap_or("unnamed"),
        location = info.location().map(tracing::field::display),
        %backtrace,
        "panic: {}",
        message(info)
    );

    // A panic that cannot unwind aborts the process.
    flush_log_unless_stalled();
}

/// The panic's message if it is a literal. A formatted message may quote a prompt (slicing a string
/// inside a character does), and prompts are never logged. The location identifies the panic.
fn message(info: &PanicHookInfo<'_>) -> &'static str {
    info.payload()
        .downcast_ref::<&'static str>()
        .copied()
        .unwrap_or("(text left out: it may quote what a user sent)")
}

#[cfg(test)]
mod tests;
