//! Checks whether the pods of endpoints that left the pool still exist.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;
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
pub(super) enum DepartedPodStatus {
    /// Its pod is gone, or has another address.
    Gone,
    /// The pod still runs and keeps its cache. It left the pool, or the pool was deleted.
    Elsewhere,
    /// The request failed or timed out, or the check panicked.
    Unknown,
}

/// The checks in flight.
#[derive(Default)]
pub(super) struct PodChecks {
    tasks: JoinSet<(Departure, DepartedPodStatus)>,
    addresses: BTreeSet<SocketAddr>,
}

impl PodChecks {
    /// Starts a check, unless one is running for this endpoint or the limit is reached.
    pub(super) fn start(&mut self, pods: &Api<DynamicObject>, gone: Departure) {
        self.spawn(gone.clone(), check(pods.clone(), gone));
    }

    fn spawn(
        &mut self,
        gone: Departure,
        check: impl Future<Output = DepartedPodStatus> + Send + 'static,
    ) {
        if self.addresses.len() < CONCURRENT_CHECKS_MAX && self.addresses.insert(gone.address) {
            // A check that panics must still give a verdict, which frees its address and slot.
            let caught = AssertUnwindSafe(check).catch_unwind();
            let task = caught.map(|verdict| (gone, verdict.unwrap_or(DepartedPodStatus::Unknown)));
            self.tasks.spawn(task);
        }
    }

    /// The next verdict. Never completes while no check is running.
    pub(super) async fn next(&mut self) -> (Departure, DepartedPodStatus) {
        // A task fails only if the runtime shuts down.
        let Some(Ok((gone, verdict))) = self.tasks.join_next().await else {
            return std::future::pending().await;
        };
        self.addresses.remove(&gone.address);
        (gone, verdict)
    }
}

async fn check(pods: Api<DynamicObject>, gone: Departure) -> DepartedPodStatus {
    let (namespace, name) = gone.name.split_once('/').unwrap_or_default();
    let pod = match timeout(CHECK_TIMEOUT, pods.get_opt(name)).await {
        Ok(Ok(pod)) => pod.map(|pod| read(Kind::Pod, namespace, &pod)),
        Ok(Err(error)) => {
            tracing::debug!(name, %error, "cannot ask whether the pod is there");
            return DepartedPodStatus::Unknown;
        }
        Err(_) => return DepartedPodStatus::Unknown,
    };

    let pod = pod.and_then(|mut read| read.resources.pop());
    match pod.map(|pod| pod.spec) {
        Some(Spec::Pod(Some(engine))) if engine.ip == gone.address.ip() => {
            DepartedPodStatus::Elsewhere
        }
        _ => DepartedPodStatus::Gone,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_check_that_panics_frees_its_slot() {
        let gone = Departure {
            name: "default/engine".to_owned(),
            address: SocketAddr::from(([10, 0, 0, 1], 8000)),
        };
        let mut checks = PodChecks::default();
        checks.spawn(gone, async { panic!("a broken check") });
        let (_, verdict) = timeout(CHECK_TIMEOUT, checks.next()).await.unwrap();
        assert!(matches!(verdict, DepartedPodStatus::Unknown));
        assert!(checks.addresses.is_empty());
    }
}
