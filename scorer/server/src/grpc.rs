//! The gRPC front end: all services on one listener. The services only convert messages.

mod counting;
mod drains;
mod extra_services;
mod failures;
mod headers;
mod health;
mod index;
mod live_view;
mod pods;
mod port;
mod queued;
mod routes;
mod score_stream;
mod scorer;
mod service;
mod settings;
mod sgl_router;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use common_server::admin::Readiness;
use common_server::failed_calls::FailedCallCounters;
use common_server::guard::RequestTimeoutLayer;
use common_server::listener::ListenerSettings;
use common_server::port::BoundPort;
use futures::FutureExt;
use futures::future::BoxFuture;
use indexer_store::IndexWatch;
use proto_api::encoded::scorer_server::ScorerServer;
use proto_api::llmd::indexer_service_server::IndexerServiceServer;
use proto_api::sgl_router::kv_indexer_server::{self, KvIndexerServer};
use proto_api::v1::drains_server::DrainsServer;
use proto_api::v1::index_server::IndexServer;
use proto_api::v1::live_view_server::LiveViewServer;
use proto_api::v1::routes_server::RoutesServer;
use proto_api::{ReplicaState, limits};
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::service::LayerExt;
use tower::ServiceBuilder;
use tower::limit::GlobalConcurrencyLimitLayer;

use crate::panics::panicked;
use crate::reports::Reports;
use crate::routes::LONG_WAITS_MAX;
use crate::scorer::Scorer;
use failures::timed_out;
use health::{PortHealth, ReadinessLevel};
use port::GrpcPort;
use queued::AdmissionLayer;
use service::GrpcService;
use sgl_router::SglRouterService;

pub use self::extra_services::ExtraServices;
pub use self::failures::GrpcSetupError;
pub(crate) use self::failures::failed;
pub use self::settings::GrpcSettings;

/// The services that health and reflection know.
const SERVICES: [&str; 6] = [
    "kvatlas.v1.Scorer",
    "kvatlas.v1.Index",
    "kvatlas.v1.Routes",
    "indexer.v1.IndexerService",
    "kvatlas.v1.Drains",
    kv_indexer_server::SERVICE_NAME,
];

/// The calls of `Routes` and `Drains` that are read or answered at a time. Further ones wait unread.
const STORE_CALLS_MAX: usize = LONG_WAITS_MAX + 256;

