//! Warns the operator when KV events arrive from only some of an engine's data-parallel ranks.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use proto_model::Endpoint;

use super::plan::names;
use crate::findings::FindingText;
use crate::pool_engine::PoolEngine;
use crate::publishers::PublisherStatusSnapshot;

/// A finding lists no more ranks than this.
const LISTED_RANKS_MAX: usize = 16;

/// By the engine's address. Each `silent` connection from an engine's host may be a rank that has had
/// no request.
pub(super) fn ranks_unheard(
    engines: &[PoolEngine],
    is_checked: impl Fn(&PoolEngine) -> bool,
    cluster: &str,
    views: &[PublisherStatusSnapshot],
    silent: &[IpAddr],
) -> BTreeMap<String, FindingText> {
    let mut connected: HashMap<&Endpoint, Vec<u32>> = HashMap::new();
    for view in views.iter().filter(|view| view.connections > 0) {
        let ranks = connected.entry(&view.publisher.endpoint).or_default();
        ranks.push(view.publisher.rank.0);
    }

    let mut findings = BTreeMap::new();
    for engine in engines.iter().filter(|engine| is_checked(engine)) {
        let heard: BTreeSet<_> = names(engine, engines, cluster)
            .iter()
            .filter_map(|name| connected.get(name))
            .flatten()
            .collect();
        let idle = silent.iter().filter(|host| engine.has_node(**host)).count();
        if heard.is_empty() || heard.len() + idle >= engine.ranks.len() {
            continue;
        }

        let unheard = engine.ranks.iter().filter(|rank| !heard.contains(rank));
        let listed: Vec<_> = unheard.take(LISTED_RANKS_MAX).map(u32::to_string).collect();
        let mut seen = format!(
            "it has {} data-parallel ranks, and {} of them publish here. No KV events from rank {}",
            engine.ranks.len(),
            heard.len(),
            listed.join(", ")
        );
        if !engine.nodes.is_empty() {
            let nodes = Vec::from_iter(engine.nodes.iter().map(IpAddr::to_string)).join(", ");
            seen = format!("{seen}. The pool lists its other nodes as {nodes}");
        }

        let description = FindingText {
            seen,
            expected: "the events of every rank".to_owned(),
            fix: fix(engine),
        };
        findings.insert(engine.address.to_string(), description);
    }
    findings
}

fn fix(engine: &PoolEngine) -> String {
    if engine.sockets.is_empty() {
        return format!(
            "each rank adds its number to the port: set ranks: {} in ingest.bind or ingest.connect, or \
             let the engine listen (endpoint tcp://*:PORT)",
            engine.ranks.len()
        );
    }

    let open_ports = "each rank adds its number to the event port and the replay port, and all must be \
                      open to KVAtlas";
    if engine.nodes.is_empty() {
        return format!(
            "if these ranks run on other nodes, list the engine with them, as in --endpoint \
             HOST:PORT+NODE+NODE, with names that resolve, or deploy it as a LeaderWorkerSet. Otherwise \
             note that {open_ports}"
        );
    }

    format!(
        "check that the pool lists the engine's other nodes correctly, and that each has the same \
         --kv-events-config. Note that {open_ports}"
    )
}
