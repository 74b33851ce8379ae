//! Which clusters a request may go to, what is known of it there, and what it takes along.

use std::sync::Arc;

use proto_api::v1;
use router_cost::{Candidate, Policy};
use router_discovery::HOP_HEADER;
use router_monitor::{AllowedClusters, Engine, HealthTier, MeanLoad, Peer, Roster};

use crate::admit::flow_control::{Room, tenant_of};
use crate::choose::ranks::{Slot, Target};
use crate::filter::eligible::{Need, allowed, is_waking};
use crate::prefix::scored::ScoredPrompt;
use crate::stable_hash;
use crate::{Decider, KnownClient, RouteRequest, Routed};
use router_openai::RESERVE;
use router_openai::{CLIENT_HEADER, Headers, Refused, RefusedKind};

/// The regions in which a request may be served, with commas between them. If it stands several
/// times, each counts.
pub const REGIONS_HEADER: &str = "x-kvatlas-regions";

pub(crate) fn reach_of(headers: &Headers) -> AllowedClusters {
    let mut reach = AllowedClusters::default();
    // llm-d's coordinator sends the request itself, to an engine.
    reach.has_crossed = headers.get_all(HOP_HEADER).next().is_some() || headers.prefers(RESERVE);
    for list in headers.get_all(REGIONS_HEADER) {
        reach.confine(list);
    }
    reach
}

/// How well a cluster can serve a request, best first. Only the best kind is compared by cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fitness {
    Serves,
    /// A peer that is full or doubted, or a request whose cost is unknown.
    IfNeeded,
    /// It lists the model, and does not work.
    Failing,
    /// Its engines may still serve the model.
    Unlisted,
    NeverHeard,
    Excluded,
}

impl Decider {
    /// Adds the peers that may get a request to `own`, which are this cluster's best engines for it
    /// or some of them. Leaves those out if the request must or should leave.
    pub(crate) fn with_peers<'a>(
        &self,
        own: Result<Vec<&'a Arc<Engine>>, Refused>,
        roster: &'a Roster,
        need: Need<'_>,
        reach: &AllowedClusters,
    ) -> Result<Vec<&'a Arc<Engine>>, Refused> {
        if let Some(seen) = reach.malformed().map(router_openai::truncated) {
            let message = format!(
                "{REGIONS_HEADER} has {seen:?}; expected are names with commas between them, as in \
                 eu,us, each of at most 63 letters, digits, '-', '_' and '.'"
            );
            return Err(Refused::new(RefusedKind::Forbidden, message));
        }
        let is_own_allowed = reach.has_region(self.engines.region());
        // Envoy falls back on any engine here if it does not know a peer, or loses it.
        let hosts = roster.engines.len() + roster.prefill.len() + roster.drained.len();
        if !is_own_allowed && self.settings.is_behind_envoy && hosts > 0 {
            let message = format!(
                "this cluster is in none of the regions that {REGIONS_HEADER} allows, and its \
                 proxy cannot keep a request from the engines here: ask a gateway there"
            );
            return Err(Refused::new(RefusedKind::Forbidden, message));
        }
        let mut peers = allowed(&roster.peers, need.subset);
        peers.retain(|peer| reach.allows(peer) && !need.other_path.is_some_and(is_waking));
        // It may fall back on another peer too, so a confined request must keep its regions. A peer
        // that does not know where it is cannot be given them.
        if self.settings.is_behind_envoy && !reach.has_region(None) {
            peers.retain(|it| it.peer().and_then(Peer::reported_region).is_some());
        }
        match (peers.is_empty(), is_own_allowed) {
            (true, true) => return own,
            (true, false) => return Err(outside(&self.engines.current(), reach)),
            (false, _) => {}
        }
        let own_fitness = match &own {
            _ if !is_own_allowed || roster.engines.is_empty() => Fitness::Excluded,
            Ok(own) => fitness_of_own(own, need.model),
            Err(_) => Fitness::Failing,
        };
        let fitness = |peer: &&Arc<Engine>| fitness_of_peer(peer, need, &self.settings.policy);
        let each: Vec<_> = peers.iter().map(fitness).collect();
        let best = each.iter().copied().fold(own_fitness, Fitness::min);
        let mut chosen = if own_fitness == best {
            own?
        } else {
            Vec::new()
        };
        if best == Fitness::Serves || best < own_fitness {
            let peers = peers.into_iter().zip(each);
            chosen.extend(peers.filter(|(_, it)| *it == best).map(|(peer, _)| peer));
        }
        Ok(chosen)
    }

    /// The requests until a list from [`with_peers`](Self::with_peers) is saturated.
    pub(crate) fn room_with_peers(
        &self,
        all: &[&Arc<Engine>],
        model: &str,
        room_of_own: impl FnOnce(&[&Arc<Engine>]) -> Room,
    ) -> Room {
        let (own, peers) = all.split_at(all.partition_point(|engine| engine.peer().is_none()));
        let mut total = if own.is_empty() {
            Room::NONE
        } else {
            room_of_own(own)
        };
        let limits = &self.settings.policy;
        let room = |peer: &&Arc<Engine>| {
            let Some((mean, sample)) = peer.mean_load(model).zip(peer.load()) else {
                // Nothing else can serve the request, and it need not wait to fail.
                return usize::MAX;
            };
            if is_full(&mean, limits) {
                return 0;
            }
            let (slot, sampled_at) = (Slot::whole(peer.id), Some(sample.sampled_at));
            let own = self.in_flight.lock().in_flight(slot, sampled_at);
            let each = limits.saturated_waiting as f32 + 1.0 - mean.waiting;
            let room = (each * mean.ranks.max(1) as f32) as usize;
            room.saturating_sub(own.requests.saturating_sub(own.at_scrape) as usize)
        };
        total.requests = peers
            .iter()
            .map(room)
            .fold(total.requests, usize::saturating_add);
        total
    }
}

