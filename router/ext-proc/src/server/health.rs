//! The gRPC health service: liveness and readiness.

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

/// The health service name for liveness.
const LIVENESS: &str = "liveness";

/// The health service names for readiness. Existing manifests use the last one.
const READINESS: [&str; 4] = [
    "",
    "readiness",
    "envoy.service.ext_proc.v3.ExternalProcessor",
    "inference-extension",
];

pub(super) struct Health {
    reporter: HealthReporter,
}

impl Health {
    /// Alive, and not ready yet.
    pub(super) async fn new() -> Self {
        let reporter = HealthReporter::new();
        reporter
            .set_service_status(LIVENESS, ServingStatus::Serving)
            .await;

        let health = Self { reporter };
        health.set_ready(false).await;
        health
    }

    pub(super) fn service(&self) -> HealthServer<HealthService> {
        HealthServer::new(HealthService::from_health_reporter(self.reporter.clone()))
    }

    /// Publishes readiness until the shutdown begins, and then not ready. Never returns.
    pub(super) async fn follow(
        &self,
        mut readiness: watch::Receiver<bool>,
        shutdown: CancellationToken,
    ) {
        while !shutdown.is_cancelled() {
            let ready = *readiness.borrow_and_update();
            self.set_ready(ready).await;
            tokio::select! {
                () = shutdown.cancelled() => {}
                changed = readiness.changed() => if changed.is_err() {
                    shutdown.cancelled().await;
                },
            }
        }

        self.set_ready(false).await;
        std::future::pending().await
    }

    async fn set_ready(&self, ready: bool) {
        let status = if ready {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        for service in READINESS {
            self.reporter.set_service_status(service, status).await;
        }
    }
}
