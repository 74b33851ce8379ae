//! The gRPC front end: all services on one listener. The services only convert messages.

mod drains;
mod headers;
mod index;
mod live_view;
mod more;
mod pods;
mod routes;
mod scorer;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use common_server::guard::{RequestTimeout, catch_panics};
use common_server::listener::{BoundPort, ListenerSettings};
use common_server::telemetry::TraceRequests;
use futures::future::BoxFuture;
use indexer_store::IndexWatch;
use proto_api::llmd::indexer_service_server::IndexerServiceServer;
use proto_api::v1::drains_server::{self, DrainsServer};
use proto_api::v1::index_server::IndexServer;
use proto_api::v1::live_view_server::LiveViewServer;
use proto_api::v1::routes_server::RoutesServer;
use proto_api::v1::scorer_server::ScorerServer;
use proto_api::{DESCRIPTORS, Failure, FailureKind, limits};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Response;
use tonic::service::LayerExt;
use tonic::transport::Server;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::server::HealthReporter;
use tonic_reflection::server::Builder;
use tower::ServiceBuilder;
use tower::limit::GlobalConcurrencyLimitLayer;

pub use self::more::MoreServices;
use crate::panics::panicked;
use crate::routes::Routes;
use crate::scorer::Scorer;

/// The largest HTTP/2 frame: enough for a prompt of some ten thousand tokens. Each frame costs a
/// poll of the connection, and most prompts need several frames of the default 16 KiB. A connection
/// buffers at most one incomplete frame.
const FRAME_BYTES: u32 = 256 << 10;

/// Size limit of health and reflection requests, which hold little more than names.
const SMALL_MESSAGE_BYTES: usize = 4 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GrpcSettings {
    /// Concurrent streams and calls on one connection.
    pub per_connection: u32,
    /// Idle time after which a connection is pinged.
    pub keepalive: Duration,
    /// How long a new connection may take to send the HTTP/2 preface.
    pub preface: Duration,
    /// How long a message may take to get a permit and to arrive. Queries get the scorer's deadline
    /// on top.
    pub arrival: Duration,
    /// Grace period at shutdown, on top of the scorer's deadline. A connection that is still open
    /// after both is only waiting for its client, and is closed.
    pub last_answers: Duration,
}

