//! Multi-cluster routing: whether a request stays in this cluster, may go to a peer, or must.

use std::sync::Arc;

use common_openai::{Refused, RefusedKind, truncated};
use pool_monitor::{AllowedClusters, Engine, Engines, HealthTier, Path, Peer, PoolSnapshot};

use super::rules;
use crate::request::{Purpose, Requirements};
use crate::{PickerSettings, REGIONS_HEADER, needs_prefill};

pub(super) struct ClusterFilter {
    monitor: Arc<Engines>,
    /// Envoy falls back on any endpoint that it knows if it loses the chosen one.
    is_behind_envoy: bool,
    /// SGLang's decode engines depend on this pool's prefill engines.
    chooses_prefill: bool,
}

/// How well a cluster can serve a request, best first. Only the best kind is compared by cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ClusterFitness {
    Serves,
    /// A peer that is full or degraded, or a request whose cost is unknown.
    IfNeeded,
    /// The cluster lists the model, and does not work.
    Failing,
    /// The cluster does not list the model, but its engines may still serve it.
    Unlisted,
    NeverHeard,
    Excluded,
}

impl ClusterFilter {
    pub(super) fn new(settings: &PickerSettings, monitor: Arc<Engines>) -> Self {
        Self {
            monitor,
            is_behind_envoy: settings.is_behind_envoy,
            chooses_prefill: settings.transfers_kv || settings.always_prefill,
        }
    }

    /// The destinations of a request: `own_engines` unless it must or should leave, and then the peers
    /// that may get it. `own_engines` are this cluster's best for the request, or why it has none.
    pub(super) fn select<'a>(
        &self,
        own_engines: Result<Vec<&'a Arc<Engine>>, Refused>,
        snapshot: &'a PoolSnapshot,
        requirements: &Requirements,
    ) -> Result<Vec<&'a Arc<Engine>>, Refused> {
        let may_stay = self.may_stay(snapshot, &requirements.clusters)?;
        let peers = self.permitted_peers(snapshot, requirements);
        if peers.is_empty() {
            return if may_stay {
                own_engines
            } else {
                Err(no_cluster(&self.monitor.current(), &requirements.clusters))
            };
        }

        let own_fitness = match &own_engines {
            _ if !may_stay || snapshot.engines.is_empty() => ClusterFitness::Excluded,
            Ok(engines)
                if self.chooses_prefill && lacks_prefill(engines, snapshot, requirements) =>
            {
                fitness_of_own(engines, &requirements.model).max(ClusterFitness::Failing)
            }
            Ok(engines) => fitness_of_own(engines, &requirements.model),
            Err(refused) if refused.kind == RefusedKind::UnknownModel => ClusterFitness::Unlisted,
            Err(_) => ClusterFitness::Failing,
        };
        let mut peers: Vec<_> = peers
            .into_iter()
            .map(|peer| (peer, fitness_of_peer(peer, requirements)))
            .collect();
        keep_best_addresses(&mut peers);
        let best = peers
            .iter()
            .map(|(_, fitness)| *fitness)
            .fold(own_fitness, ClusterFitness::min);

        let mut destinations = Vec::new();
        if own_fitness == best {
            destinations = own_engines?;
        }

        // An unhealthy peer gets the request only if this cluster is in a worse state.
        if best == ClusterFitness::Serves || best < own_fitness {
            let fittest = peers.into_iter().filter(|(_, fitness)| *fitness == best);
            destinations.extend(fittest.map(|(peer, _)| peer));
        }
        Ok(destinations)
    }

    /// Whether an engine or a peer that has the request's model can serve it, however busy it is.
    pub(super) fn works(
        &self,
        engine: &Arc<Engine>,
        snapshot: &PoolSnapshot,
        requirements: &Requirements,
    ) -> bool {
        if engine.peer().is_some() {
            return fitness_of_peer(engine, requirements) < ClusterFitness::Failing;
        }

        let lacks_partner =
            self.chooses_prefill && lacks_prefill(&[engine], snapshot, requirements);
        engine.health_tier() < HealthTier::LastResort && !lacks_partner
    }

    /// Whether this cluster is in one of the request's regions. Refuses a request whose regions cannot
    /// be read, or cannot be enforced.
    fn may_stay(
        &self,
        snapshot: &PoolSnapshot,
        clusters: &AllowedClusters,
    ) -> Result<bool, Refused> {
        if let Some(seen) = clusters.invalid_region().map(truncated) {
            let message = format!(
                "{REGIONS_HEADER} has {seen:?}; expected are names with commas between them, as in \
                 eu,us, each of at most 63 letters, digits, '-', '_' and '.'"
            );
            return Err(Refused::new(RefusedKind::Forbidden, message));
        }

        let may_stay = clusters.allows_region(self.monitor.region());
        let local_endpoints =
            snapshot.engines.len() + snapshot.prefill.len() + snapshot.drained.len();
        if !may_stay && self.is_behind_envoy && local_endpoints > 0 {
            let message = format!(
                "this cluster is in none of the regions that {REGIONS_HEADER} allows, and its \
                 proxy cannot keep a request from the engines here: ask a gateway there"
            );
            return Err(Refused::new(RefusedKind::Forbidden, message));
        }
        Ok(may_stay)
    }

    fn permitted_peers<'a>(
        &self,
        snapshot: &'a PoolSnapshot,
        requirements: &Requirements,
    ) -> Vec<&'a Arc<Engine>> {
        // Each cluster wakes its own engines.
        if requirements.purpose == Purpose::Wake {
            return Vec::new();
        }

        let clusters = &requirements.clusters;
        let mut peers = rules::permitted(&snapshot.peers, requirements);
        peers.retain(|peer| clusters.allows(peer));

        // Envoy may fall back on another peer, so a confined request must take its regions along. A peer
        // that does not know its own region cannot be given them.
        let is_confined = !clusters.allows_region(None);
        if self.is_behind_envoy && is_confined {
            peers.retain(|engine| engine.peer().and_then(Peer::reported_region).is_some());
        }
        peers
    }
}

