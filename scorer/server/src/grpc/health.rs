//! `grpc.health.v1.Health`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_server};

/// The health name that also needs a live index.
pub(super) const LIVE: &str = "kvatlas.live";

/// How often watchers' status is brought up to date.
const TICK: Duration = Duration::from_millis(100);

/// A later condition includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReadinessLevel {
    NotReady,
    Ready,
    Live,
}

pub(super) struct PortHealth {
    /// Besides the empty name, which is the whole port.
    names: Vec<&'static str>,
    condition: Box<dyn Fn() -> ReadinessLevel + Send + Sync>,
    watched: watch::Sender<ReadinessLevel>,
    stop: CancellationToken,
}

impl PortHealth {
    pub(super) fn new(
        names: Vec<&'static str>,
        condition: impl Fn() -> ReadinessLevel + Send + Sync + 'static,
        stop: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            names,
            condition: Box::new(condition),
            watched: watch::Sender::new(ReadinessLevel::NotReady),
            stop,
        })
    }

    pub(super) async fn update_watchers(&self) -> Infallible {
        loop {
            tokio::time::sleep(TICK).await;
            self.refresh();
        }
    }

    fn refresh(&self) -> ReadinessLevel {
        let mut current = (self.condition)();
        if self.stop.is_cancelled() {
            current = ReadinessLevel::NotReady;
        }

        self.watched
            .send_if_modified(|watched| std::mem::replace(watched, current) != current);
        current
    }

    fn needed_for(&self, name: &str) -> Result<ReadinessLevel, Status> {
        if !name.is_empty() && !self.names.contains(&name) {
            let known = self.names.join(", ");
            return Err(Status::not_found(format!(
                "this port has no such service; expected the empty name or one of {known}"
            )));
        }
        Ok(if name == LIVE {
            ReadinessLevel::Live
        } else {
            ReadinessLevel::Ready
        })
    }
}

#[tonic::async_trait]
impl health_server::Health for PortHealth {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let needed = self.needed_for(&request.get_ref().service)?;
        Ok(Response::new(response(self.refresh() >= needed)))
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.refresh();
        let watcher = Watcher {
            needed: self.needed_for(&request.get_ref().service)?,
            conditions: self.watched.subscribe(),
            was_serving: None,
            stop: self.stop.clone(),
        };

        let changes = stream::unfold(watcher, |mut watcher| async move {
            let is_serving = watcher.next_change().await?;
            Some((Ok(response(is_serving)), watcher))
        });
        Ok(Response::new(Box::pin(changes)))
    }
}

struct Watcher {
    needed: ReadinessLevel,
    conditions: watch::Receiver<ReadinessLevel>,
    was_serving: Option<bool>,
    stop: CancellationToken,
}

impl Watcher {
    /// Ends after the stop, which an open watch would otherwise delay.
    async fn next_change(&mut self) -> Option<bool> {
        loop {
            let has_stopped = self.stop.is_cancelled();
            let is_serving = !has_stopped && *self.conditions.borrow_and_update() >= self.needed;
            if self.was_serving.replace(is_serving) != Some(is_serving) {
                return Some(is_serving);
            }
            if has_stopped {
                return None;
            }

            let changed = self.conditions.changed();
            if let Some(Err(_)) = self.stop.run_until_cancelled(changed).await {
                return None;
            }
        }
    }
}

fn response(is_serving: bool) -> HealthCheckResponse {
    let status = if is_serving {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    };
    HealthCheckResponse {
        status: status.into(),
    }
}
