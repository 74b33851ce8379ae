//! Removes the blocks of endpoints that have left the pool from the index.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use pool_discovery::{Departure, PoolView};
use proto_api::v1::RemoveEndpointRequest;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::Scorers;

/// How long a removal is retried. After that, the ingestors expire the endpoint, since they have
/// lost its connection too.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Asks the scorers to remove departed endpoints from the index.
pub struct DepartedEndpointRemover {
    pub scorers: Arc<Scorers>,
    pub views: watch::Receiver<Arc<PoolView>>,
    /// `epp.cluster`.
    pub cluster: Option<String>,
}

impl DepartedEndpointRemover {
    /// `connected` has the addresses of the engines that are connected to an ingestor in this
    /// process. Such engines keep their blocks even outside the pool, and the ingestor expires them
    /// after they disconnect.
    pub fn remove<'a>(
        &'a self,
        departure: &'a Departure,
        connected: &'a BTreeSet<String>,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // Engines often announce themselves without a port, all ranks as one.
            let address = departure.address.to_string();
            let host = departure.address.ip().to_string();
            if connected.contains(&address) || connected.contains(&host) {
                tracing::info!(
                    endpoint = %departure.address,
                    "not in the pool, but connected: it keeps its blocks"
                );
                return;
            }

            // An operator may list the endpoint too.
            let view = Arc::clone(&self.views.borrow());
            let listed = || view.all_endpoints().map(|endpoint| endpoint.address);
            if listed().any(|address| address == departure.address) {
                return;
            }

            // Removing the IP address alone would also remove the other endpoints of that host.
            let is_host_shared = connected
                .iter()
                .filter_map(|name| name.parse::<SocketAddr>().ok())
                .chain(listed())
                .any(|other| other.ip() == departure.address.ip());

            self.remove_address(&address, departure).await;
            if !is_host_shared {
                self.remove_address(&host, departure).await;
            }
        })
    }

    async fn remove_address(&self, address: &str, departure: &Departure) {
        let request = RemoveEndpointRequest {
            cluster: self.cluster.clone().unwrap_or_default(),
            address: address.to_owned(),
            rank: None,
        };
        let deadline = Instant::now() + REMOVAL_TIMEOUT;

        match self.scorers.remove_endpoint(request, deadline).await {
            Ok(()) => tracing::info!(
                endpoint = address,
                name = departure.name,
                "removed from the index"
            ),
            Err(error) => tracing::warn!(
                endpoint = address,
                name = departure.name,
                %error,
                "not removed from the index"
            ),
        }
    }
}
