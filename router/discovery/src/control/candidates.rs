//! Finds the endpoints that a scheduler names, and adds those that the pool lacks for a time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use common_server::audit::AUDIT;
use futures::StreamExt;
use hashbrown::HashMap;
use tokio::time::{Instant, timeout_at};

use super::{
    CONCURRENT_LOOKUPS, ENDPOINTS_MAX, EndpointSources, ListedEndpoint, OperatorEntry, PoolControl,
};
use crate::endpoint::{NamedEndpoint, PoolEndpoint};

/// How long an added candidate stays in the pool after it was last named.
const LEASE: Duration = Duration::from_secs(10 * 60);

/// For all host names of one call. A request waits for them.
const LOOKUPS_TIMEOUT: Duration = Duration::from_secs(1);

/// What is done about a candidate that is no name, address or URL of the pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Strangers {
    Ignore,
    /// Its host name may lead to an endpoint of the pool.
    LookUp,
    /// As `LookUp`, and otherwise it joins the pool.
    Add,
}

impl PoolControl {
    /// The addresses that each candidate stands for; none if the pool does not have it. Only `Add`
    /// renews the leases of added candidates.
    pub async fn find(&self, candidates: &[&str], strangers: Strangers) -> Vec<Vec<SocketAddr>> {
        let mut known = self.shared.state().addresses_by_id();
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for (at, candidate) in candidates.iter().enumerate() {
            let endpoint = candidate.parse::<NamedEndpoint>().ok();
            let by_url = || known.get(&endpoint.as_ref()?.url().to_string());
            let addresses = known.get(*candidate).or_else(by_url);
            found.push(addresses.cloned().unwrap_or_default());
            if addresses.is_none() && strangers >= Strangers::LookUp {
                missing.extend(endpoint.map(|endpoint| (at, endpoint)));
            }
        }
        let mut new = Vec::new();
        for (at, endpoint, endpoints) in self.look_up(missing).await {
            let addresses = endpoints.iter().map(|endpoint| endpoint.address);
            found[at] = addresses.collect();
            let is_known = |address: &SocketAddr| known.contains_key(&address.to_string());
            if strangers != Strangers::Add || found[at].iter().any(is_known) {
                found[at].retain(is_known);
            } else {
                known.extend(found[at].iter().map(|it| (it.to_string(), vec![*it])));
                new.push((at, OperatorEntry::new(endpoint, endpoints)));
            }
        }
        let lease = Some(Instant::now() + LEASE);
        if !new.is_empty() {
            self.shared.change(|state| {
                for (at, mut entry) in new {
                    if state.named.len() >= ENDPOINTS_MAX {
                        found[at].clear();
                        continue;
                    }
                    entry.lease = lease;
                    let url = entry.endpoint.url().to_string();
                    tracing::info!(target: AUDIT, url, "a candidate joins the pool");
                    state.named.entry(url).or_insert(entry);
                }
            });
        }
        if strangers != Strangers::Add {
            return found;
        }
        let named: hashbrown::HashSet<_> = found.iter().flatten().copied().collect();
        for entry in self.shared.state().named.values_mut() {
            if entry.lease.is_some() && entry.found.iter().any(|it| named.contains(&it.address)) {
                entry.lease = lease;
            }
        }
        found
    }

    /// Leaves out the hosts that have no address in time.
    async fn look_up(
        &self,
        endpoints: Vec<(usize, NamedEndpoint)>,
    ) -> Vec<(usize, NamedEndpoint, Vec<Arc<PoolEndpoint>>)> {
        let deadline = Instant::now() + LOOKUPS_TIMEOUT;
        let look_up = |(at, endpoint): (usize, NamedEndpoint)| async move {
            let found = timeout_at(deadline, endpoint.look_up(&*self.shared.resolver)).await;
            Some((at, endpoint, found.ok()?.ok()?))
        };
        let in_time = endpoints.into_iter();
        let in_time = in_time.take_while(move |_| Instant::now() < deadline);
        let lookups = futures::stream::iter(in_time).map(look_up);
        let found: Vec<_> = lookups.buffered(CONCURRENT_LOOKUPS).collect().await;
        found.into_iter().flatten().collect()
    }
}

impl EndpointSources {
    /// By the endpoints' names, addresses, IP addresses and URLs.
    fn addresses_by_id(&self) -> HashMap<String, Vec<SocketAddr>> {
        let mut known = HashMap::<_, Vec<_>>::new();
        for listed in self.list() {
            let PoolEndpoint {
                name, address, url, ..
            } = &*listed.endpoint;
            let ip = address.ip().to_string();
            for id in [name.clone(), address.to_string(), ip, url.to_string()] {
                let addresses = known.entry(id).or_default();
                if addresses.last() != Some(address) {
                    addresses.push(*address);
                }
            }
        }
        known
    }

    /// Puts endpoints back into service. Candidates among them stay for good.
    pub(super) fn keep(&mut self, id: &str) -> Vec<ListedEndpoint> {
        for entry in self.named.values_mut() {
            let is_meant =
                entry.endpoint.matches_id(id) || entry.found.iter().any(|it| it.matches_id(id));
            entry.lease = entry.lease.filter(|_| !is_meant);
        }
        self.undrain(id)
    }

    pub(super) fn end_leases(&mut self) {
        let now = Instant::now();
        self.named
            .retain(|_, entry| entry.lease.is_none_or(|end| now < end));
    }
}