/// Whether all of `engines` need a prefill engine, and those of their revision are down.
fn lacks_prefill(
    engines: &[&Arc<Engine>],
    snapshot: &PoolSnapshot,
    requirements: &Requirements,
) -> bool {
    engines
        .iter()
        .all(|engine| needs_prefill(engine) && !rules::has_partner(engine, snapshot, requirements))
}

fn fitness_of_own(engines: &[&Arc<Engine>], model: &str) -> ClusterFitness {
    let serving = engines
        .iter()
        .find(|engine| model.is_empty() || !rules::lacks(engine, model));

    // All eligible engines have the same health tier.
    match serving {
        Some(engine) if engine.health_tier() < HealthTier::LastResort => ClusterFitness::Serves,
        Some(_) => ClusterFitness::Failing,
        None => ClusterFitness::Unlisted,
    }
}

fn fitness_of_peer(peer: &Engine, requirements: &Requirements) -> ClusterFitness {
    let model = &requirements.model;
    let names_model = requirements.purpose == Purpose::Inference && !model.is_empty();

    let Some(lists_model) = peer.lists(model) else {
        return ClusterFitness::NeverHeard;
    };
    let lacks_model = names_model && !lists_model;

    // A peer without a rank has no engine that could serve an unlisted model.
    let Some(load) = peer.mean_load(model).filter(|load| load.ranks > 0) else {
        return if lacks_model {
            ClusterFitness::NeverHeard
        } else {
            ClusterFitness::Failing
        };
    };

    match peer.health_tier() {
        _ if lacks_model => ClusterFitness::Unlisted,
        _ if Path::to_peer(peer, model).is_some_and(|path| !path.is_usable()) => {
            ClusterFitness::Failing
        }
        HealthTier::Healthy if names_model && !load.is_full() => ClusterFitness::Serves,
        HealthTier::Healthy | HealthTier::Degraded => ClusterFitness::IfNeeded,
        HealthTier::LastResort | HealthTier::Excluded => ClusterFitness::Failing,
    }
}

/// Leaves one address of each peer, so that a cluster is one candidate. Chance decides among equally good
/// addresses, which spreads the requests over the peer's gateways.
fn keep_best_addresses(peers: &mut Vec<(&Arc<Engine>, ClusterFitness)>) {
    peers.sort_by_cached_key(|&(peer, fitness)| {
        let quality = (!peer.answers(), fitness, peer.health_tier());
        (&peer.endpoint.name, quality, rand::random::<u32>())
    });
    peers.dedup_by(|(one, _), (other, _)| one.endpoint.name == other.endpoint.name);
}

/// The refusal for a request whose regions have no cluster.
fn no_cluster(snapshot: &PoolSnapshot, clusters: &AllowedClusters) -> Refused {
    let regions = clusters.regions().unwrap_or_default();

    // A drained peer may come back, and one that was never heard may turn out to be there.
    let may_be_there = |engine: &Arc<Engine>| {
        engine.peer().is_some_and(|peer| {
            let is_unheard = peer.round_trip().is_none() && peer.region().is_none();
            is_unheard || clusters.allows(engine)
        })
    };
    let (kind, advice) = if !regions.is_empty() && snapshot.all().any(may_be_there) {
        (RefusedKind::NoEndpoint, "try again")
    } else {
        (RefusedKind::Forbidden, "ask a gateway there")
    };

    let regions = truncated(&regions);
    let message = format!(
        "no cluster is known in the regions that the key and {REGIONS_HEADER} allow \
         [{regions}]: {advice}"
    );
    Refused::new(kind, message)
}
