//! Which sockets of a pool's engines to connect to, and what is wrong with them. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};

use proto_model::{Endpoint, Publisher, Rank};

use super::PoolEngine;
use crate::PublisherView;
use crate::decode::Topic;
use crate::findings::Description;
use crate::lease::Division;

/// One connection to keep. If any part changes, the connection is made anew.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Subscription {
    pub(super) publisher: Publisher,
    pub(super) model: String,
    pub(super) socket: SocketAddr,
    pub(super) topic: String,
    pub(super) replay: Option<u16>,
    /// The engine's run, since a host that restarts closes no connection. `None` without a replay,
    /// where a needless new connection would lose messages.
    run: Option<u64>,
}

/// Sockets, each with the engines that name it.
type EnginesBySocket = BTreeMap<SocketAddr, BTreeSet<SocketAddr>>;

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) subscriptions: HashSet<Subscription>,
    /// The sockets that several engines name. Their owner is unknown, so they are not used.
    pub(super) contested: EnginesBySocket,
}

impl Plan {
    /// A socket that `is_taken` is left out, because the ingestor receives its events in another
    /// way. So are the engines that are `left_to_others`.
    pub(super) fn new(
        engines: &[PoolEngine],
        cluster: &str,
        left_to_others: &BTreeSet<SocketAddr>,
        is_taken: impl Fn(SocketAddr) -> bool,
    ) -> Self {
        let mut by_socket = EnginesBySocket::new();
        let mut wanted = Vec::new();
        for engine in engines {
            let is_own = !left_to_others.contains(&engine.address);
            let identity = identity(engine, cluster).filter(|_| is_own);
            let socket = |port| SocketAddr::new(engine.address.ip().to_canonical(), port);
            for rank in &engine.sockets {
                if is_taken(socket(rank.port)) {
                    continue;
                }
                for port in rank.replay_port.into_iter().chain([rank.port]) {
                    by_socket
                        .entry(socket(port))
                        .or_default()
                        .insert(engine.address);
                }

                let Some((endpoint, model)) = &identity else {
                    continue;
                };
                wanted.push(Subscription {
                    publisher: Publisher {
                        endpoint: endpoint.clone(),
                        rank: Rank(rank.rank),
                    },
                    model: (*model).to_owned(),
                    socket: socket(rank.port),
                    topic: rank.topic.clone(),
                    replay: rank.replay_port,
                    run: rank.replay_port.is_some().then_some(engine.run),
                });
            }
        }

        let mut contested = by_socket;
        contested.retain(|_, engines| engines.len() > 1);

        wanted.retain(|subscription| !contested.contains_key(&subscription.socket));
        for subscription in &mut wanted {
            if let Some(port) = subscription.replay
                && contested.contains_key(&SocketAddr::new(subscription.socket.ip(), port))
            {
                subscription.replay = None;
            }
        }

        Self {
            subscriptions: wanted.into_iter().collect(),
            contested,
        }
    }
}

/// The endpoint and the model under which an engine's events are stored. `None` if this ingestor
/// cannot subscribe to the engine.
fn identity<'a>(engine: &'a PoolEngine, cluster: &str) -> Option<(Endpoint, &'a str)> {
    let endpoint = endpoint(cluster, &engine.address.to_string())?;
    let model = engine.model.as_deref()?;
    // The limits of a model's name are those of a topic.
    Topic::parse(&format!("kv@a@{model}")).ok()?;
    Some((endpoint, model))
}

/// The engines that another ingestor keeps. One without a replay is never left, because a change of
/// ingestors could lose its messages.
pub(super) fn left_to_others(
    engines: &[PoolEngine],
    cluster: &str,
    division: &Division,
) -> BTreeSet<SocketAddr> {
    let is_left = |engine: &&PoolEngine| {
        let sockets = &engine.sockets;
        let has_replays =
            !sockets.is_empty() && sockets.iter().all(|rank| rank.replay_port.is_some());
        let ranks: Vec<_> = sockets.iter().map(|sockets| Rank(sockets.rank)).collect();

        has_replays
            && endpoint(cluster, &engine.address.to_string())
                .is_some_and(|endpoint| division.is_kept_by_another(&endpoint, &ranks))
    };
    let left = engines.iter().filter(is_left);
    left.map(|engine| engine.address).collect()
}

pub(super) fn findings(contested: EnginesBySocket) -> BTreeMap<String, Description> {
    let finding = |(socket, engines): (SocketAddr, BTreeSet<SocketAddr>)| {
        let engines: Vec<_> = engines.iter().map(ToString::to_string).collect();
        let description = Description {
            seen: format!(
                "{} name this port, so it is used for none",
                engines.join(" and ")
            ),
            expected: "ports for events and replays that belong to one engine".to_owned(),
            advice: "give each engine an endpoint and a replay_endpoint of its own; behind a \
                     mapping of ports, name the outer ones with --connect"
                .to_owned(),
        };
        (format!("tcp://{socket}"), description)
    };
    contested.into_iter().map(finding).collect()
}

fn endpoint(cluster: &str, address: &str) -> Option<Endpoint> {
    Some(Endpoint::new(cluster, address).ok()?.canonical())
}

/// The names that an engine may publish under. The only engine of a host may leave out its port.
pub(super) fn names(engine: &PoolEngine, pool: &[PoolEngine], cluster: &str) -> Vec<Endpoint> {
    let address = engine.address;
    let ip = address.ip();
    let is_neighbour = |other: &PoolEngine| other.address != address && other.address.ip() == ip;
    let host = (!pool.iter().any(is_neighbour)).then(|| ip.to_string());

    host.into_iter()
        .chain([address.to_string()])
        .filter_map(|name| endpoint(cluster, &name))
        .collect()
}

/// The engines of which some ranks are connected and others are not. Each `silent` connection from
/// an engine's host may be a rank that has had no request.
pub(super) fn ranks_unheard(
    engines: &[PoolEngine],
    cluster: &str,
    views: &[PublisherView],
    silent: &[IpAddr],
) -> BTreeMap<String, Description> {
    let mut connected: HashMap<&Endpoint, Vec<u32>> = HashMap::new();
    for view in views.iter().filter(|view| view.connections > 0) {
        let ranks = connected.entry(&view.publisher.endpoint).or_default();
        ranks.push(view.publisher.rank.0);
    }

    let mut findings = BTreeMap::new();
    for engine in engines.iter().filter(|engine| engine.ranks.len() > 1) {
        let heard = names(engine, engines, cluster)
            .iter()
            .filter_map(|name| connected.get(name))
            .flatten()
            .collect::<BTreeSet<_>>()
            .len();
        let ip = engine.address.ip().to_canonical();
        let idle = silent.iter().filter(|host| **host == ip).count();
        let ranks = engine.ranks.len();
        if heard == 0 || heard + idle >= ranks {
            continue;
        }

        let description = Description {
            seen: format!("it has {ranks} data-parallel ranks; {heard} of them publish here"),
            expected: "the events of every rank".to_owned(),
            advice: format!(
                "each rank adds its number to the port: set ranks: {ranks} in ingest.bind or \
                 ingest.connect, or let the engine listen (endpoint tcp://*:PORT)"
            ),
        };
        findings.insert(engine.address.to_string(), description);
    }
    findings
}
