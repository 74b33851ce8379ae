//! `kvatlas.v1.Picker` in JSON, at `POST /v1/pick`, `/v1/pick/batch` and `/v1/pick/report`.
//!
//! These routes read bodies and report errors with the scorer's JSON reader, so that callers meet
//! one set of limits and messages. They are here because the router does not import the scorer.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, HeaderValue};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use common_server::access::Caller;
use common_server::guard::catch_panics;
use common_server::long_waits::LongWaitLimiter;
use common_server::telemetry::TraceContextLayer;
use proto_api::v1::pick_report::Event;
use proto_api::v1::pick_request::Input;
use proto_api::{Failure, FailureKind, limits, v1};
use router_decision::REGIONS_HEADER;
use router_pick_api::PickService;
use scorer_server::json::{self, Base64, HttpFailure, InnerLists, List, ReceivedBody};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use tower::ServiceBuilder;
use tower::limit::GlobalConcurrencyLimitLayer;

/// Picks that may wait long, as in flow control. Each holds one of the connections that `Score` needs
/// too.
const LONG_WAITS_MAX: usize = 2 * PickService::CALLS_MAX;

pub(super) fn routes(service: PickService) -> Router {
    let waits = Arc::new(LongWaitLimiter::new(LONG_WAITS_MAX));
    let picks_limit = GlobalConcurrencyLimitLayer::new(PickService::CALLS_MAX);
    // Reports free capacity for the picks that wait in flow control, so they have their own limit.
    let reports_limit = GlobalConcurrencyLimitLayer::new(PickService::CALLS_MAX);

    let layers = ServiceBuilder::new()
        .layer(TraceContextLayer)
        .layer(DefaultBodyLimit::max(limits::MESSAGE_BYTES))
        .layer(catch_panics(|| {
            let message = "answering failed by a fault of the picker; its log says where";
            HttpFailure::from(Failure::new(FailureKind::Internal, message)).into_response()
        }));

    Router::new()
        .route("/v1/pick", post(pick).layer(picks_limit.clone()))
        .route("/v1/pick/batch", post(pick_batch).layer(picks_limit))
        .route_layer(from_fn_with_state(waits, refuse_excess))
        .route("/v1/pick/report", post(report).layer(reports_limit))
        .route_layer(layers)
        .with_state(service)
}

async fn refuse_excess(
    State(waits): State<Arc<LongWaitLimiter>>,
    request: Request,
    next: Next,
) -> Result<Response, HttpFailure> {
    waits.run(next.run(request)).await.ok_or_else(|| {
        let message = format!("{LONG_WAITS_MAX} picks wait for their responses: try again");
        Failure::new(FailureKind::Busy, message).into()
    })
}

async fn pick(
    State(service): State<PickService>,
    caller: Caller,
    headers: HeaderMap,
    body: ReceivedBody,
) -> Result<Response, HttpFailure> {
    check_regions(&service, &headers)?;

    let request = json::read(body, "tokens", |body, tokens| {
        let mut parsed: PickJson<'_> = json::parse_query(body)?;
        parsed.tokens = tokens.or(parsed.tokens);
        parsed.into_request(body)
    })?;

    let response = service
        .picks()
        .pick(request, service.rights(&caller))
        .await?;
    json::ok_response(&response)
}

async fn pick_batch(
    State(service): State<PickService>,
    caller: Caller,
    headers: HeaderMap,
    body: ReceivedBody,
) -> Result<Response, HttpFailure> {
    check_regions(&service, &headers)?;

    let body = json::received(body)?;
    let parsed: BatchJson<'_> = json::parse_query(&body)?;

    let mut requests = Vec::with_capacity(parsed.requests.0.len());
    for (index, request) in parsed.requests.0.into_iter().enumerate() {
        let request = request.into_request(&body).map_err(|failure| Failure {
            field: Some(format!("requests[{index}].input").into()),
            ..failure
        })?;
        requests.push(request);
    }
    let batch = v1::PickBatchRequest {
        requests,
        candidates: parsed.candidates.unwrap_or_default().0,
    };

    let response = service
        .picks()
        .pick_batch(batch, service.rights(&caller))
        .await?;
    json::ok_response(&response)
}

async fn report(
    State(service): State<PickService>,
    caller: Caller,
    body: ReceivedBody,
) -> Result<Response, HttpFailure> {
    let parsed: ReportsJson = json::parse(&json::received(body)?)?;
    let request = v1::PickReportRequest {
        reports: parsed.reports.0.into_iter().map(Into::into).collect(),
    };

    let rights = service.rights(&caller);
    let response = service.picks().report(request, rights).await?;
    json::ok_response(&response)
}

fn check_regions(service: &PickService, headers: &HeaderMap) -> Result<(), Failure> {
    let lists = headers.get_all(REGIONS_HEADER).iter();
    service
        .picks()
        .check_regions_header(lists.map(HeaderValue::as_bytes))
}

