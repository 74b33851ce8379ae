//! The listener for operators and probes: `/healthz`, `/readyz`, `/metrics`, `/v1/process`.
//!
//! A role with its own HTTP port merges [`router`] into its routes. Other roles serve [`router`]
//! through [`crate::http::serve`].

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Json, Response};
use axum::routing::get;
use parking_lot::Mutex;
use prometheus_client::encoding::prometheus_text;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::finding::{self, Finding};
use crate::metrics::{CONTENT_TYPE, Metrics, Registry};

const OPENMETRICS_MEDIA_TYPE: &[u8] = b"application/openmetrics-text";

pub fn router(metrics: Metrics, readiness: Readiness) -> Router {
    Router::new()
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz).with_state(readiness))
        .route("/metrics", get(encode_metrics).with_state(metrics))
        .route("/v1/process", get(report_process))
}

/// Serves an OpenAPI description, which is written in YAML, as JSON and with this build's version.
pub fn openapi(yaml: &'static str) -> Router {
    let describe = move || async move {
        let mut description = crate::config::yaml::parse(yaml)
            .map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
        description["info"]["version"] = env!("CARGO_PKG_VERSION").into();
        Ok::<_, (StatusCode, String)>(Json(description))
    };
    Router::new().route("/openapi.json", get(describe))
}

/// The answer of `/v1/process`.
#[derive(Debug, Serialize, Deserialize)]
pub struct ProcessReport {
    /// What is wrong with the process itself.
    pub findings: Vec<Finding>,
}

async fn report_process() -> Json<ProcessReport> {
    let findings = finding::current();
    Json(ProcessReport { findings })
}

/// Liveness: succeeds whenever the process responds. No other condition may cause a restart.
async fn healthz() -> &'static str {
    "ok\n"
}

/// 200 if every condition holds. Otherwise 503 with the conditions that do not.
async fn readyz(State(readiness): State<Readiness>) -> Response {
    let report = readiness.report();
    let status = if report.ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (status, Json(report)).into_response()
}

/// Responds in OpenMetrics if `Accept` names it, as Prometheus does, and otherwise in plain text.
async fn encode_metrics(State(metrics): State<Metrics>, headers: HeaderMap) -> Response {
    let (content_type, encoded) = if accepts_openmetrics(&headers) {
        (CONTENT_TYPE, metrics.encode())
    } else {
        (prometheus_text::CONTENT_TYPE, metrics.encode_classic())
    };

    match encoded {
        Ok(text) => ([(header::CONTENT_TYPE, content_type)], text).into_response(),
        Err(error) => {
            tracing::error!(%error, "metrics could not be written");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

fn accepts_openmetrics(headers: &HeaderMap) -> bool {
    let accepted = headers.get(header::ACCEPT).map(HeaderValue::as_bytes);
    accepted
        .unwrap_or_default()
        .windows(OPENMETRICS_MEDIA_TYPE.len())
        .any(|part| part == OPENMETRICS_MEDIA_TYPE)
}

/// The readiness conditions of one process. Clones share them. A process without conditions is
/// ready.
#[derive(Clone, Debug, Default)]
pub struct Readiness {
    /// In the order of registration.
    gates: Arc<Mutex<Vec<Arc<ReadinessCondition>>>>,
    draining: CancellationToken,
}

#[derive(Debug)]
struct ReadinessCondition {
    name: String,
    /// `None` while the condition holds.
    waiting_for: Mutex<Option<String>>,
}

/// One readiness condition, initially unmet. Dropping the gate leaves it unmet for good, because
/// its owner has stopped.
#[derive(Debug)]
pub struct ReadinessConditionHandle(Arc<ReadinessCondition>);

/// The answer of `/readyz`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadinessReport {
    pub ready: bool,
    /// The unmet conditions, in the order of registration.
    pub waiting: Vec<UnmetReadinessCondition>,
}

/// One condition that does not hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnmetReadinessCondition {
    pub name: String,
    pub reason: String,
}

impl Readiness {
    /// Starts without conditions. Cancelling `stop` makes the process unready for good, so traffic
    /// moves away while in-flight requests finish.
    #[must_use]
    pub fn until(stop: &CancellationToken) -> Self {
        Self {
            gates: Arc::default(),
            draining: stop.child_token(),
        }
    }

    pub fn register(&self, registry: &mut Registry) {
        let readiness = self.clone();
        registry.collect(move |scrape| {
            scrape.gauge(
                "kvatlas_process_ready",
                "1 if the process is ready, as at /readyz, and otherwise 0",
                u64::from(readiness.report().ready),
            );
        });
    }

    /// Registers a condition that does not hold yet.
    #[must_use]
    pub fn gate(&self, name: impl Into<String>) -> ReadinessConditionHandle {
        let gate = Arc::new(ReadinessCondition {
            name: name.into(),
            waiting_for: Mutex::new(Some("starting".to_owned())),
        });
        self.gates.lock().push(Arc::clone(&gate));
        ReadinessConditionHandle(gate)
    }

    #[must_use]
    pub fn report(&self) -> ReadinessReport {
        let mut waiting = Vec::new();
        if self.draining.is_cancelled() {
            waiting.push(UnmetReadinessCondition {
                name: "process".to_owned(),
                reason: "draining".to_owned(),
            });
        }
        waiting.extend(self.gates.lock().iter().filter_map(|gate| gate.not_ready()));

        ReadinessReport {
            ready: waiting.is_empty(),
            waiting,
        }
    }
}

impl ReadinessCondition {
    fn not_ready(&self) -> Option<UnmetReadinessCondition> {
        let reason = self.waiting_for.lock().clone()?;
        let name = self.name.clone();
        Some(UnmetReadinessCondition { name, reason })
    }
}

impl ReadinessConditionHandle {
    pub fn ready(&self) {
        *self.0.waiting_for.lock() = None;
    }

    pub fn not_ready(&self, reason: impl Into<String>) {
        *self.0.waiting_for.lock() = Some(reason.into());
    }
}

impl Drop for ReadinessConditionHandle {
    fn drop(&mut self) {
        self.not_ready("stopped");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(readiness: &Readiness) -> Vec<(String, String)> {
        let report = readiness.report();
        assert_eq!(report.ready, report.waiting.is_empty());
        report
            .waiting
            .into_iter()
            .map(|entry| (entry.name, entry.reason))
            .collect()
    }

    fn pair(name: &str, reason: &str) -> (String, String) {
        (name.to_owned(), reason.to_owned())
    }

    #[test]
    fn readiness_requires_all_gates_ready() {
        let readiness = Readiness::default();
        assert!(readiness.report().ready);

        let watch = readiness.gate("watch");
        let model = readiness.gate("model");
        assert_eq!(
            waiting(&readiness),
            [pair("watch", "starting"), pair("model", "starting")]
        );

        watch.ready();
        model.ready();
        assert!(readiness.report().ready);

        watch.not_ready("store away");
        assert_eq!(waiting(&readiness), [pair("watch", "store away")]);
    }

    #[test]
    fn readiness_reports_draining_and_dropped_gates() {
        let stop = CancellationToken::new();
        let readiness = Readiness::until(&stop);
        let gate = readiness.gate("watch");
        gate.ready();

        stop.cancel();
        assert_eq!(waiting(&readiness), [pair("process", "draining")]);

        drop(gate);
        assert_eq!(
            waiting(&readiness),
            [pair("process", "draining"), pair("watch", "stopped")]
        );
    }
}
