//! Removes the blocks of endpoints that have left the pool from the index.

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

/// How long a removal is retried. After that, the ingestors expire the endpoint, since they have
/// lost its connection too.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Remover {
    pub(super) scorers: Arc<Scorers>,
    pub(super) views: watch::Receiver<Arc<PoolView>>,
    pub(super) cluster: Option<String>,
    /// Knows which engines are connected. Those keep their blocks even outside the pool, and the
    /// ingestor expires them after they disconnect.
    pub(super) ingestor: Option<Monitor>,
}

impl Remover {
    /// Removes departed endpoints one at a time, until `stop`.
    pub(super) async fn run(
        self,
        mut departures: mpsc::Receiver<Departure>,
        stop: CancellationToken,
    ) {
        let work = async {
            while let Some(departure) = departures.recv().await {
                self.remove(&departure).await;
            }
            // The source has ended, but a role must run until `stop`.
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

    async fn remove(&self, departure: &Departure) {
        let connected = self.connected().await;
        // Engines often announce themselves without a port, all ranks as one.
        let names = [
            departure.address.to_string(),
            departure.address.ip().to_string(),
        ];
        if names.iter().any(|name| connected.contains(name)) {
            tracing::info!(endpoint = %departure.address, "not in the pool, but connected: it keeps its blocks");
            return;
        }
        let same_host = |address: SocketAddr| address.ip() == departure.address.ip();
        let others = {
            let view = self.views.borrow();
            if view.all_endpoints().any(|e| e.address == departure.address) {
                // An operator lists it too.
                return;
            }
            let connected = connected
                .iter()
                .filter_map(|name| name.parse::<SocketAddr>().ok());
            let listed = view.all_endpoints().map(|endpoint| endpoint.address);
            listed.chain(connected).any(same_host)
        };
        // The IP address alone would also remove the other endpoints at that host.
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
                    name = departure.name,
                    "removed from the index"
                ),
                Err(error) => {
                    tracing::warn!(endpoint = address, name = departure.name, %error, "not removed from the index");
                }
            }
        }
    }
}