impl Default for GrpcSettings {
    fn default() -> Self {
        Self {
            per_connection: 1024,
            keepalive: Duration::from_secs(30),
            preface: Duration::from_secs(10),
            arrival: Duration::from_secs(10),
            last_answers: Duration::from_secs(2),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum GrpcError {
    #[error("gRPC server failed")]
    Transport(#[from] tonic::transport::Error),
    #[error("reflection descriptors cannot be read")]
    Reflection(#[from] tonic_reflection::server::Error),
    #[error("{stores} stores given for {replicas} replicas; give one for each, in the same order")]
    Stores { stores: usize, replicas: usize },
}

/// Implements all services, one per file.
struct GrpcService {
    scorer: Arc<Scorer>,
    routes: Arc<Routes>,
    /// In the order of the scorer's replicas.
    stores: Vec<Arc<dyn IndexWatch>>,
    stop: CancellationToken,
}

/// Serves scorer, index, routes, live view, llm-d, health and reflection until `stop`, then returns once the
/// in-flight calls are answered. Stalled clients delay the return by at most the scorer's deadline
/// plus [`GrpcSettings::last_answers`]. `stores` are the stores that the scorer's replicas follow,
/// in the same order.
pub fn serve(
    port: BoundPort,
    scorer: Arc<Scorer>,
    stores: Vec<Arc<dyn IndexWatch>>,
    routes: Arc<Routes>,
    more: MoreServices,
    settings: GrpcSettings,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<(), GrpcError>> {
    Box::pin(async move {
        let replicas = scorer.scoring().replicas().iter().len();
        if stores.len() != replicas {
            let stores = stores.len();
            return Err(GrpcError::Stores { stores, replicas });
        }

        let deadline = scorer.settings().deadline;
        let access = port.access().grpc();
        let connections = ListenerSettings {
            connections_max: usize::MAX,
            opening_timeout: settings.preface,
        };
        let incoming = port
            .listen(connections, stop.clone())
            .grpc(deadline.saturating_add(settings.last_answers));

        let (reporter, health) = tonic_health::server::health_reporter();
        let reporting = report_health(reporter, Arc::clone(&scorer), stop.clone());
        let metrics = scorer.metrics().clone();
        let catch = catch_panics(move || failed(panicked(&metrics)));
        let service = GrpcService {
            scorer,
            routes,
            stores,
            stop: stop.clone(),
        };
        let services = all_services(service, health, more, settings.arrival)?;

        let served = Server::builder()
            .layer(TraceRequests)
            .layer(access)
            .layer(ServiceBuilder::new().map_response(headers::map_unary_status))
            .layer(catch)
            .concurrency_limit_per_connection(settings.per_connection as usize)
            .max_concurrent_streams(settings.per_connection)
            .http2_keepalive_interval(Some(settings.keepalive))
            .max_frame_size(FRAME_BYTES)
            .add_routes(services)
            .serve_with_incoming_shutdown(incoming, stop.cancelled_owned());

        // The end of the health reports must not end the server.
        let reported = async {
            reporting.await;
            std::future::pending::<Infallible>().await
        };
        tokio::select! {
            served = served => Ok(served?),
            never = reported => match never {},
        }
    })
}

/// The services of the port, each with its limits. `arrival` is [`GrpcSettings::arrival`].
fn all_services(
    service: GrpcService,
    health: HealthServer<impl Health>,
    more: MoreServices,
    arrival: Duration,
) -> Result<tonic::service::Routes, GrpcError> {
    let settings = service.scorer.settings();
    let max_bytes = settings.message_bytes();

    // A message is read before it can be refused, so concurrent messages are limited, as for HTTP.
    // Health checks are small and must not wait behind them, so they bypass the limit.
    let timeout = RequestTimeout {
        limit: settings.deadline.saturating_add(arrival),
        refusal: |limit| failed(timed_out(limit)),
    };
    let concurrency = GlobalConcurrencyLimitLayer::new(settings.in_flight.saturating_mul(2));
    let limited = ServiceBuilder::new().layer(timeout).layer(concurrency);

    let service = Arc::new(service);
    let scores = ScorerServer::from_arc(Arc::clone(&service)).max_decoding_message_size(max_bytes);
    let index = IndexServer::from_arc(Arc::clone(&service)).max_decoding_message_size(max_bytes);
    let routes = RoutesServer::from_arc(Arc::clone(&service))
        .max_decoding_message_size(limits::ROUTE_MESSAGE_BYTES);
    let live_view = LiveViewServer::from_arc(Arc::clone(&service))
        .max_decoding_message_size(common_live::MESSAGE_BYTES_MAX);
    let drains = DrainsServer::from_arc(Arc::clone(&service))
        .max_decoding_message_size(limits::ROUTE_MESSAGE_BYTES);
    let pods = IndexerServiceServer::from_arc(service).max_decoding_message_size(max_bytes);
    let health = health.max_decoding_message_size(SMALL_MESSAGE_BYTES);
    let services = more
        .routes
        .add_service(limited.named_layer(scores))
        .add_service(limited.named_layer(index))
        .add_service(limited.named_layer(routes))
        .add_service(limited.named_layer(drains))
        .add_service(limited.named_layer(pods))
        .add_service(timeout.named_layer(live_view))
        .add_service(timeout.named_layer(health));

    let names = [
        &HEALTH_SERVICES[1..],
        &[drains_server::SERVICE_NAME, "grpc.health.v1.Health"],
        &more.names,
    ]
    .concat();
    with_reflection(services, &names)
}

pub(crate) fn failed(failure: Failure) -> Response<Body> {
    Status::from(failure).into_http()
}

/// Without this timeout, a client that sends only part of a message would hold its permit for as
/// long as its connection lives.
fn timed_out(limit: Duration) -> Failure {
    let text = format!(
        "the request was not there as a whole, and answered, within {} ms, waiting for others \
         included; send it in one go, or ask another scorer",
        limit.as_millis()
    );
    Failure::new(FailureKind::DeadlineExceeded, text)
}

/// The service names of gRPC health checks. The empty name is the whole server.
const HEALTH_SERVICES: [&str; 5] = [
    "",
    "kvatlas.v1.Scorer",
    "kvatlas.v1.Index",
    "kvatlas.v1.Routes",
    "indexer.v1.IndexerService",
];

/// Reports the scorer as serving from when its stores are loaded until `stop` or until it turns
/// callers away. A scorer that loses a store later still serves, because its answers report their
/// age.
async fn report_health(reporter: HealthReporter, scorer: Arc<Scorer>, stop: CancellationToken) {
    set_health(&reporter, ServingStatus::NotServing).await;

    let ready = scorer.scoring().replicas().ready();
    let draining = stop.run_until_cancelled(scorer.draining());
    tokio::pin!(draining);
    tokio::select! {
        _ = &mut draining => return,
        () = ready => {}
    }

    set_health(&reporter, ServingStatus::Serving).await;
    draining.await;
    set_health(&reporter, ServingStatus::NotServing).await;
}

async fn set_health(reporter: &HealthReporter, status: ServingStatus) {
    for name in HEALTH_SERVICES {
        reporter.set_service_status(name, status).await;
    }
}

/// Adds both versions of reflection.
fn with_reflection(
    services: tonic::service::Routes,
    names: &[&str],
) -> Result<tonic::service::Routes, GrpcError> {
    let v1 = reflection(names).build_v1()?;
    let v1alpha = reflection(names).build_v1alpha()?;
    Ok(services
        .add_service(v1.max_decoding_message_size(SMALL_MESSAGE_BYTES))
        .add_service(v1alpha.max_decoding_message_size(SMALL_MESSAGE_BYTES)))
}

/// Lists only these services. The descriptors have those of every port.
fn reflection(names: &[&str]) -> Builder<'static> {
    let all = Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    let names = names
        .iter()
        .copied()
        .chain(["grpc.reflection.v1.ServerReflection"]);
    names.fold(all, Builder::with_service_name)
}
