//! Services of other roles, on a scorer's gRPC port or on one of their own.

use common_server::listener::{BoundPort, ListenerSettings};
use common_server::telemetry::TraceRequests;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tower::ServiceBuilder;

use super::{FRAME_BYTES, GrpcError, GrpcSettings, headers, with_reflection};

/// Each service sets its own limits on messages and time.
#[derive(Default)]
pub struct MoreServices {
    pub routes: tonic::service::Routes,
    /// The services' full names, for reflection.
    pub names: Vec<&'static str>,
}

impl MoreServices {
    /// Serves these services and reflection, without a scorer, until `stop`.
    pub fn serve(
        self,
        port: BoundPort,
        settings: GrpcSettings,
        stop: CancellationToken,
    ) -> BoxFuture<'static, Result<(), GrpcError>> {
        Box::pin(async move {
            let access = port.access().grpc();
            let connections = ListenerSettings {
                opening_timeout: settings.preface,
                ..Default::default()
            };
            let incoming = port.listen(connections, stop.clone());
            let services = with_reflection(self.routes, &self.names)?;

            let served = Server::builder()
                .layer(TraceRequests)
                .layer(access)
                .layer(ServiceBuilder::new().map_response(headers::map_unary_status))
                .max_concurrent_streams(settings.per_connection)
                .http2_keepalive_interval(Some(settings.keepalive))
                .max_frame_size(FRAME_BYTES)
                .add_routes(services)
                .serve_with_incoming_shutdown(
                    incoming.grpc(settings.last_answers),
                    stop.cancelled_owned(),
                );
            Ok(served.await?)
        })
    }
}