/// Fields as in `kvatlas.v1.PickRequest`. Request bodies are embedded as JSON objects.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PickJson<'a> {
    request_id: Option<String>,
    model: Option<String>,
    text: Option<String>,
    #[serde(borrow)]
    chat: Option<&'a RawValue>,
    #[serde(borrow)]
    completion: Option<&'a RawValue>,
    #[serde(borrow)]
    responses: Option<&'a RawValue>,
    #[serde(borrow)]
    messages: Option<&'a RawValue>,
    tokens: Option<Vec<u32>>,
    token_ids_le: Option<Base64>,
    cache_salt: Option<String>,
    candidates: Option<List<String, { limits::CANDIDATES }>>,
    conversation: Option<String>,
    priority: Option<i32>,
    tenant: Option<String>,
    ttl_ms: Option<u32>,
    samples: Option<u32>,
    regions: Option<List<String, { limits::REGIONS }>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchJson<'a> {
    #[serde(borrow, deserialize_with = "batch_requests")]
    requests: BatchRequests<'a>,
    candidates: Option<List<String, { limits::CANDIDATES }>>,
}

type BatchRequests<'a> = List<PickJson<'a>, { limits::PICK_BATCH }>;

fn batch_requests<'de: 'a, 'a, D: Deserializer<'de>>(
    json: D,
) -> Result<BatchRequests<'a>, D::Error> {
    let candidates = InnerLists {
        name: "candidates",
        length: |request: &PickJson<'a>| request.candidates.as_ref().map_or(0, |list| list.0.len()),
        limit: limits::PICK_BATCH_NAMES,
    };
    List::deserialize_with_inner(json, candidates)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReportsJson {
    reports: List<ReportJson, { limits::PICK_REPORTS }>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReportJson {
    ticket: String,
    event: EventJson,
    endpoint: Option<String>,
    status: Option<u32>,
    prompt_tokens: Option<u32>,
    cached_tokens: Option<u32>,
    completion_tokens: Option<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum EventJson {
    FirstToken,
    Done,
    Failed,
    Cancelled,
}

impl PickJson<'_> {
    fn into_request(self, body: &Bytes) -> Result<v1::PickRequest, Failure> {
        let raw = |part: &RawValue| body.slice_ref(part.get().as_bytes());
        let input = json::one_input([
            self.text.map(Input::Text),
            self.chat.map(raw).map(Input::Chat),
            self.completion.map(raw).map(Input::Completion),
            self.responses.map(raw).map(Input::Responses),
            self.messages.map(raw).map(Input::Messages),
            self.tokens.map(|ids| Input::Tokens(v1::PickTokens { ids })),
            self.token_ids_le.map(|ids| Input::TokenIdsLe(ids.0)),
        ])?;

        Ok(v1::PickRequest {
            request_id: self.request_id.unwrap_or_default(),
            model: self.model.unwrap_or_default(),
            input,
            cache_salt: self.cache_salt,
            candidates: self.candidates.unwrap_or_default().0,
            conversation: self.conversation.unwrap_or_default(),
            priority: self.priority,
            tenant: self.tenant.unwrap_or_default(),
            ttl_ms: self.ttl_ms.unwrap_or_default(),
            samples: self.samples.unwrap_or_default(),
            regions: self.regions.unwrap_or_default().0,
        })
    }
}

impl From<ReportJson> for v1::PickReport {
    fn from(report: ReportJson) -> Self {
        let event = match report.event {
            EventJson::FirstToken => Event::FirstToken,
            EventJson::Done => Event::Done,
            EventJson::Failed => Event::Failed,
            EventJson::Cancelled => Event::Cancelled,
        };

        Self {
            ticket: report.ticket,
            event: event.into(),
            endpoint: report.endpoint.unwrap_or_default(),
            status: report.status.unwrap_or_default(),
            prompt_tokens: report.prompt_tokens,
            cached_tokens: report.cached_tokens,
            completion_tokens: report.completion_tokens,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::body::Body;
    use axum::http::StatusCode;
    use common_server::long_waits::LONG_WAIT;
    use futures::future::join_all;
    use tower::ServiceExt;

    use super::*;

    /// How many of 3,000 concurrent picks are refused, if each takes this long.
    async fn refused_picks(time: Duration) -> usize {
        let waits = Arc::new(LongWaitLimiter::new(LONG_WAITS_MAX));
        let router = Router::new()
            .route("/v1/pick", post(move || tokio::time::sleep(time)))
            .route_layer(from_fn_with_state(waits, refuse_excess));

        let request = || Request::post("/v1/pick").body(Body::empty()).unwrap();
        let responses = join_all((0..3_000).map(|_| router.clone().oneshot(request()))).await;

        let statuses = responses
            .into_iter()
            .flatten()
            .map(|response| response.status());
        statuses
            .filter(|status| *status == StatusCode::TOO_MANY_REQUESTS)
            .count()
    }

    #[tokio::test(start_paused = true)]
    async fn burst_of_http_picks_is_answered_whole() {
        assert_eq!(refused_picks(LONG_WAIT / 2).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn http_picks_that_wait_long_are_limited() {
        assert_eq!(refused_picks(LONG_WAIT * 2).await, 3_000 - LONG_WAITS_MAX);
    }
}
