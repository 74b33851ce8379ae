//! What the picker needs to know of a pool, wherever it comes from.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::endpoint::{BOOTSTRAP_PORT, PoolEndpoint, ROLE};

/// Roles of pods that answer requests; `both` is the older name of `prefill-decode`.
const DECODE_ROLES: [&str; 4] = ["decode", "prefill-decode", "encode-prefill-decode", "both"];

/// Roles of pods that compute prompts for decode pods.
const PREFILL_ROLES: [&str; 5] = [
    "prefill",
    "encode-prefill",
    "prefill-decode",
    "encode-prefill-decode",
    "both",
];

/// A snapshot of one pool: its endpoints and routing rules.
///
/// Readers hold an `Arc` of a whole view, so that no request sees half a change.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PoolView {
    /// `namespace/name` of the InferencePool, or of the file's pool.
    pub pool: String,
    /// Every source has been read at least once.
    pub synced: bool,
    /// Ready endpoints that answer requests, by address.
    pub endpoints: Vec<Arc<PoolEndpoint>>,
    /// Ready endpoints that compute prompts for `endpoints`. An endpoint may be in both lists.
    pub prefill_endpoints: Vec<Arc<PoolEndpoint>>,
    /// The gateways of other clusters.
    pub peers: Vec<Arc<PoolEndpoint>>,
    /// Terminating pods, and endpoints that an operator has drained. They get no requests, and are still
    /// monitored.
    pub drained: Vec<Arc<PoolEndpoint>>,
    /// Endpoints of the manifests that are not ready. They are neither used nor monitored, but they
    /// have not left, so they keep their drains. The view of a `PoolControl` has none.
    pub unready: Vec<Arc<PoolEndpoint>>,
    pub strategy: Strategy,
    /// The pool's InferenceModels, InferenceModelRewrites and `epp.rewrites`, by model name.
    pub models: BTreeMap<String, ModelRoutingRule>,
    /// `models` comes from `epp.rewrites` alone, and so says nothing about the pool's other models.
    pub has_only_configured_rules: bool,
    /// The targets of every name that is not in `models`. Empty: as named.
    pub default_targets: Vec<TargetModel>,
    /// Priorities by InferenceObjective name.
    pub objectives: BTreeMap<String, i32>,
    /// Where several pools are served: each of them. This view then has the endpoints of all.
    pub pools: Vec<Arc<PoolView>>,
}

impl PoolView {
    /// Replaces the endpoints, and sorts them into the two lists by role. Encode-only endpoints get
    /// no requests.
    #[must_use]
    pub(crate) fn with_endpoints(
        self,
        endpoints: impl IntoIterator<Item = Arc<PoolEndpoint>>,
    ) -> Self {
        let mut view = Self {
            endpoints: Vec::new(),
            prefill_endpoints: Vec::new(),
            peers: Vec::new(),
            ..self
        };

        let mut with_unknown_role = None;
        for endpoint in endpoints {
            if endpoint.peer.is_some() {
                view.peers.push(endpoint);
                continue;
            }

            let role = endpoint.role();
            let prefills = role.is_some_and(|role| PREFILL_ROLES.contains(&role));
            let decodes = role.is_none_or(|role| DECODE_ROLES.contains(&role));
            if prefills {
                view.prefill_endpoints.push(Arc::clone(&endpoint));
            }
            if decodes {
                view.endpoints.push(endpoint);
            } else if !prefills && role != Some("encode") {
                with_unknown_role = Some(endpoint);
            }
        }

        if let Some(endpoint) = with_unknown_role {
            tracing::warn!(
                endpoint = endpoint.name.as_str(),
                role = endpoint.role(),
                "endpoints with an unknown {ROLE} get no requests: remove the label, or give \
                 one of decode, encode, {}",
                PREFILL_ROLES.join(", ")
            );
        }
        view
    }

    /// The models that requests for `name` are rewritten to. Empty if they keep the name.
    #[must_use]
    pub fn targets_of(&self, name: &str) -> &[TargetModel] {
        match self.models.get(name) {
            Some(rule) => &rule.targets,
            None => &self.default_targets,
        }
    }

    /// The endpoints of all roles. An endpoint with both roles appears twice.
    pub fn all_endpoints(&self) -> impl Iterator<Item = &Arc<PoolEndpoint>> {
        self.endpoints.iter().chain(&self.prefill_endpoints)
    }

    /// The keys of the endpoints of all roles, and of the drained ones.
    pub fn member_keys(&self) -> impl Iterator<Item = UniqueEndpointKey> {
        let members = self.all_endpoints().chain(&self.drained);
        members.map(|endpoint| endpoint.member_key())
    }
}

/// Identifies an endpoint across several pools. Its address is not enough, because a new pod of
/// another pool may already have the address of a terminating one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct UniqueEndpointKey {
    address: SocketAddr,
    is_terminating: bool,
}

impl PoolEndpoint {
    #[must_use]
    pub fn member_key(&self) -> UniqueEndpointKey {
        UniqueEndpointKey {
            address: self.address,
            is_terminating: self.is_terminating,
        }
    }

    /// Its label `llm-d.ai/role`.
    pub fn role(&self) -> Option<&str> {
        self.labels.get(ROLE).map(String::as_str)
    }

    /// Whether it computes prompts for others, and answers no client.
    pub fn only_prefills(&self) -> bool {
        let role = self.role();
        role.is_some_and(|role| PREFILL_ROLES.contains(&role) && !DECODE_ROLES.contains(&role))
    }

    /// The port in its label `sglang.ai/bootstrap-port`.
    pub fn configured_bootstrap_port(&self) -> Option<u16> {
        self.labels.get(BOOTSTRAP_PORT)?.parse().ok()
    }
}

/// How endpoints are picked, as the manifests ask for.
#[derive(Debug, Clone, Default, PartialEq)]
pub enum Strategy {
    /// By load alone.
    #[default]
    LoadOnly,
    /// Precise: by the engines' events.
    Tracking(DeclaredBlockHashing),
    /// Estimated: by where requests went before.
    Estimated(EstimatedRoutingParameters),
}

/// What an InferenceTrafficPolicy says of precise routing. The picker only
/// compares it with what the scorer answers; hashing is the scorer's.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeclaredBlockHashing {
    /// `blockSize`: tokens per block.
    pub block_size: Option<u32>,
    /// `hashSeed`: the engines' `PYTHONHASHSEED`.
    pub hash_seed: Option<u64>,
    /// `model`: the model's name on the hub.
    pub model: Option<String>,
}

/// Estimated routing. Defaults are those of the Gateway API Inference Extension.
#[derive(Debug, Clone, PartialEq)]
pub struct EstimatedRoutingParameters {
    /// Prefix routing needs a matching ratio above this, 0 to 1.
    pub threshold: f64,
    /// Text keys remembered per endpoint.
    pub capacity: u32,
}

impl Default for EstimatedRoutingParameters {
    fn default() -> Self {
        Self {
            threshold: 0.5,
            capacity: 31_250,
        }
    }
}

/// What an InferenceModel or an InferenceModelRewrite says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ModelRoutingRule {
    pub criticality: Criticality,
    /// The models that requests are rewritten to, by weight. Empty: as named.
    pub targets: Vec<TargetModel>,
}

/// One target of a model's requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetModel {
    /// The name that the engine serves.
    pub name: String,
    /// Its share is its weight over the sum of weights.
    pub weight: u32,
}

/// How important a model's requests are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Criticality {
    /// Shed first.
    Sheddable,
    #[default]
    Standard,
    /// Never shed.
    Critical,
}