fn fitness_of_own(engines: &[&Arc<Engine>], model: &str) -> Fitness {
    let may_serve = |engine: &&&Arc<Engine>| model.is_empty() || engine.lists(model) != Some(false);
    match engines.iter().find(may_serve) {
        Some(engine) if engine.health_tier() < HealthTier::LastResort => Fitness::Serves,
        Some(_) => Fitness::Failing,
        None => Fitness::Unlisted,
    }
}

fn fitness_of_peer(peer: &Engine, need: Need<'_>, limits: &Policy) -> Fitness {
    let is_read = need.other_path.is_none() && !need.model.is_empty();
    let mean = peer.mean_load(need.model).filter(|mean| mean.ranks > 0);
    match (peer.lists(need.model), mean, peer.health_tier()) {
        (None, ..) => Fitness::NeverHeard,
        (Some(false), Some(_), _) if is_read => Fitness::Unlisted,
        (Some(false), None, _) if is_read => Fitness::NeverHeard,
        (_, Some(mean), HealthTier::Open) if is_read && !is_full(&mean, limits) => Fitness::Serves,
        (_, Some(_), HealthTier::Open | HealthTier::Doubted) => Fitness::IfNeeded,
        _ => Fitness::Failing,
    }
}

fn is_full(mean: &MeanLoad, limits: &Policy) -> bool {
    let load = mean.load();
    load.waiting > limits.saturated_waiting || load.kv_usage > limits.saturated_kv_usage
}

/// No cluster is in the request's regions.
fn outside(roster: &Roster, reach: &AllowedClusters) -> Refused {
    let regions = reach.regions().unwrap_or_default();
    // A drained peer may come back, and one that was never heard may turn out to be there.
    let may_be_there = |engine: &Arc<Engine>| {
        let is_unknown = |peer: &Peer| peer.round_trip().is_none() && peer.region().is_none();
        engine.peer().is_some_and(is_unknown) || (engine.peer().is_some() && reach.allows(engine))
    };
    let (kind, advice) = match !regions.is_empty() && roster.all().any(may_be_there) {
        true => (RefusedKind::NoEndpoint, "try again"),
        false => (RefusedKind::Forbidden, "ask a gateway there"),
    };
    let regions = router_openai::truncated(&regions);
    let message = format!(
        "no cluster is known in the regions that the key and {REGIONS_HEADER} allow \
         [{regions}]: {advice}"
    );
    Refused::new(kind, message)
}

/// What a peer's candidate is made from.
#[derive(Default)]
pub(crate) struct PeerScores {
    pub(crate) model: String,
    /// A scorer's rows, from the peers' samples of keys.
    pub(crate) rows: Vec<v1::EndpointScore>,
}

