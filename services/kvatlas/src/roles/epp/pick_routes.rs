//! `kvatlas.v1.Picker` over gRPC, and in JSON at `POST /v1/pick`, `/v1/pick/batch` and
//! `/v1/pick/report`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use common_server::access::Right;
use common_server::audit::Caller;
use common_server::guard::{RequestTimeout, catch_panics};
use common_server::telemetry::TraceRequests;
use ipnet::IpNet;
use proto_api::v1::pick_report::Event;
use proto_api::v1::pick_request::Input;
use proto_api::v1::picker_server::{self, PickerServer};
use proto_api::{Failure, FailureKind, limits, v1};
use router_decision::PickerSettings;
use router_pick_api::{PickRights, Picks};
use scorer_server::json::{self, Base64, HttpFailure, ReceivedBody};
use scorer_server::{GrpcSettings, MoreServices};
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::service::{LayerExt, Routes};
use tonic::{Request, Status};
use tower::ServiceBuilder;
use tower::limit::GlobalConcurrencyLimitLayer;

use crate::config::Config;
use crate::roles::Process;
use crate::roles::port::{bind_grpc, bound_url};

/// Calls that are read or answered at a time. Further ones wait unread.
const CALLS_MAX: usize = 1024;

/// For a gRPC message to arrive and a batch to be placed, beside the wait in flow control.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(crate) struct PickService {
    picks: Arc<Picks>,
    operators: Arc<[IpNet]>,
    timeout: Duration,
    /// Of gRPC's calls only half may be picks, so that reports never wait behind flow control.
    grpc_picks: Arc<Semaphore>,
}

impl PickService {
    pub(super) fn new(picks: Arc<Picks>, section: &PickerSettings) -> Self {
        Self {
            picks,
            operators: section.operator_networks.as_slice().into(),
            timeout: CALL_TIMEOUT.saturating_add(section.flow_control.timeout),
            grpc_picks: Arc::new(Semaphore::new(CALLS_MAX)),
        }
    }

    pub(super) fn http(&self) -> Router {
        let calls = GlobalConcurrencyLimitLayer::new(CALLS_MAX);
        // Reports make room for the picks that wait in flow control, so they have their own limit.
        let reports = GlobalConcurrencyLimitLayer::new(CALLS_MAX);
        let layers = ServiceBuilder::new()
            .layer(TraceRequests)
            .layer(DefaultBodyLimit::max(limits::MESSAGE_BYTES))
            .layer(catch_panics(|| {
                let message = "answering failed by a fault of the picker; its log says where";
                HttpFailure::from(Failure::new(FailureKind::Internal, message)).into_response()
            }));
        Router::new()
            .route("/v1/pick", post(pick).layer(calls.clone()))
            .route("/v1/pick/batch", post(pick_batch).layer(calls))
            .route("/v1/pick/report", post(report).layer(reports))
            .route_layer(layers)
            .with_state(self.clone())
    }

    pub(crate) fn grpc(&self) -> MoreServices {
        let refusal = |limit| {
            let message = format!("the request was not there, and answered, within {limit:?}");
            Status::deadline_exceeded(message).into_http()
        };
        let limit = self.timeout;
        let layers = ServiceBuilder::new()
            .layer(RequestTimeout { limit, refusal })
            .layer(GlobalConcurrencyLimitLayer::new(2 * CALLS_MAX));
        let server = PickerServer::new(self.clone());
        let server = server.max_decoding_message_size(limits::MESSAGE_BYTES);
        MoreServices {
            routes: Routes::new(layers.named_layer(server)),
            names: vec![picker_server::SERVICE_NAME],
        }
    }

    /// Serves gRPC at `epp.pick_grpc`, if that is set. Returns its URL.
    pub(crate) async fn serve_grpc(
        &self,
        config: &Config,
        process: &mut Process,
    ) -> Result<Option<String>> {
        let Some(address) = &config.epp.pick_grpc else {
            return Ok(None);
        };
        let port = bind_grpc(config, address).await?;
        let (url, stop) = (bound_url(&port)?, process.roles.stop());
        let served = self.grpc().serve(port, GrpcSettings::default(), stop);
        process.roles.spawn("gRPC of Pick", Box::pin(served));
        Ok(Some(url))
    }

