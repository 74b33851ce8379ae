//! Resolves the endpoint name in a request to a store and to that store's name for the endpoint.
//! This is the inverse of the naming in answers.
//!
//! Answers list endpoints under their store's label, engines often announce
//! themselves by pod IP alone, and gateways route to `ip:port`. A route must end up
//! under the name that the engine's events have, or two endpoints would be listed
//! where there is one.

use std::collections::BTreeSet;

use proto_api::{ReplicaState, RouteEndpoint};
use proto_model::{Endpoint, EndpointError, Publisher, Rank};
use scorer_replica::{KnownPublisher, PublisherDirectory, Replica, Replicas};
use tokio::time::Instant;

use super::error::RouteError;

/// How a store lists an address. A later one is the better sign that the engine is in that store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PresenceInStore {
    Absent,
    RoutesOnly,
    Unheard,
    Heard,
}

/// The position of the store that takes a route. Without a cluster, that is the store with the best
/// [`PresenceInStore`]. Among equals it is the scorer's own, or else the first.
pub(super) fn store_of_route(
    replicas: &Replicas,
    own: &str,
    endpoint: &RouteEndpoint,
) -> Result<usize, RouteError> {
    let by_cluster = store_of_cluster(replicas, own, endpoint);
    if endpoint.cluster().is_some() || !replicas.are_several() {
        return by_cluster;
    }

    let presences = presences(replicas, endpoint);
    let best = presences
        .iter()
        .copied()
        .max()
        .unwrap_or(PresenceInStore::Absent);
    match by_cluster {
        Ok(own) if presences[own] >= best.min(PresenceInStore::Unheard) => Ok(own),
        Err(error) if is_ambiguous(&presences) => Err(error),
        _ => Ok(presences.iter().position(|one| *one == best).unwrap_or(0)),
    }
}

/// The positions of the stores that an endpoint is removed from. These can be several, because an
/// engine's first routes may have gone to another store than its events.
pub(super) fn stores_of_removal(
    replicas: &Replicas,
    own: &str,
    endpoint: &RouteEndpoint,
) -> Result<Vec<usize>, RouteError> {
    let by_cluster = store_of_cluster(replicas, own, endpoint);
    if endpoint.cluster().is_some() || !replicas.are_several() {
        return Ok(vec![by_cluster?]);
    }

    let presences = presences(replicas, endpoint);
    let own = match by_cluster {
        Err(error) if is_ambiguous(&presences) => return Err(error),
        found => found.ok(),
    };

    let mut stores = Vec::new();
    for (store, replica) in replicas.iter().enumerate() {
        // A stale replica hears no engine, alive or not.
        let has_departed =
            presences[store] == PresenceInStore::Unheard && replica.state() == ReplicaState::Live;

        let is_removed = match own {
            None => presences[store] != PresenceInStore::Absent,
            // Another cluster's living engine may just share the address.
            Some(own) => {
                store == own || (has_departed && presences[own] < PresenceInStore::Unheard)
            }
        };
        if is_removed {
            stores.push(store);
        }
    }
    Ok(stores)
}

/// In the order of the stores.
fn presences(replicas: &Replicas, endpoint: &RouteEndpoint) -> Vec<PresenceInStore> {
    let now = Instant::now();
    let each = replicas.iter().map(|replica| {
        let content = replica.content();
        let directory = content.directory();
        let of_publisher = |known: &KnownPublisher| match directory.unheard_for(known.slot, now) {
            _ if known.is_routed_only() => PresenceInStore::RoutesOnly,
            Some(_) => PresenceInStore::Unheard,
            None => PresenceInStore::Heard,
        };

        let best = directory
            .at_address(endpoint.address())
            .map(of_publisher)
            .max();
        best.unwrap_or(PresenceInStore::Absent)
    });
    each.collect()
}

fn is_ambiguous(presences: &[PresenceInStore]) -> bool {
    presences
        .iter()
        .filter(|one| **one == PresenceInStore::Heard)
        .count()
        > 1
}

/// The position of the store of the endpoint's cluster, which is by default the scorer's `own`.
fn store_of_cluster(
    replicas: &Replicas,
    own: &str,
    endpoint: &RouteEndpoint,
) -> Result<usize, RouteError> {
    // The only store takes every endpoint, unless the request names a cluster other than its label.
    let is_unchecked = endpoint.cluster().is_none() || replicas.first().label().is_none();
    if !replicas.are_several() && is_unchecked {
        return Ok(0);
    }

    let cluster = endpoint.cluster().unwrap_or(own);
    let labelled = replicas
        .iter()
        .position(|replica| replica.label() == Some(cluster));
    if let Some(labelled) = labelled {
        return Ok(labelled);
    }

    // A store without a label lists endpoints under their own cluster names.
    let unlabelled: Vec<_> = replicas
        .iter()
        .enumerate()
        .filter(|(_, replica)| replica.label().is_none())
        .collect();
    let lists = |replica: &Replica| {
        let content = replica.content();
        let directory = content.directory();
        let name = Endpoint::new(cluster, endpoint.address());
        name.is_ok_and(|name| publishers_at(&directory, name, None).next().is_some())
    };
    match &unlabelled[..] {
        [(only, _)] => Ok(*only),
        several => several
            .iter()
            .find(|(_, replica)| lists(replica))
            .map(|(store, _)| *store)
            .ok_or_else(|| unknown(replicas, cluster)),
    }
}