impl ScoredPrompt {
    /// Gives the candidates of peers, which are the last, their load and their prefix.
    pub(crate) fn adjust_for_peers(&self, targets: &[Target<'_>], candidates: &mut [Candidate]) {
        let first = targets.partition_point(|target| target.engine.peer().is_none());
        let (own, others) = candidates.split_at_mut(first);
        for (Target { engine, .. }, candidate) in targets[first..].iter().zip(others) {
            let mean = engine.mean_load(&self.peers.model);
            let round_trip = engine.peer().and_then(Peer::round_trip);
            candidate.load = mean.map(|mean| mean.load());
            let ranks = mean.map_or(1, |mean| mean.ranks);
            candidate.spread_over(ranks, round_trip.unwrap_or_default(), own);
            let mut rows = self.peers.rows.iter();
            let row = rows.find(|row| row.cluster == engine.endpoint.name);
            let tokens = row.map_or(0, |row| row.reusable_tokens.min(self.prompt_tokens));
            let share = f64::from(tokens) / f64::from(self.prompt_tokens.max(1));
            candidate.reusable_tokens = candidate.reusable_tokens.max(tokens);
            candidate.prefix = candidate.prefix.max(share);
        }
    }
}

/// For `kvatlas why`.
pub(crate) fn considered(engine: &Engine, candidate: &Candidate) -> Option<v1::ConsideredPeer> {
    engine.peer().map(|peer| v1::ConsideredPeer {
        name: peer.settings.name.clone(),
        delay: candidate.delay.as_secs_f32(),
    })
}

/// What a request takes along to another cluster.
#[derive(Debug, Clone)]
pub struct ClusterHop {
    client: KnownClient,
    regions: Option<String>,
    /// An engine here, for a request whose best choices are all peers.
    fallback: Option<Arc<Engine>>,
}

impl ClusterHop {
    pub(crate) fn of(route: &RouteRequest, priority: i32, reach: &AllowedClusters) -> Self {
        Self {
            client: KnownClient {
                tenant: tenant_of(route),
                priority: Some(priority),
            },
            regions: reach.regions(),
            fallback: None,
        }
    }

    pub(crate) fn keep_fallback(&mut self, chosen: &Engine, among: &[&Arc<Engine>], id: &str) {
        if chosen.peer().is_some() {
            let own = among.iter().copied();
            let own = own.filter(|it| it.peer().is_none() && !it.is_half_open());
            self.fallback = own
                .min_by_key(|it| stable_hash(&(id, it.id.address)))
                .cloned();
        }
    }

    /// The headers for a peer. `reached` engines have had the request.
    #[must_use]
    pub fn headers(&self, peer: &Peer, reached: usize) -> Vec<(&'static str, String)> {
        let KnownClient { tenant, priority } = self.client;
        let client = format!("{tenant:x} {}", priority.unwrap_or(0));
        let mut headers = vec![(HOP_HEADER, reached.to_string()), (CLIENT_HEADER, client)];
        // The peer checks them again, if it knows where it is.
        let regions = self.regions.clone();
        let regions = regions.filter(|_| peer.reported_region().is_some());
        headers.extend(regions.map(|regions| (REGIONS_HEADER, regions)));
        let key = peer.key();
        let key = key.map(|key| String::from_utf8_lossy(key.as_bytes()).into_owned());
        headers.extend(key.map(|key| ("authorization", key)));
        headers
    }
}

impl KnownClient {
    /// Reads the value of [`CLIENT_HEADER`].
    #[must_use]
    pub fn of_peer(value: &str) -> Option<Self> {
        let (tenant, priority) = value.split_once(' ')?;
        Some(Self {
            tenant: u64::from_str_radix(tenant, 16).ok()?,
            priority: Some(priority.parse().ok()?),
        })
    }
}

impl Routed {
    /// For a proxy that sends the same headers to every fallback. A peer is then no fallback, because
    /// it needs its own key. The fallbacks of a peer are engines here.
    pub fn fix_headers(&mut self) {
        let Some((crossing, first)) = self.crossing.as_ref().zip(self.endpoints.first().cloned())
        else {
            return;
        };
        self.endpoints
            .retain(|it| *it == first || it.peer().is_none());
        if let Some(peer) = first.peer() {
            self.set_headers.extend(crossing.headers(peer, 0));
            self.remove_headers.push(REGIONS_HEADER);
            self.remove_headers.extend(peer.key().map(|_| "x-api-key"));
            if self.endpoints.len() == 1 {
                self.endpoints.extend(crossing.fallback.clone());
            }
        }
    }
}
