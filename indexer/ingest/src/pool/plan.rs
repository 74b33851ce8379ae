//! Which sockets of a pool's engines to connect to, and what is wrong with them. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;

use proto_model::{Endpoint, Publisher, Rank};

use crate::decode::Topic;
use crate::findings::FindingText;
use crate::lease::EngineOwnerLeases;
use crate::pool_engine::{PoolEngine, RankSockets};
use crate::random::HashState;

/// One connection to keep. If any part changes, the connection is made anew.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Subscription {
    pub(super) publisher: Publisher,
    pub(super) model: String,
    /// On the node that the engine names for the rank, or else at the engine's own address.
    pub(super) socket: SocketAddr,
    pub(super) is_first_rank: bool,
    pub(super) topic: String,
    pub(super) replay: Option<u16>,
    pub(super) snapshot: Option<u16>,
    /// The engine's run, since a host that restarts closes no connection. `None` without a replay,
    /// where a needless new connection would lose messages.
    run: Option<u64>,
}

/// Sockets, each with the engines that name it.
type EnginesBySocket = BTreeMap<SocketAddr, BTreeSet<SocketAddr>>;

#[derive(Debug)]
pub(super) struct SubscriptionPlan {
    /// Each with the sockets at one of which its rank listens.
    pub(super) subscriptions: HashMap<Subscription, Vec<SocketAddr>, HashState>,
    /// The sockets that several engines name. Their owner is unknown, so they are not used.
    pub(super) contested: EnginesBySocket,
}

impl SubscriptionPlan {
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
            let first_rank = engine.sockets.iter().map(|rank| rank.rank).min();
            for rank in &engine.sockets {
                let host = rank.host.unwrap_or_else(|| engine.address.ip());
                let socket = |port| SocketAddr::new(host.to_canonical(), port);
                let on_other_nodes = sockets_on_other_nodes(engine, rank);
                if is_taken(socket(rank.port)) || on_other_nodes.iter().copied().any(&is_taken) {
                    continue;
                }
                let ports = [Some(rank.port), rank.replay_port, rank.snapshot_port];
                for port in ports.into_iter().flatten() {
                    by_socket
                        .entry(socket(port))
                        .or_default()
                        .insert(engine.address);
                }

                let Some((endpoint, model)) = &identity else {
                    continue;
                };
                let subscription = Subscription {
                    publisher: Publisher {
                        endpoint: endpoint.clone(),
                        rank: Rank(rank.rank),
                    },
                    model: (*model).to_owned(),
                    socket: socket(rank.port),
                    is_first_rank: first_rank == Some(rank.rank),
                    topic: rank.topic.clone(),
                    replay: rank.replay_port,
                    snapshot: rank.snapshot_port,
                    run: rank.replay_port.is_some().then_some(engine.run),
                };
                wanted.push((subscription, on_other_nodes));
            }
        }

        let is_contested = |socket| {
            by_socket
                .get(&socket)
                .is_some_and(|engines| engines.len() > 1)
        };
        let mut subscriptions = HashMap::default();
        for (mut subscription, mut sockets) in wanted {
            let socket = subscription.socket;
            if is_contested(socket) {
                continue;
            }
            for port in [&mut subscription.replay, &mut subscription.snapshot] {
                port.take_if(|port| is_contested(SocketAddr::new(socket.ip(), *port)));
            }

            // Another node may be an engine of its own, with the same ports.
            sockets.retain(|other| !by_socket.contains_key(other));
            sockets.insert(0, socket);
            subscriptions.insert(subscription, sockets);
        }

        by_socket.retain(|_, engines| engines.len() > 1);
        Self {
            subscriptions,
            contested: by_socket,
        }
    }
}

/// Engines do not say on which node a rank runs. But each rank has a port of its own, which is open on
/// that node only.
fn sockets_on_other_nodes(engine: &PoolEngine, rank: &RankSockets) -> Vec<SocketAddr> {
    let nodes = engine.nodes.iter().filter(|_| rank.host.is_none());
    nodes
        .map(|node| SocketAddr::new(*node, rank.port))
        .collect()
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
    division: &EngineOwnerLeases,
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

pub(super) fn findings(contested: EnginesBySocket) -> BTreeMap<String, FindingText> {
    let finding = |(socket, engines): (SocketAddr, BTreeSet<SocketAddr>)| {
        let engines: Vec<_> = engines.iter().map(ToString::to_string).collect();
        let description = FindingText {
            seen: format!(
                "{} name this port, so it is used for none",
                engines.join(" and ")
            ),
            expected: "ports for events, replays and snapshots that belong to one engine"
                .to_owned(),
            fix:
                "give each engine an endpoint, a replay_endpoint and any snapshot_endpoint of its \
                     own; behind a mapping of ports, name the outer ones with --connect"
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