fn unknown(replicas: &Replicas, cluster: &str) -> RouteError {
    let names: Vec<_> = replicas.iter().map(|replica| replica.name()).collect();
    RouteError::UnknownCluster {
        given: cluster.chars().take(64).collect(),
        known: names.join(", "),
    }
}

/// An endpoint as a request names it, and the directory of its store.
pub(super) struct EndpointDirectoryLookup<'a> {
    directory: &'a PublisherDirectory,
    /// The name as answers would list it.
    listed: Endpoint,
    /// The name as the store would know it.
    own: Endpoint,
}

impl<'a> EndpointDirectoryLookup<'a> {
    pub(super) fn new(
        directory: &'a PublisherDirectory,
        replica: &Replica,
        own: &str,
        endpoint: &RouteEndpoint,
    ) -> Result<Self, EndpointError> {
        let named = endpoint.cluster().unwrap_or(own);
        let listed_cluster = replica.label().unwrap_or(named);
        let own_cluster = match replica.label() {
            None => named,
            // The label stands in while the store's own cluster is unknown or not unique.
            Some(label) => directory.own_cluster().unwrap_or(label),
        };

        Ok(Self {
            directory,
            listed: Endpoint::new(listed_cluster, endpoint.address())?,
            own: Endpoint::new(own_cluster, endpoint.address())?,
        })
    }

    /// The publisher to record a route for. Prefers the name in the engine's events if that is
    /// unambiguous, then the name of earlier routes, then the name as given.
    pub(super) fn publisher(&self, rank: Rank) -> Publisher {
        let exact: Vec<_> =
            publishers_at(self.directory, self.listed.clone(), Some(rank)).collect();
        let by_events = exact.iter().copied().find(|known| !known.is_routed_only());
        let known = by_events
            .or_else(|| only(&self.at_host(Some(rank))))
            .or_else(|| exact.first().copied());
        Publisher {
            endpoint: known.map_or_else(|| self.own.clone(), |known| self.own_name(known)),
            rank,
        }
    }

    /// The endpoints to remove: all that are listed under this name, and the one that the engine's
    /// events name. The name as given if there is none.
    pub(super) fn endpoints(&self, rank: Option<Rank>) -> BTreeSet<Endpoint> {
        let exact = publishers_at(self.directory, self.listed.clone(), rank);
        let mut removed: BTreeSet<_> = exact.map(|known| self.own_name(known)).collect();

        let at_host = self.at_host(rank);
        let others: BTreeSet<_> = at_host.iter().map(|known| self.own_name(known)).collect();
        if others.len() == 1 && !removed.iter().any(|name| self.has_events(name)) {
            removed.extend(others);
        }

        if removed.is_empty() {
            removed.insert(self.own.clone());
        }
        removed
    }

    fn has_events(&self, own: &Endpoint) -> bool {
        let exact = publishers_at(self.directory, self.listed.clone(), None);
        exact
            .filter(|known| !known.is_routed_only())
            .any(|known| self.own_name(known) == *own)
    }

    /// The publishers whose events use another form of the same address. Ports are compared only if
    /// both sides have one.
    fn at_host(&self, rank: Option<Rank>) -> Vec<&'a KnownPublisher> {
        let listed = &self.listed;
        let matches = |known: &&KnownPublisher| {
            let name = &known.name.endpoint;
            name.cluster() == listed.cluster()
                && name.address() != listed.address()
                && rank.is_none_or(|rank| known.name.rank == rank)
                && !known.is_routed_only()
        };
        let near = self.directory.at_address(listed.address());
        near.filter(matches).collect()
    }

    fn own_name(&self, known: &KnownPublisher) -> Endpoint {
        let address = known.name.endpoint.address();
        known
            .own_cluster
            .as_deref()
            .and_then(|cluster| Endpoint::new(cluster, address).ok())
            .unwrap_or_else(|| known.name.endpoint.clone())
    }
}

fn publishers_at(
    directory: &PublisherDirectory,
    endpoint: Endpoint,
    rank: Option<Rank>,
) -> impl Iterator<Item = &KnownPublisher> {
    let first = Publisher {
        endpoint,
        rank: rank.unwrap_or_default(),
    };
    let from = directory.publishers_from(Some(&first));
    from.take_while(move |known| known.name.endpoint == first.endpoint)
        .take_while(move |known| rank.is_none_or(|rank| known.name.rank == rank))
}

fn only<T: Copy>(found: &[T]) -> Option<T> {
    match found {
        [only] => Some(*only),
        _ => None,
    }
}
