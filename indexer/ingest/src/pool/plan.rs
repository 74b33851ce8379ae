//! Which sockets of a pool's engines to connect to, and what is wrong with them. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};

use proto_model::{Endpoint, Publisher, Rank};

use super::PoolEngine;
use crate::PublisherView;
use crate::decode::Topic;
use crate::findings::Description;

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
type Claims = BTreeMap<SocketAddr, BTreeSet<SocketAddr>>;

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) subscriptions: HashSet<Subscription>,
    /// The sockets that several engines name. Nothing tells whose they are, so none is used.
    pub(super) contested: Claims,
}

impl Plan {
    /// A socket that `is_taken` is heard in another way.
    pub(super) fn new(
        engines: &[PoolEngine],
        cluster: &str,
        is_taken: impl Fn(SocketAddr) -> bool,
    ) -> Self {
        let (mut contested, mut wanted) = (Claims::new(), Vec::new());
        for engine in engines {
            let endpoint = endpoint(cluster, &engine.address.to_string());
            // The limits of a model's name are those of a topic.
            let is_name = |model: &&String| Topic::parse(&format!("kv@a@{model}")).is_ok();
            let identity = endpoint.as_ref().zip(engine.model.as_ref().filter(is_name));
            let identity = identity.filter(|_| !engine.is_left_to_peer);
            let at = |port| SocketAddr::new(engine.address.ip().to_canonical(), port);
            for rank in engine
                .sockets
                .iter()
                .filter(|rank| !is_taken(at(rank.port)))
            {
                for port in rank.replay_port.into_iter().chain([rank.port]) {
                    contested
                        .entry(at(port))
                        .or_default()
                        .insert(engine.address);
                }
                wanted.extend(identity.map(|(endpoint, model)| Subscription {
                    publisher: Publisher {
                        endpoint: endpoint.clone(),
                        rank: Rank(rank.rank),
                    },
                    model: model.clone(),
                    socket: at(rank.port),
                    topic: rank.topic.clone(),
                    replay: rank.replay_port,
                    run: rank.replay_port.map(|_| engine.run),
                }));
            }
        }
        contested.retain(|_, engines| engines.len() > 1);
        wanted.retain(|it| !contested.contains_key(&it.socket));
        for it in &mut wanted {
            let ip = it.socket.ip();
            it.replay
                .take_if(|port| contested.contains_key(&SocketAddr::new(ip, *port)));
        }
        Self {
            subscriptions: wanted.into_iter().collect(),
            contested,
        }
    }
}

pub(super) fn findings(contested: Claims) -> BTreeMap<String, Description> {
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

pub(super) fn endpoint(cluster: &str, address: &str) -> Option<Endpoint> {
    Some(Endpoint::new(cluster, address).ok()?.canonical())
}

/// The names that an engine may publish under. The only engine of a host may leave out its port.
pub(super) fn names(engine: &PoolEngine, pool: &[PoolEngine], cluster: &str) -> Vec<Endpoint> {
    let (address, ip) = (engine.address, engine.address.ip());
    let is_neighbour = |other: &PoolEngine| other.address != address && other.address.ip() == ip;
    let host = (!pool.iter().any(is_neighbour)).then(|| ip.to_string());
    let names = host.into_iter().chain([address.to_string()]);
    names.filter_map(|name| endpoint(cluster, &name)).collect()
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
    let finding = |engine: &PoolEngine| {
        let names = names(engine, engines, cluster);
        let heard = names.iter().filter_map(|name| connected.get(name));
        let heard = heard.flatten().collect::<BTreeSet<_>>().len();
        let ip = engine.address.ip().to_canonical();
        let idle = silent.iter().filter(|peer| **peer == ip).count();
        let ranks = engine.ranks.len();
        (heard > 0 && heard + idle < ranks).then(|| {
            let description = Description {
                seen: format!("it has {ranks} data-parallel ranks; {heard} of them publish here"),
                expected: "the events of every rank".to_owned(),
                advice: format!(
                    "each rank adds its number to the port: set ranks: {ranks} in ingest.bind or \
                     ingest.connect, or let the engine listen (endpoint tcp://*:PORT)"
                ),
            };
            (engine.address.to_string(), description)
        })
    };
    let several = engines.iter().filter(|engine| engine.ranks.len() > 1);
    several.filter_map(finding).collect()
}
