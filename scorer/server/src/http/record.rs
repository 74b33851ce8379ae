//! `POST /v1/routes` and `/v1/routes/report`: `Record` and `Report` of `kvatlas.v1.Routes` in JSON.

use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::Response;
use axum::routing::post;
use common_server::access::Caller;
use proto_api::v1::route_report::Event;
use proto_api::v1::{RecordRouteRequest, RouteKind, RouteReport, RouteReportRequest};
use proto_api::{Failure, FailureKind, limits};
use serde::Deserialize;
use tower::limit::GlobalConcurrencyLimitLayer;

use super::json::{self, HashNumber, HttpFailure, List, ReceivedBody};
use crate::reports::Reports;
use crate::routes::LONG_WAITS_MAX;

/// Calls that are read or answered at a time. Further ones wait unread.
const CALLS_MAX: usize = LONG_WAITS_MAX + 256;

pub fn record_route(reports: Arc<Reports>) -> Router {
    Router::new()
        .route("/v1/routes", post(record))
        .route("/v1/routes/report", post(report))
        .route_layer(GlobalConcurrencyLimitLayer::new(CALLS_MAX))
        .route_layer(DefaultBodyLimit::max(limits::MESSAGE_BYTES))
        .with_state(reports)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RouteJson {
    #[serde(default)]
    cluster: String,
    address: String,
    #[serde(default)]
    rank: u32,
    kind: KindJson,
    keys: List<HashNumber, { limits::ROUTE_KEYS }>,
    #[serde(default)]
    lifetime_ms: u32,
    #[serde(default)]
    capacity: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum KindJson {
    Speculative,
    Estimated,
}

async fn record(
    State(reports): State<Arc<Reports>>,
    body: ReceivedBody,
) -> Result<Response, HttpFailure> {
    let route: RouteJson = json::parse(&json::received(body)?)?;
    let kind = match route.kind {
        KindJson::Speculative => RouteKind::Speculative,
        KindJson::Estimated => RouteKind::Estimated,
    };
    let route = RecordRouteRequest {
        cluster: route.cluster,
        address: route.address,
        rank: route.rank,
        kind: kind.into(),
        keys: route.keys.0.into_iter().map(|key| key.0).collect(),
        lifetime_ms: route.lifetime_ms,
        capacity: route.capacity,
    };

    let revision = reports.routes().record(route.try_into(), None).await?.0;
    json::ok_response(&serde_json::json!({ "revision": revision }))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReportsJson {
    reports: List<ReportJson, { limits::ROUTE_REPORTS }>,
    #[serde(default)]
    scheduler: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReportJson {
    ticket: String,
    event: EventJson,
    endpoint: String,
    prefill: Option<String>,
    status: Option<u32>,
    prompt_tokens: Option<u32>,
    cached_tokens: Option<u32>,
    completion_tokens: Option<u32>,
    first_token_ms: Option<u32>,
    duration_ms: Option<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum EventJson {
    Sent,
    Done,
    Failed,
    Cancelled,
}

async fn report(
    State(reports): State<Arc<Reports>>,
    caller: Caller,
    body: ReceivedBody,
) -> Result<Response, HttpFailure> {
    let body = json::received(body)?;
    if body.len() > limits::ROUTE_MESSAGE_BYTES {
        let text = format!(
            "the body has {} bytes; send at most {} at a time",
            body.len(),
            limits::ROUTE_MESSAGE_BYTES
        );
        return Err(Failure::of_field(FailureKind::TooLarge, "body", text).into());
    }

    let read: ReportsJson = json::parse(&body)?;
    let request = RouteReportRequest {
        reports: read.reports.0.into_iter().map(RouteReport::from).collect(),
        scheduler: read.scheduler,
    };
    json::ok_response(&reports.take(&caller, request).await?)
}

impl From<ReportJson> for RouteReport {
    fn from(report: ReportJson) -> Self {
        let event = match report.event {
            EventJson::Sent => Event::Sent,
            EventJson::Done => Event::Done,
            EventJson::Failed => Event::Failed,
            EventJson::Cancelled => Event::Cancelled,
        };
        Self {
            ticket: report.ticket,
            event: event.into(),
            endpoint: report.endpoint,
            prefill: report.prefill.unwrap_or_default(),
            status: report.status.unwrap_or(0),
            prompt_tokens: report.prompt_tokens,
            cached_tokens: report.cached_tokens,
            completion_tokens: report.completion_tokens,
            first_token_ms: report.first_token_ms,
            duration_ms: report.duration_ms,
        }
    }
}