    fn admit(&self) -> Result<SemaphorePermit<'_>, Failure> {
        self.grpc_picks.try_acquire().map_err(|_| {
            let message = format!("{CALLS_MAX} picks wait for their answers: try again");
            Failure::new(FailureKind::Busy, message)
        })
    }

    /// Without a list of clients everybody may write. Even then only operators add engines, because
    /// an engine of the pool receives prompts and the engines' key.
    fn rights(&self, caller: &Caller) -> PickRights {
        let writes = caller.right().is_none_or(|right| right >= Right::Write);
        let ip = caller.address().map(|address| address.ip().to_canonical());
        let is_operator = ip.is_some_and(|ip| self.operators.iter().any(|it| it.contains(&ip)));
        let adds = writes && (caller.right().is_some() || caller.is_local() || is_operator);
        PickRights { writes, adds }
    }
}

/// The routes of a process that has no picker.
pub(crate) fn without_picker() -> Router {
    let refuse = post(async || {
        let message = "this process has no picker: give it engines (--endpoint HOST:PORT), or \
                       let callers bring them (--endpoint candidates), or ask `kvatlas epp`";
        HttpFailure::from(Failure::new(FailureKind::FailedPrecondition, message))
    });
    let paths = ["/v1/pick", "/v1/pick/batch", "/v1/pick/report"].into_iter();
    paths.fold(Router::new(), |all, path| all.route(path, refuse.clone()))
}

#[tonic::async_trait]
impl picker_server::Picker for PickService {
    async fn pick(
        &self,
        request: Request<v1::PickRequest>,
    ) -> Result<tonic::Response<v1::PickResponse>, Status> {
        let _permit = self.admit()?;
        let rights = self.rights(&Caller::of(request.extensions()));
        Ok(self.picks.pick(request.into_inner(), rights).await?.into())
    }

    async fn pick_batch(
        &self,
        request: Request<v1::PickBatchRequest>,
    ) -> Result<tonic::Response<v1::PickBatchResponse>, Status> {
        let _permit = self.admit()?;
        let rights = self.rights(&Caller::of(request.extensions()));
        let picks = self.picks.pick_batch(request.into_inner(), rights);
        Ok(picks.await?.into())
    }

    async fn report(
        &self,
        request: Request<v1::PickReportRequest>,
    ) -> Result<tonic::Response<v1::PickReportResponse>, Status> {
        let rights = self.rights(&Caller::of(request.extensions()));
        Ok(self.picks.report(request.into_inner(), rights)?.into())
    }
}

async fn pick(
    State(service): State<PickService>,
    caller: Caller,
    body: ReceivedBody,
) -> Result<Response, HttpFailure> {
    let request = json::read(body, "tokens", |body, tokens| {
        let mut read: PickJson<'_> = json::parse(body)?;
        read.tokens = tokens.or(read.tokens);
        read.into_request(body)
    })?;
    let picked = service.picks.pick(request, service.rights(&caller));
    json::ok_response(&picked.await?)
}

async fn pick_batch(
    State(service): State<PickService>,
    caller: Caller,
    body: ReceivedBody,
) -> Result<Response, HttpFailure> {
    let body = json::received(body)?;
    let read: BatchJson<'_> = json::parse(&body)?;
    let requests = read.requests.into_iter().enumerate().map(|(at, read)| {
        read.into_request(&body).map_err(|failure| Failure {
            field: Some(format!("requests[{at}].input").into()),
            ..failure
        })
    });
    let batch = v1::PickBatchRequest {
        requests: requests.collect::<Result<_, _>>()?,
        candidates: read.candidates.unwrap_or_default(),
    };
    let picked = service.picks.pick_batch(batch, service.rights(&caller));
    json::ok_response(&picked.await?)
}

async fn report(
    State(service): State<PickService>,
    caller: Caller,
    body: ReceivedBody,
) -> Result<Response, HttpFailure> {
    let read: ReportsJson = json::parse(&json::received(body)?)?;
    let reports = read.reports.into_iter().map(Into::into).collect();
    let request = v1::PickReportRequest { reports };
    json::ok_response(&service.picks.report(request, service.rights(&caller))?)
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
    candidates: Option<Vec<String>>,
    conversation: Option<String>,
    priority: Option<i32>,
    tenant: Option<String>,
    ttl_ms: Option<u32>,
    samples: Option<u32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchJson<'a> {
    #[serde(borrow)]
    requests: Vec<PickJson<'a>>,
    candidates: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReportsJson {
    reports: Vec<ReportJson>,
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
            candidates: self.candidates.unwrap_or_default(),
            conversation: self.conversation.unwrap_or_default(),
            priority: self.priority,
            tenant: self.tenant.unwrap_or_default(),
            ttl_ms: self.ttl_ms.unwrap_or_default(),
            samples: self.samples.unwrap_or_default(),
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
