//! Endpoints that are gone for good: what they held is removed from the index.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use indexer_ingest::Monitor;
use proto_api::v1::RemoveEndpointRequest;
use router_decision::Scorers;
use router_discovery::{Departure, PoolView};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// How long a removal is tried. What is not removed then is forgotten by the
/// ingestors, which miss the endpoint too.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Who asks, and under which names.
pub(super) struct Remover {
    pub(super) scorers: Arc<Scorers>,
    pub(super) views: watch::Receiver<Arc<PoolView>>,
    pub(super) cluster: Option<String>,
    /// Knows which engines are connected. They keep their cache although the pool has lost
    /// them, and are forgotten by the ingestor when they leave.
    pub(super) ingestor: Option<Monitor>,
}

impl Remover {
    /// Removes who departs, one after the other, until `stop`.
    pub(super) async fn run(
        self,
        mut departures: mpsc::Receiver<Departure>,
        stop: CancellationToken,
    ) {
        let work = async {
            while let Some(gone) = departures.recv().await {
                self.remove(&gone).await;
            }
            // The source has ended: nobody departs any more.
            std::future::pending::<()>().await;
        };
        let _ = stop.run_until_cancelled(work).await;
    }

    /// The addresses of engines that may publish events at any time.
    async fn connected(&self) -> BTreeSet<String> {
        let Some(ingestor) = &self.ingestor else {
            return BTreeSet::new();
        };
        let publishers = ingestor.publishers().await.into_iter();
        publishers
            .filter(|view| view.connections > 0)
            .map(|view| view.publisher.endpoint.address().to_owned())
            .collect()
    }

    async fn remove(&self, gone: &Departure) {
        let connected = self.connected().await;
        // Engines often announce themselves without a port, all ranks as one.
        let names = [gone.address.to_string(), gone.address.ip().to_string()];
        if names.iter().any(|name| connected.contains(name)) {
            tracing::info!(endpoint = %gone.address, "not in the pool, but connected: it keeps its blocks");
            return;
        }
        let here = |address: SocketAddr| address.ip() == gone.address.ip();
        let others = {
            let view = self.views.borrow();
            if view.all_endpoints().any(|e| e.address == gone.address) {
                // An operator lists it too.
                return;
            }
            let connected = connected
                .iter()
                .filter_map(|name| name.parse::<SocketAddr>().ok());
            let listed = view.all_endpoints().map(|endpoint| endpoint.address);
            listed.chain(connected).any(here)
        };
        // The address alone would mean the others, too.
        let names = names.into_iter().take(if others { 1 } else { 2 });
        for address in names {
            let request = RemoveEndpointRequest {
                cluster: self.cluster.clone().unwrap_or_default(),
                address: address.clone(),
                rank: None,
            };
            let deadline = Instant::now() + REMOVAL_TIMEOUT;
            match self.scorers.remove_endpoint(request, deadline).await {
                Ok(()) => tracing::info!(
                    endpoint = address,
                    name = gone.name,
                    "removed from the index"
                ),
                Err(error) => {
                    tracing::warn!(endpoint = address, name = gone.name, %error, "not removed from the index");
                }
            }
        }
    }
}
