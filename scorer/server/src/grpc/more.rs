//! Services of other roles, on a scorer's gRPC port or on one of their own.

use std::sync::Arc;

use common_server::admin::Readiness;
use common_server::failed_calls::FailedCalls;
use common_server::listener::ListenerSettings;
use common_server::port::BoundPort;
use futures::future::BoxFuture;
use proto_api::{Failure, FailureKind};
use tokio_util::sync::CancellationToken;

use super::failures::GrpcError;
use super::health::{Condition, PortHealth};
use super::port::GrpcPort;
use super::settings::GrpcSettings;

/// Each service sets its own limits on messages and time.
#[derive(Default)]
pub struct MoreServices {
    pub routes: tonic::service::Routes,
    /// The services' full names, for health and reflection.
    pub names: Vec<&'static str>,
    /// That of the whole process. The port's health follows it.
    pub readiness: Readiness,
    /// Those of the whole process.
    pub failed_calls: FailedCalls,
}

impl MoreServices {
    /// Serves these services, health and reflection, without a scorer, until `stop`.
    pub fn serve(
        self,
        port: BoundPort,
        settings: GrpcSettings,
        stop: CancellationToken,
    ) -> BoxFuture<'static, Result<(), GrpcError>> {
        let readiness = self.readiness;
        let condition = move || {
            if readiness.report().ready {
                Condition::Ready
            } else {
                Condition::NotReady
            }
        };
        let on_panic = || {
            let message = "answering failed by a fault of this process; its log says where";
            Failure::new(FailureKind::Internal, message)
        };

        let served = GrpcPort {
            services: self.routes,
            health: PortHealth::new(self.names.clone(), condition, stop.clone()),
            names: self.names,
            failed_calls: self.failed_calls,
            on_panic: Arc::new(on_panic),
            connections_max: ListenerSettings::default().connections_max,
            close_after: settings.last_answers,
            settings,
            stop,
        };
        Box::pin(served.serve(port))
    }
}
