//! The handle through which other tasks query and control a running ingestor.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use proto_model::Publisher;
use tokio::sync::{mpsc, oneshot, watch};

use crate::driver::DriverRequest;
use crate::findings::Findings;
use crate::lease::EngineOwnerLeases;
use crate::pool_engine::{FollowedPool, ListedPool};
use crate::publishers::PublisherStatusSnapshot;
use crate::settings::ModelSettings;
use crate::translate::models::hash_rules;

/// A cloneable handle for querying a running ingestor.
#[derive(Debug, Clone)]
pub struct IngestorMonitor {
    pub(crate) findings: Findings,
    pub(crate) requests: mpsc::Sender<DriverRequest>,
    pub(crate) listed: watch::Sender<Option<ListedPool>>,
    pub(crate) followed: watch::Receiver<Arc<FollowedPool>>,
    pub(crate) division: watch::Receiver<EngineOwnerLeases>,
    pub(crate) keep_originals: Arc<AtomicBool>,
}

impl IngestorMonitor {
    #[must_use]
    pub fn findings(&self) -> &Findings {
        &self.findings
    }

    /// All known publishers, sorted. Empty once the ingestor has ended.
    pub async fn publishers(&self) -> Vec<PublisherStatusSnapshot> {
        let (answer, views) = oneshot::channel();
        let request = DriverRequest::Publishers(answer);
        if self.requests.send(request).await.is_err() {
            return Vec::new();
        }
        views.await.unwrap_or_default()
    }

    /// The remote address of each connection that has not named a publisher yet. An engine
    /// publishes nothing before its first request.
    pub async fn silent_peers(&self) -> Vec<IpAddr> {
        let (answer, hosts) = oneshot::channel();
        let request = DriverRequest::SilentHosts(answer);
        self.requests.send(request).await.ok();
        hosts.await.unwrap_or_default()
    }

    /// The publishers that this ingestor has seen or adopted, and that no ingestor hears now.
    pub(crate) async fn absent(&self) -> Vec<Publisher> {
        let (answer, absent) = oneshot::channel();
        self.requests.send(DriverRequest::Absent(answer)).await.ok();
        absent.await.unwrap_or_default()
    }

    /// Also true if the other ingestors' leases are too old to tell.
    pub(crate) async fn may_be_heard_elsewhere(&self, publisher: &Publisher) -> bool {
        let (answer, may_be_heard) = oneshot::channel();
        let request = DriverRequest::MayBeHeardElsewhere(publisher.clone(), answer);
        self.requests.send(request).await.ok();
        may_be_heard.await.unwrap_or(true)
    }

    /// The publishers that are heard through connections that have not named them yet.
    pub(crate) async fn heard_idle_publishers(&self) -> Vec<Publisher> {
        let (answer, idle) = oneshot::channel();
        let request = DriverRequest::HeardIdle(answer);
        self.requests.send(request).await.ok();
        idle.await.unwrap_or_default()
    }

    /// Returns when other ingestors hear this one's engines, or if there is none to do so.
    pub(crate) async fn hand_over(&self) {
        let (answer, handed_over) = oneshot::channel();
        self.requests.send(DriverRequest::Leave(answer)).await.ok();
        handed_over.await.ok();
    }

    /// Replaces the pool. The ingestor connects to the sockets that its engines name.
    pub fn follow(&self, pool: ListedPool) {
        self.listed.send_replace(Some(pool));
    }

    /// Replaces the settings of models. A publisher whose blocks get other keys starts a new incarnation with
    /// its next message.
    pub async fn set_models(&self, models: Vec<ModelSettings>) {
        let checks_hashes = !hash_rules(&models).is_empty();
        self.keep_originals.store(checks_hashes, Ordering::Relaxed);
        self.requests
            .send(DriverRequest::SetModels(models))
            .await
            .ok();
    }

    /// The pool as far as the ingestor has acted on it.
    #[must_use]
    pub fn pool(&self) -> Arc<FollowedPool> {
        Arc::clone(&self.followed.borrow())
    }

    pub(crate) fn other_ingestors(&self) -> usize {
        self.division.borrow().other_ingestors()
    }

    /// Forgets a publisher that has no connection any more, and its findings. The store's entries
    /// are not touched.
    pub async fn forget(&self, publisher: Publisher) {
        let request = DriverRequest::Forget(publisher);
        // An ingestor that has ended has nothing to forget.
        self.requests.send(request).await.ok();
    }
}
