//! The answer of `GET /v1/pool`, and that of `GET /v1/pools`, which adds up all pickers.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::ops::Not;

use common_engine::EngineKind;
use common_server::finding::Level;
use serde::{Deserialize, Serialize};

use crate::EngineState;

#[derive(Debug, Serialize, Deserialize)]
pub struct PoolListing {
    pub endpoints: Vec<EndpointListing>,
    /// The problems of the pool's source and of host name lookups.
    #[serde(rename = "troubles")]
    pub problems: Vec<String>,
}

impl PoolListing {
    /// Has an engine of several pools once: as it is in the first pool in which it is not drained.
    pub fn distinct_endpoints(&self) -> impl Iterator<Item = &EndpointListing> {
        let open = self.endpoints.iter().filter(|endpoint| !endpoint.drained);
        let drained = self.endpoints.iter().filter(|endpoint| endpoint.drained);

        let mut listed = HashSet::new();
        open.chain(drained).filter(move |endpoint| {
            listed.insert((&endpoint.cluster, endpoint.address, &endpoint.url))
        })
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EndpointListing {
    pub name: String,
    pub address: SocketAddr,
    pub url: String,
    /// `pool` (manifests, Kubernetes), `operator`, `engine` or `caller`.
    pub listed_by: String,
    /// Kubernetes' UID of the pod, if there is one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub pod_uid: String,
    /// The label `llm-d.ai/role`, which `--prefill` and `--decode` set too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// A drained endpoint gets no new requests.
    pub drained: bool,
    /// The endpoint is drained because Kubernetes is ending its pod.
    #[serde(default, rename = "terminating", skip_serializing_if = "Not::not")]
    pub is_terminating: bool,
    /// In-flight requests from this process.
    pub requests: u32,
    /// Conversations that this process sent there last, and that are likely to go on.
    #[serde(default)]
    pub conversations: u32,
    /// The tokens that would be computed again without this engine. Each context is weighted by the
    /// chance that its conversation goes on.
    #[serde(default)]
    pub live_tokens: u64,
    /// The engine is drained, but other engines may still be told to fetch from it.
    #[serde(default, rename = "source")]
    pub is_p2p_source: bool,
    /// Requests name this prefill engine in a header, and no sidecar sends it their prompts.
    #[serde(default, rename = "bypassed", skip_serializing_if = "Not::not")]
    pub is_bypassed: bool,
    /// `None` if the engine's metrics are missing or stale.
    pub load: Option<ListedLoad>,
    /// The capacity of the KV caches of all ranks, if the engine's metrics give it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kv_tokens: Option<u32>,
    /// Why there is no load, unless the engine's metrics may simply be switched off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub no_load: Option<EndpointProblem>,
    /// `up`, or another state of the engine monitor.
    #[serde(default)]
    pub state: String,
    /// Why the engine is not up.
    pub cause: Option<EndpointProblem>,
    #[serde(default)]
    pub kind: EngineKind,
    pub version: Option<String>,
    /// The data-parallel ranks that the engine's metrics name.
    #[serde(default)]
    pub ranks: Vec<u32>,
    #[serde(default)]
    pub models: Vec<String>,
    /// `models` without adapters, and without the path that SGLang lists after new weights.
    #[serde(default)]
    pub base_models: Vec<String>,
    /// The pool's `namespace/name`. Set in the list of all pickers' pools, like the next two fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The pickers' `epp.cluster`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// Each state with the pickers that see it, if they do not all see the same.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disagreement: Option<String>,
    /// Set for another cluster. `load` is then that of the cluster's mean engine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<ListedPeer>,
}

impl EndpointListing {
    /// The name, after the cluster if the pickers name one.
    #[must_use]
    pub fn qualified_name(&self) -> String {
        match &self.cluster {
            Some(cluster) => format!("{cluster}/{}", self.name),
            None => self.name.clone(),
        }
    }

    /// Whether stopping the engine would break a request or a KV transfer.
    #[must_use]
    pub fn is_needed(&self) -> bool {
        self.requests > 0 || self.is_p2p_source
    }

    /// False if the engine only computes prompts or multimodal items for other engines.
    #[must_use]
    pub fn decodes(&self) -> bool {
        let role = self.role.as_deref();
        !matches!(role, Some("prefill" | "encode" | "encode-prefill"))
    }

    /// Whether it is a node of another endpoint's engine, and no engine itself.
    #[must_use]
    pub fn is_worker(&self) -> bool {
        self.state == EngineState::Worker.as_str()
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListedPeer {
    pub region: Option<String>,
    pub round_trip_ms: Option<f64>,
    /// The peer's data-parallel ranks that take requests.
    pub ranks: u32,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EndpointProblem {
    pub level: Level,
    pub seen: String,
    pub advice: String,
}

/// The answer of `POST /v1/pool/drain` and `GET /v1/pool/drains`.
#[derive(Debug, Serialize, Deserialize)]
pub struct DrainAnswer {
    /// The selected endpoints. The problems name the pickers that may not obey.
    #[serde(flatten)]
    pub pool: PoolListing,
    pub drain: DrainProgress,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct DrainProgress {
    /// The store has the drain. Otherwise only the picker that answers obeys it.
    #[serde(rename = "shared")]
    pub is_shared: bool,
    /// Whoever has yet to confirm that the engine can be stopped.
    pub awaited: Vec<String>,
    /// Other pickers of the pool that go on using the engine, because storing the drain has failed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreached: Vec<String>,
}

/// An engine's latest metrics sample.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListedLoad {
    pub waiting: u32,
    pub running: u32,
    /// Share of the KV cache that running requests use, 0 to 1.
    pub kv_usage: f64,
}
