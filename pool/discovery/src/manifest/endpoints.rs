//! Engine addresses from `Pod`, and from `KVAtlasEndpoints`, our own manifest for listing engines
//! in a file.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde_json::Value;

use super::error::{ManifestOrigin, quoted};
use super::node::{ManifestFields, ManifestNode};
use crate::endpoint::PoolEndpoint;

/// The most endpoints in one list.
const ENDPOINTS_MAX: usize = 10_000;
/// Annotations that list the pool's ports that a pod serves, such as `8000,8001`. The newer name
/// comes first.
const ACTIVE_PORTS: [&str; 2] = [
    "llm-d.ai/active-ports",
    "inference.networking.k8s.io/active-ports",
];
/// The annotation by which a ReplicaSet chooses the pods that it removes.
pub(crate) const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// An engine that a manifest names.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ManifestEngine {
    /// `None`: named after its address.
    pub(crate) name: Option<String>,
    pub(crate) ip: IpAddr,
    /// `None`: every port of the pool.
    pub(crate) port: Option<u16>,
    /// Ports of the pool that are served; `None`: all.
    pub(crate) active_ports: Option<Vec<u16>>,
    pub(crate) labels: BTreeMap<String, String>,
    /// Empty unless a pod has one.
    pub(crate) pod_uid: String,
    pub(crate) readiness: Readiness,
    /// The pod's [`DELETION_COST`]. Endpoints lack it, so that a patch of it changes no view.
    pub(crate) deletion_cost: i32,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ResolvedEndpoint {
    pub(crate) endpoint: Arc<PoolEndpoint>,
    pub(crate) readiness: Readiness,
}

/// Of two pods at one address, the one with the greater readiness counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Readiness {
    Unready,
    /// Kubernetes is deleting the pod. It gets no new requests, but its engine still answers, and can pass
    /// its cache on.
    Terminating,
    Ready,
}

impl ManifestEngine {
    /// The ports at which the engine takes requests.
    pub(super) fn ports(&self, pool_ports: &[u16]) -> Vec<u16> {
        let is_active = |port: &u16| {
            let active = self.active_ports.as_ref();
            active.is_none_or(|active| active.contains(port))
        };
        match self.port {
            Some(port) => vec![port],
            None => pool_ports.iter().copied().filter(is_active).collect(),
        }
    }

    pub(super) fn endpoint(&self, port: u16) -> PoolEndpoint {
        let address = SocketAddr::new(self.ip, port);
        let name = self.name.clone().unwrap_or_else(|| address.to_string());
        PoolEndpoint {
            labels: self.labels.clone(),
            pod_uid: self.pod_uid.clone(),
            is_terminating: self.readiness == Readiness::Terminating,
            ..PoolEndpoint::new(name, address)
        }
    }
}

pub(super) fn endpoint_list(spec: &mut ManifestFields<'_>) -> Vec<ManifestEngine> {
    let items = spec.required("endpoints").items(ENDPOINTS_MAX);
    items.iter().filter_map(endpoint).collect()
}

fn endpoint(item: &ManifestNode<'_>) -> Option<ManifestEngine> {
    item.fields(|fields| {
        let name = fields.optional("name").present();
        let labels = fields.optional("labels").labels();
        let (ip, port) = address(&fields.required("address"))?;
        Some(ManifestEngine {
            name: name.map(|name| name.text().to_owned()),
            ip: ip.to_canonical(),
            port,
            active_ports: None,
            labels,
            pod_uid: String::new(),
            readiness: Readiness::Ready,
            deletion_cost: 0,
        })
    })
}

fn address(node: &ManifestNode<'_>) -> Option<(IpAddr, Option<u16>)> {
    let text = node.text();
    if let Ok(address) = text.parse::<SocketAddr>()
        && address.port() != 0
    {
        return Some((address.ip(), Some(address.port())));
    }
    if let Ok(ip) = text.parse() {
        return Some((ip, None));
    }

    // An empty text stands for an error that has been reported.
    if !text.is_empty() {
        node.expected("ip, ip:port or [ip]:port, as numbers");
    }
    None
}

/// A pod's address. `None` before the pod has one and after it has terminated.
pub(super) fn pod(
    name: String,
    origin: &ManifestOrigin,
    metadata: &mut ManifestFields<'_>,
    pod: &mut ManifestFields<'_>,
) -> Option<ManifestEngine> {
    let is_terminating = metadata.optional("deletionTimestamp").present().is_some();
    let labels = metadata.optional("labels").labels();
    let uid = metadata.optional("uid").value().and_then(Value::as_str);
    let pod_uid = uid.unwrap_or_default().to_owned();
    let annotations = metadata.optional("annotations");
    let active_ports = active_ports(&annotations);
    let deletion_cost = deletion_cost(&annotations).unwrap_or(0);

    pod.optional("status").fields(|status| {
        status.allow_others();
        let mut text = |name| status.optional(name).value().and_then(Value::as_str);
        let ended = matches!(text("phase"), Some("Succeeded" | "Failed"));
        let ip = text("podIP").filter(|ip| !ip.is_empty())?;
        let Ok(ip) = ip.parse::<IpAddr>() else {
            status.optional("podIP").expected("an IPv4 or IPv6 address");
            return None;
        };
        if ended {
            return None;
        }

        let readiness = if !is_ready(&status.optional("conditions"), origin) {
            Readiness::Unready
        } else if is_terminating {
            Readiness::Terminating
        } else {
            Readiness::Ready
        };
        Some(ManifestEngine {
            name: Some(name),
            ip: ip.to_canonical(),
            port: None,
            active_ports,
            labels,
            pod_uid,
            readiness,
            deletion_cost,
        })
    })
}

fn is_ready(conditions: &ManifestNode<'_>, origin: &ManifestOrigin) -> bool {
    let conditions = conditions.value().and_then(Value::as_array);
    let ready = conditions
        .into_iter()
        .flatten()
        .find(|condition| condition["type"] == "Ready");
    match ready {
        Some(condition) => condition["status"] == "True",
        // A pod in a file may omit the condition and then counts as ready.
        None => !matches!(origin, ManifestOrigin::Object { .. }),
    }
}

fn deletion_cost(annotations: &ManifestNode<'_>) -> Option<i32> {
    annotations.value()?[DELETION_COST].as_str()?.parse().ok()
}

fn active_ports(annotations: &ManifestNode<'_>) -> Option<Vec<u16>> {
    let annotation = |name: &&str| annotations.value().and_then(|value| value.get(*name));
    let text = ACTIVE_PORTS.iter().find_map(annotation)?.as_str()?;

    let ports: Result<Vec<u16>, _> = text.split(',').map(|port| port.trim().parse()).collect();
    if ports.is_err() {
        let seen = quoted(text);
        let names = ACTIVE_PORTS.join(" or ");
        annotations.wrong(format!(
            "{names} is {seen}; accepted: ports, such as 8000,8001"
        ));
    }
    ports.ok()
}
