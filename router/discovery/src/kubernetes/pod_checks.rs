//! Checks whether the pods of endpoints that left the pool still exist.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use kube::Api;
use kube::core::DynamicObject;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::follow::read;
use crate::departures::Departure;
use crate::manifest::{Kind, Spec};

pub(super) const CONCURRENT_CHECKS_MAX: usize = 8;
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of an endpoint that has left the pool.
pub(super) enum PodVerdict {
    /// Its pod is gone, or has another address.
    Gone,
    /// The pod still runs and keeps its cache. It left the pool, or the pool was deleted.
    Elsewhere,
    /// The request failed or timed out.
    Unknown,
}

/// The checks in flight.
#[derive(Default)]
pub(super) struct PodChecks {
    tasks: JoinSet<(Departure, PodVerdict)>,
    addresses: BTreeSet<SocketAddr>,
}

impl PodChecks {
    /// Starts a check, unless one is running for this endpoint or the limit is reached.
    pub(super) fn start(&mut self, pods: &Api<DynamicObject>, gone: Departure) {
        if self.addresses.len() < CONCURRENT_CHECKS_MAX && self.addresses.insert(gone.address) {
            let pods = pods.clone();
            self.tasks.spawn(async move {
                let verdict = check(&pods, &gone).await;
                (gone, verdict)
            });
        }
    }

    /// The next verdict. Never completes while no check is running.
    pub(super) async fn next(&mut self) -> (Departure, PodVerdict) {
        loop {
            match self.tasks.join_next().await {
                Some(Ok((gone, verdict))) => {
                    self.addresses.remove(&gone.address);
                    return (gone, verdict);
                }
                Some(Err(error)) => tracing::error!(%error, "asking for a pod failed"),
                None => std::future::pending().await,
            }
        }
    }
}

async fn check(pods: &Api<DynamicObject>, gone: &Departure) -> PodVerdict {
    let (namespace, name) = gone.name.split_once('/').unwrap_or_default();
    let pod = match timeout(CHECK_TIMEOUT, pods.get_opt(name)).await {
        Ok(Ok(pod)) => pod.map(|pod| read(Kind::Pod, namespace, &pod)),
        Ok(Err(error)) => {
            tracing::debug!(name, %error, "cannot ask whether the pod is there");
            return PodVerdict::Unknown;
        }
        Err(_) => return PodVerdict::Unknown,
    };
    let pod = pod.and_then(|mut read| read.resources.pop());
    match pod.map(|pod| pod.spec) {
        Some(Spec::Pod(Some(engine))) if engine.ip == gone.address.ip() => PodVerdict::Elsewhere,
        _ => PodVerdict::Gone,
    }
}
