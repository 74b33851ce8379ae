//! Finds the endpoints that a scheduler names, and adds those that the pool lacks for a time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use common_server::audit::AUDIT;
use futures::StreamExt;
use hashbrown::{HashMap, HashSet};
use tokio::time::{Instant, timeout_at};

use super::candidate_hosts::LOOKUPS_TIMEOUT;
use super::{
    CONCURRENT_LOOKUPS, ENDPOINTS_MAX, EndpointSources, ListedEndpoint, OperatorAddedEndpoint,
    PoolControl,
};
use crate::endpoint::{PoolEndpoint, UnresolvedEndpoint};

/// How long an added candidate stays in the pool after it was last named.
const LEASE: Duration = Duration::from_secs(10 * 60);

/// What is done about a candidate that is no name, address or URL of the pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnknownCandidatePolicy {
    Ignore,
    /// Its host name may lead to an endpoint of the pool.
    LookUp,
    /// As `LookUp`, and otherwise it joins the pool.
    Add,
}

/// A candidate that the pool does not have under this name.
struct MissingCandidate {
    /// Its position among the candidates.
    index: usize,
    endpoint: UnresolvedEndpoint,
}

impl PoolControl {
    /// The addresses that each candidate stands for; none if the pool does not have it. Only `Add`
    /// renews the leases of added candidates.
    pub async fn find(
        &self,
        candidates: &[&str],
        strangers: UnknownCandidatePolicy,
    ) -> Vec<Vec<SocketAddr>> {
        let mut known = self.shared.state().addresses_by_id();
        let mut found = vec![Vec::new(); candidates.len()];
        let mut missing = Vec::new();
        for (index, candidate) in candidates.iter().enumerate() {
            let endpoint = candidate.parse::<UnresolvedEndpoint>().ok();
            let by_url = || known.get(&endpoint.as_ref()?.url().to_string());
            if let Some(addresses) = known.get(*candidate).or_else(by_url) {
                found[index].clone_from(addresses);
            } else if let Some(endpoint) = endpoint
                && strangers >= UnknownCandidatePolicy::LookUp
            {
                missing.push(MissingCandidate { index, endpoint });
            }
        }

        let mut joining = Vec::new();
        for (candidate, endpoints) in self.look_up(missing).await {
            let mut addresses: Vec<_> = endpoints.iter().map(|endpoint| endpoint.address).collect();
            let is_known = |address: &SocketAddr| known.contains_key(&address.to_string());
            if strangers == UnknownCandidatePolicy::Add && !addresses.iter().any(is_known) {
                // A later candidate may be another name of the same engine.
                for address in &addresses {
                    known.insert(address.to_string(), vec![*address]);
                }
                joining.push((
                    candidate.index,
                    OperatorAddedEndpoint::new(candidate.endpoint, endpoints),
                ));
            } else {
                addresses.retain(is_known);
            }
            found[candidate.index] = addresses;
        }

        if !joining.is_empty() {
            self.shared.change(|state| {
                for (index, entry) in joining {
                    if !state.lease(entry) {
                        found[index].clear();
                    }
                }
            });
        }
        if strangers == UnknownCandidatePolicy::Add {
            let addresses = found.iter().flatten().copied().collect();
            self.shared.state().renew_leases(&addresses);
        }
        found
    }

    /// Leaves out the hosts that have no address in time.
    async fn look_up(
        &self,
        missing: Vec<MissingCandidate>,
    ) -> Vec<(MissingCandidate, Vec<Arc<PoolEndpoint>>)> {
        let deadline = Instant::now() + LOOKUPS_TIMEOUT;
        let look_up = |candidate: MissingCandidate| async move {
            let lookup = candidate.endpoint.look_up(&self.shared.candidate_hosts);
            let endpoints = timeout_at(deadline, lookup).await.ok()?.ok()?;
            Some((candidate, endpoints))
        };

        let in_time = missing
            .into_iter()
            .take_while(move |_| Instant::now() < deadline);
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
            let has_endpoint = entry.found.iter().any(|endpoint| endpoint.matches_id(id));
            if has_endpoint || entry.endpoint.matches_id(id) {
                entry.lease = None;
            }
        }
        self.undrain(id)
    }

    /// Adds a candidate for the time of a lease. Returns false if the pool is full.
    fn lease(&mut self, mut entry: OperatorAddedEndpoint) -> bool {
        if self.named.len() >= ENDPOINTS_MAX {
            return false;
        }

        entry.lease = Some(Instant::now() + LEASE);
        let url = entry.endpoint.url().to_string();
        tracing::info!(target: AUDIT, url, "a candidate joins the pool");
        self.named.entry(url).or_insert(entry);
        true
    }

    fn renew_leases(&mut self, addresses: &HashSet<SocketAddr>) {
        let end = Instant::now() + LEASE;
        let is_named = |endpoint: &Arc<PoolEndpoint>| addresses.contains(&endpoint.address);
        for entry in self.named.values_mut() {
            if entry.lease.is_some() && entry.found.iter().any(is_named) {
                entry.lease = Some(end);
            }
        }
    }

    pub(super) fn end_leases(&mut self) {
        let now = Instant::now();
        self.named
            .retain(|_, entry| entry.lease.is_none_or(|end| now < end));
    }
}
