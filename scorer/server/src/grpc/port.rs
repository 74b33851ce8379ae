//! What the ports of `Score` and `Pick` share: health, reflection, and the life of a connection.
//!
//! A client looks its target's name up again only when it loses a connection. So each connection gets
//! a GOAWAY at its maximum age. New calls then take a new connection, and open calls and streams
//! keep the old one for as long as they last.
//!
//! Clients that use tonic are exempt, which includes all KVAtlas processes. While a stream keeps the
//! old connection open, hyper 1.12 notices the GOAWAY only at the next call, and cancels that call.
//! tonic 0.14 has one age for all connections of a server, so each connection gets its own server.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use common_server::access::AllowedClients;
use common_server::failed_calls::FailedCallCounters;
use common_server::guard::{RequestTimeoutLayer, catch_panics};
use common_server::http2::Http2Settings;
use common_server::listener::{Connection, ListenerSettings};
use common_server::port::BoundPort;
use common_server::telemetry::TraceContextLayer;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use http::Request;
use http::header::USER_AGENT;
use proto_api::{DESCRIPTORS, Failure};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::service::{LayerExt, Routes};
use tonic_health::pb::health_server::HealthServer;
use tonic_reflection::server::Builder;
use tower::ServiceBuilder;

use super::counting::FailureCountLayer;
use super::failures::{GrpcSetupError, failed, timed_out};
use super::headers;
use super::health::PortHealth;
use super::settings::GrpcSettings;

/// Size limit of health and reflection requests, which hold little more than names.
const SMALL_MESSAGE_BYTES: usize = 4 << 10;

/// A connection's age ends at a random share of the maximum, from this one on. Otherwise a client
/// would lose its connections to all scorers at once.
const AGE_SHARE_MIN: f64 = 0.75;

pub(super) struct GrpcPort {
    pub(super) services: Routes,
    /// The services' full names.
    pub(super) names: Vec<&'static str>,
    pub(super) health: Arc<PortHealth>,
    pub(super) has_reflection: bool,
    pub(super) failed_calls: FailedCallCounters,
    /// Answers a call whose handler has panicked.
    pub(super) on_panic: Arc<dyn Fn() -> Failure + Send + Sync>,
    pub(super) connections_max: usize,
    /// How long after the stop open connections are closed.
    pub(super) close_after: Duration,
    pub(super) settings: GrpcSettings,
    pub(super) stop: CancellationToken,
}

impl GrpcPort {
    /// Serves until the stop, and then until all connections have ended.
    pub(super) async fn serve(mut self, port: BoundPort) -> Result<(), GrpcSetupError> {
        self.add_standard_services()?;

        let mut connections = JoinSet::new();
        let port_closed = CancellationToken::new();
        tokio::select! {
            () = self.accept(port, &mut connections, &port_closed) => {}
            never = self.health.update_watchers() => match never {},
        }

        // A client reconnects after a GOAWAY. While the port is open, that connection would succeed,
        // and then be reset with its first call.
        port_closed.cancel();
        while connections.join_next().await.is_some() {}
        Ok(())
    }

    /// Adds health, both versions of reflection, and the answer for any other service.
    fn add_standard_services(&mut self) -> Result<(), GrpcSetupError> {
        let timeout = RequestTimeoutLayer {
            limit: self.settings.arrival,
            refusal: |limit| failed(timed_out(limit)),
        };
        let health = HealthServer::from_arc(Arc::clone(&self.health)).accept_compressed(Gzip);
        let health = timeout.named_layer(health.max_decoding_message_size(SMALL_MESSAGE_BYTES));

        let mut services = std::mem::take(&mut self.services).add_service(health);
        if self.has_reflection {
            let v1 = self.reflection().build_v1()?.accept_compressed(Gzip);
            let v1alpha = self.reflection().build_v1alpha()?.accept_compressed(Gzip);
            services = services
                .add_service(v1.max_decoding_message_size(SMALL_MESSAGE_BYTES))
                .add_service(v1alpha.max_decoding_message_size(SMALL_MESSAGE_BYTES));
        }

        let advice = Status::unimplemented(format!(
            "this port serves {}. Call Score at a scorer, and Pick at a gateway or picker, which \
             needs epp.pick_grpc if it has no scorer of its own",
            self.names.join(", ")
        ));
        let refuse = move || std::future::ready(advice.into_http::<axum::body::Body>());
        self.services = Routes::from(services.into_axum_router().fallback(refuse)).prepare();
        Ok(())
    }

    /// Lists only this port's services. The descriptors have those of every port.
    fn reflection(&self) -> Builder<'static> {
        let all = Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);

        let standard = [
            "grpc.health.v1.Health",
            "grpc.reflection.v1.ServerReflection",
        ];
        let names = self.names.iter().copied().chain(standard);
        names.fold(all, Builder::with_service_name)
    }

    /// Closes the listening socket at the stop.
    async fn accept(
        &self,
        port: BoundPort,
        connections: &mut JoinSet<()>,
        port_closed: &CancellationToken,
    ) {
        let access = port.access().clone();
        let limits = ListenerSettings {
            connections_max: self.connections_max,
            opening_timeout: self.settings.preface,
        };
        let listener = port.listen(limits, self.stop.clone());

        // The listener yields no errors.
        let mut incoming = pin!(listener.grpc(self.close_after));
        while let Some(Ok(connection)) = incoming.next().await {
            while connections.try_join_next().is_some() {}
            let ended = port_closed.child_token();
            connections.spawn(self.serve_connection(connection, access.clone(), ended));
        }
    }

    fn serve_connection(
        &self,
        mut connection: Connection,
        access: AllowedClients,
        ended: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        connection.cancel_on_close(ended.clone());

        let is_exempt = Arc::new(OnceLock::new());
        let go_away = time_to_go_away(self.settings.connection_age, Arc::clone(&is_exempt), ended);
        let note_client = move |request: Request<Body>| {
            is_exempt.get_or_init(|| is_from_tonic(&request));
            request
        };

        // A server shuts down when its stream of connections ends.
        let only = stream::iter([std::io::Result::Ok(connection)]).chain(stream::pending());
        let on_panic = Arc::clone(&self.on_panic);
        let http2 = Http2Settings {
            streams_max: Some(self.settings.per_connection),
            ..Http2Settings::default()
        };
        let served = http2
            .grpc_server()
            .layer(ServiceBuilder::new().map_request(note_client))
            .layer(FailureCountLayer(self.failed_calls.clone()))
            .layer(TraceContextLayer)
            .layer(access)
            .layer(ServiceBuilder::new().map_response(headers::map_unary_status))
            .layer(catch_panics(move || failed(on_panic())))
            .serve_with_incoming_shutdown(self.services.clone(), only, go_away);

        Box::pin(async move {
            if let Err(error) = served.await {
                tracing::debug!(%error, "a connection cannot be served");
            }
        })
    }
}

async fn time_to_go_away(
    age_max: Duration,
    is_exempt: Arc<OnceLock<bool>>,
    ended: CancellationToken,
) {
    let age = age_max.mul_f64(rand::random_range(AGE_SHARE_MIN..=1.0));
    ended.run_until_cancelled(tokio::time::sleep(age)).await;

    if is_exempt.get() == Some(&true) {
        ended.cancelled().await;
    }
}

fn is_from_tonic(request: &Request<Body>) -> bool {
    let agent = request.headers().get(USER_AGENT);
    let agent = agent.and_then(|agent| agent.to_str().ok());
    agent.is_some_and(|agent| agent.contains("tonic/"))
}