/// Serves all services of a scorer, health and reflection until `stop`, then returns once the
/// in-flight calls are answered. Stalled clients delay the return by at most the scorer's deadline
/// plus [`GrpcSettings::last_answers`]. `stores` are the stores that the scorer's replicas follow,
/// in the same order.
pub fn serve(
    port: BoundPort,
    scorer: Arc<Scorer>,
    stores: Vec<Arc<dyn IndexWatch>>,
    reports: Arc<Reports>,
    extra_services: ExtraServices,
    settings: GrpcSettings,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<(), GrpcSetupError>> {
    Box::pin(async move {
        let replicas = scorer.scoring().replicas().iter().len();
        if stores.len() != replicas {
            let stores = stores.len();
            return Err(GrpcSetupError::Stores { stores, replicas });
        }

        let names = [&SERVICES[..], &extra_services.names].concat();
        let is_loaded = Arc::new(AtomicBool::new(false));
        let health = PortHealth::new(
            [&names[..], &[health::LIVE]].concat(),
            condition(
                Arc::clone(&scorer),
                Arc::clone(&is_loaded),
                extra_services.readiness,
            ),
            stop.clone(),
        );
        let loading = stop.run_until_cancelled(async {
            scorer.scoring().replicas().ready(&stores).await;
            is_loaded.store(true, Ordering::Relaxed);
        });

        let service = GrpcService {
            scorer: Arc::clone(&scorer),
            routes: Arc::clone(reports.routes()),
            reports,
            stores: stores.clone(),
            stop: stop.clone(),
        };
        let metrics = scorer.metrics().clone();
        let deadline = scorer.settings().deadline;
        let served = GrpcPort {
            services: add_services(extra_services.routes, service, settings.arrival),
            names,
            health,
            has_reflection: true,
            failed_calls: extra_services.failed_calls,
            on_panic: Arc::new(move || panicked(&metrics)),
            connections_max: usize::MAX,
            close_after: deadline.saturating_add(settings.last_answers),
            settings,
            stop: stop.clone(),
        };

        tokio::try_join!(loading.map(Ok), served.serve(port)).map(drop)
    })
}

/// Serves only sgl-router's call and health, until `stop`. `readiness` and `failed_calls` are the
/// process's.
pub fn serve_sgl_router(
    port: BoundPort,
    scorer: &Arc<Scorer>,
    readiness: Readiness,
    failed_calls: FailedCallCounters,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<(), GrpcSetupError>> {
    let settings = GrpcSettings::default();
    let names = vec![kv_indexer_server::SERVICE_NAME];
    let metrics = scorer.metrics().clone();

    // The process is not ready before its index is loaded.
    let is_loaded = Arc::new(AtomicBool::new(true));
    let condition = condition(Arc::clone(scorer), is_loaded, readiness);

    let served = GrpcPort {
        services: add_sgl_router(tonic::service::Routes::default(), scorer, settings.arrival),
        health: PortHealth::new(names.clone(), condition, stop.clone()),
        names,
        has_reflection: false,
        failed_calls,
        on_panic: Arc::new(move || panicked(&metrics)),
        connections_max: ListenerSettings::default().connections_max,
        close_after: settings.last_answers,
        settings,
        stop,
    };
    Box::pin(served.serve(port))
}

/// A scorer that loses a store stays ready, because its answers report their age.
fn condition(
    scorer: Arc<Scorer>,
    is_loaded: Arc<AtomicBool>,
    readiness: Readiness,
) -> impl Fn() -> ReadinessLevel {
    move || {
        if !is_loaded.load(Ordering::Relaxed) || scorer.is_draining() || !readiness.report().ready {
            return ReadinessLevel::NotReady;
        }

        let mut replicas = scorer.scoring().replicas().iter();
        if replicas.all(|replica| replica.state() == ReplicaState::Live) {
            ReadinessLevel::Live
        } else {
            ReadinessLevel::Ready
        }
    }
}

/// Adds the scorer's services, each with its limits. `arrival` is [`GrpcSettings::arrival`].
///
/// Responses are never compressed. Stock clients always offer gzip, so every call would pay for it.
fn add_services(
    others: tonic::service::Routes,
    service: GrpcService,
    arrival: Duration,
) -> tonic::service::Routes {
    let settings = service.scorer.settings();
    let max_bytes = settings.message_bytes();

    let timeout = RequestTimeoutLayer {
        limit: settings.deadline.saturating_add(arrival),
        refusal: |limit| failed(timed_out(limit)),
    };
    let queue = AdmissionLayer(Arc::clone(&service.scorer));
    let queued = ServiceBuilder::new().layer(timeout).layer(queue);

    // The other calls are limited in number, which bounds the memory of their messages.
    let concurrency = GlobalConcurrencyLimitLayer::new(settings.in_flight.saturating_mul(2));
    let limited = ServiceBuilder::new().layer(timeout).layer(concurrency);

    // Calls that wait for a store must hold no permit that others need.
    let store_calls = GlobalConcurrencyLimitLayer::new(STORE_CALLS_MAX);
    let writing = ServiceBuilder::new().layer(timeout).layer(store_calls);

    let service = Arc::new(service);
    let scores = ScorerServer::from_arc(Arc::clone(&service)).max_decoding_message_size(max_bytes);
    let index = IndexServer::from_arc(Arc::clone(&service)).max_decoding_message_size(max_bytes);
    let routes = RoutesServer::from_arc(Arc::clone(&service))
        .max_decoding_message_size(limits::ROUTE_MESSAGE_BYTES);
    let live_view = LiveViewServer::from_arc(Arc::clone(&service))
        .max_decoding_message_size(common_live::MESSAGE_BYTES_MAX);
    let drains = DrainsServer::from_arc(Arc::clone(&service))
        .max_decoding_message_size(limits::ROUTE_MESSAGE_BYTES);
    let pods =
        IndexerServiceServer::from_arc(Arc::clone(&service)).max_decoding_message_size(max_bytes);

    add_sgl_router(others, &service.scorer, arrival)
        .add_service(queued.named_layer(scores.accept_compressed(Gzip)))
        .add_service(limited.named_layer(index.accept_compressed(Gzip)))
        .add_service(writing.named_layer(routes.accept_compressed(Gzip)))
        .add_service(writing.named_layer(drains.accept_compressed(Gzip)))
        .add_service(queued.named_layer(pods.accept_compressed(Gzip)))
        .add_service(timeout.named_layer(live_view))
}

fn add_sgl_router(
    others: tonic::service::Routes,
    scorer: &Arc<Scorer>,
    arrival: Duration,
) -> tonic::service::Routes {
    let timeout = RequestTimeoutLayer {
        limit: scorer.settings().deadline.saturating_add(arrival),
        refusal: |limit| failed(timed_out(limit)),
    };
    let queue = AdmissionLayer(Arc::clone(scorer));
    let queued = ServiceBuilder::new().layer(timeout).layer(queue);

    let server = KvIndexerServer::new(SglRouterService::new(Arc::clone(scorer)))
        .max_decoding_message_size(limits::MESSAGE_BYTES);
    others.add_service(queued.named_layer(server))
}
