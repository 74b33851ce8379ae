//! Engines on several nodes. A *worker* is a node that computes for the node that serves HTTP. A
//! selector for all of an engine's pods makes its workers endpoints too.

use std::time::Duration;

use common_engine::is_transient;
use http::StatusCode;
use pool_discovery::PoolEndpoint;

use crate::{Cause, Engine, HealthTier};

impl Engine {
    pub fn is_worker(&self) -> bool {
        // The tier is read first, because the cause takes a lock.
        self.health_tier() == HealthTier::Excluded && self.cause() == Some(Cause::Worker)
    }

    /// Takes the nodes of the endpoint as it is in the newest view.
    pub(crate) fn follow_nodes(&self, endpoint: &PoolEndpoint) {
        let mut process = self.process.lock();
        if process.nodes != endpoint.nodes {
            process.nodes.clone_from(&endpoint.nodes);
            self.shared.description_changed();
        }
    }

    pub fn set_worker(&self, is_worker: bool) {
        if is_worker {
            self.load.store(None);
        }

        let was_worker =
            self.observe(|health, _| std::mem::replace(&mut health.is_worker, is_worker));
        if was_worker != is_worker {
            self.shared.description_changed();
        }
    }

    /// Whether a server without a list of models is the one that SGLang starts on its workers. That
    /// passes every health check, and has no API. An API answers a `GET` of this path with 405.
    pub(crate) async fn answers_only_health_checks(&self, timeout: Duration) -> Option<bool> {
        let status = async |path| {
            let status = self.client.get(path, timeout).await.ok()?.status;
            (!is_transient(status)).then_some(status)
        };

        let lacks_api = status("/v1/chat/completions").await? == StatusCode::NOT_FOUND;
        Some(lacks_api && status("/health_generate").await? == StatusCode::OK)
    }
}
