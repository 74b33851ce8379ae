//! Asks the API server whether endpoints that left the pool still are somewhere.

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

/// Pods that are asked for at the same time.
pub(super) const CHECKS: usize = 8;
/// Time for the API server to say whether a pod is there.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// What the API server says of an endpoint that is not in the pool any more.
pub(super) enum PodVerdict {
    /// Its pod is gone, or has another address.
    Gone,
    /// Its pod is there: it left the pool, or the pool is gone, and it keeps its
    /// cache.
    Elsewhere,
    /// The API server did not say.
    Unknown,
}

/// Endpoints that are being asked for.
#[derive(Default)]
pub(super) struct PodChecks {
    tasks: JoinSet<(Departure, PodVerdict)>,
    addresses: BTreeSet<SocketAddr>,
}

impl PodChecks {
    /// Asks for an endpoint, unless that is under way or there are too many.
    pub(super) fn ask(&mut self, pods: &Api<DynamicObject>, gone: Departure) {
        if self.addresses.len() < CHECKS && self.addresses.insert(gone.address) {
            let pods = pods.clone();
            self.tasks.spawn(async move {
                let verdict = check(&pods, &gone).await;
                (gone, verdict)
            });
        }
    }

    /// The next verdict; waits for ever while nothing is asked.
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
