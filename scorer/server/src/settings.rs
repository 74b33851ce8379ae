//! Section `scorer` of the configuration. Users cannot set the fields that serde skips.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use common_engine::EngineScheme;
use common_server::config::{ByteSize, ListenAddress, ValidationErrors, host_port, human_duration};
use indexer_store::StoreSource;
use proto_api::{Candidate, MediumWeights};
use proto_model::{Endpoint, Medium};
use scorer_prompt::{RenderLimits, RequestLimits};
use serde::{Deserialize, Serialize};

/// Every prompt is compared with every peer.
const PEERS_MAX: usize = 64;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ScorerSettings {
    /// The scorer's gRPC listen address.
    pub grpc: ListenAddress,
    /// The listen address for HTTP queries, the dashboard, metrics and health checks.
    pub http: ListenAddress,
    pub medium_weights: Weights,
    pub shared_tiers: Vec<SharedTierSettings>,
    /// The memory limit of the scorer's index. A full index accepts no more blocks, and responses
    /// then carry a warning. Default: 1/4 of memory.
    pub index_memory: Option<ByteSize>,
    /// The maximum number of queries that have been parsed and have no answer yet. Further queries
    /// are rejected with `RESOURCE_EXHAUSTED`. The queries of batch jobs do not count. More
    /// waiting queries than this are a sign of [overload](api/score.md#overload).
    pub in_flight: usize,
    /// The maximum number of [large prompts](api/score.md#large-and-costly-prompts) that are
    /// scored concurrently. Further ones wait. `0` means one for each CPU core.
    pub tokenizing: usize,
    /// The memory for [caching the tokens](sizing.md#the-token-cache) of recent prompts, for all models
    /// together. `0` disables the cache. Default: 64MiB for each loaded model.
    pub token_cache: Option<ByteSize>,
    /// The memory for caching the block hashes of recent prompts, for models with the `engine`
    /// profile. It must be at least 1MiB, or `0` to disable the cache.
    pub key_cache: ByteSize,
    /// The maximum number of open gRPC streams, counting streams of scores and of index changes.
    pub streams: usize,
    /// The timeout of a query, from when it is parsed. It also limits a caller with a longer deadline.
    #[serde(with = "human_duration")]
    pub deadline: Duration,
    /// The maximum size of a prompt's text or request body. A whole query may have this size or 8
    /// MiB, whichever is larger.
    pub request_bytes: ByteSize,
    /// Allow a request to bring its own [chat template](tokenization.md#chat-templates), like
    /// vLLM's `--trust-request-chat-template`. Enable it only for trusted callers, because a
    /// template can exhaust the process's memory or crash it.
    pub trust_request_chat_template: bool,
    /// Allow pickers to [record routes](api/score.md#routes) and remove endpoints through this
    /// scorer. If `false`, the scorer only reads its stores, and rejects such calls with
    /// `FAILED_PRECONDITION`. It then cannot add blocks whose KV events were missed.
    pub accept_routes: bool,
    /// How long an estimated route (a record of where a prompt was sent) stays valid after its last
    /// use.
    #[serde(with = "human_duration")]
    pub estimated_lifetime: Duration,
    /// Instance names for endpoints (`cluster/ip:port`) in responses of `/query` and
    /// `/query_by_hash`. Unlisted endpoints are named by their address.
    pub instances: BTreeMap<String, String>,
    /// How long `kvatlas scorer` keeps serving at shutdown after `/readyz` starts to fail, so that
    /// callers can switch to another scorer.
    #[serde(with = "human_duration")]
    pub drain_delay: Duration,
    pub stores: Vec<StoreSource>,
    pub peers: Vec<PeerScorerSettings>,
    pub engines: EngineSettings,
    pub sgl_router: SglRouterSettings,
    /// Concurrent queries per stream. Several for each core, or one stream could not show an overload.
    #[serde(skip)]
    pub per_stream: usize,
    /// The threads that serve queries, and what `tokenizing: 0` stands for.
    #[serde(skip)]
    pub cores: usize,
}

impl Default for ScorerSettings {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(4, usize::from);

        Self {
            grpc: ListenAddress::any(50051),
            http: ListenAddress::any(8090),
            medium_weights: Weights::default(),
            shared_tiers: Vec::new(),
            index_memory: None,
            in_flight: 256,
            tokenizing: 0,
            token_cache: None,
            key_cache: ByteSize::mib(64),
            streams: 256,
            deadline: Duration::from_secs(10),
            request_bytes: ByteSize::mib(8),
            trust_request_chat_template: false,
            accept_routes: true,
            estimated_lifetime: Duration::from_secs(3600),
            instances: BTreeMap::new(),
            drain_delay: Duration::from_secs(5),
            stores: Vec::new(),
            peers: Vec::new(),
            engines: EngineSettings::default(),
            sgl_router: SglRouterSettings::default(),
            per_stream: (8 * cores).max(32),
            cores,
        }
    }
}

impl ScorerSettings {
    /// The largest gRPC message or HTTP body.
    pub(crate) fn message_bytes(&self) -> usize {
        self.request_bytes
            .as_usize()
            .max(proto_api::limits::MESSAGE_BYTES)
    }

    pub fn request_limits(&self) -> RequestLimits {
        let template_bytes = if self.trust_request_chat_template {
            RenderLimits::REQUEST_TEMPLATE_BYTES
        } else {
            0
        };
        RequestLimits {
            body_bytes: self.request_bytes.as_usize(),
            template_bytes,
            ..RequestLimits::default()
        }
    }

    pub fn validate(&self, errors: &mut ValidationErrors) {
        let weights = self.medium_weights;
        errors.shares(&[
            ("medium_weights.gpu", weights.gpu),
            ("medium_weights.cpu", weights.cpu),
            ("medium_weights.disk", weights.disk),
            ("medium_weights.remote", weights.remote),
            ("engines.compared", self.engines.compared),
        ]);
        for endpoint in self.instances.keys() {
            if let Err(error) = endpoint.parse::<Endpoint>() {
                errors.push("instances", error, "endpoints as cluster/ip:port");
            }
        }

        errors.at_least_one(&[("in_flight", self.in_flight), ("streams", self.streams)]);
        errors.nonzero_durations(&[("estimated_lifetime", self.estimated_lifetime)]);
        if let Some(size) = self.index_memory.filter(|size| size.bytes() < 1 << 20) {
            errors.push("index_memory", size, "at least 1MiB");
        }
        if (1..1 << 20).contains(&self.key_cache.bytes()) {
            errors.push("key_cache", self.key_cache, "0, or at least 1MiB");
        }

        for (index, tier) in self.shared_tiers.iter().enumerate() {
            errors.below(format_args!("shared_tiers.{index}"), |errors| {
                tier.validate(errors)
            });
        }
        self.check_stores(errors);
        self.check_peers(errors);
        self.check_sgl_router(errors);

        if is_same_port(&self.grpc, &self.http) {
            errors.push("http", &self.http, "another port than scorer.grpc");
        }
    }

    fn check_sgl_router(&self, errors: &mut ValidationErrors) {
        let Some(listen) = &self.sgl_router.listen else {
            return;
        };

        if self.sgl_router.model.is_none() {
            let want = "the model that the clients of sgl_router.listen may ask about";
            errors.push("sgl_router.model", "nothing", want);
        }
        if is_same_port(listen, &self.grpc) || is_same_port(listen, &self.http) {
            let want = "another port than scorer.grpc and scorer.http";
            errors.push("sgl_router.listen", listen, want);
        }
    }

    fn check_peers(&self, errors: &mut ValidationErrors) {
        if self.peers.len() > PEERS_MAX {
            errors.push(
                "peers",
                self.peers.len(),
                format!("at most {PEERS_MAX} peers"),
            );
        }

        let mut names = BTreeSet::new();
        for (index, peer) in self.peers.iter().enumerate() {
            errors.below(format_args!("peers.{index}"), |errors| {
                peer.validate(errors);
                if !names.insert(&peer.name) {
                    errors.push(
                        "name",
                        format!("{:?} twice", peer.name),
                        "one entry for each cluster, with all its scorers in urls",
                    );
                }
            });
        }
    }

    fn check_stores(&self, errors: &mut ValidationErrors) {
        const OWN_NAME: &str = "a name of its own for each store";
        let mut clusters = BTreeSet::new();
        for (index, source) in self.stores.iter().enumerate() {
            errors.below(format_args!("stores.{index}"), |errors| {
                source.validate(&format!("scorer.stores.{index}"), false, errors);
                match &source.cluster {
                    None if self.stores.len() > 1 => {
                        errors.push("cluster", "nothing, beside other stores", OWN_NAME);
                    }
                    Some(name) if Endpoint::new(name, "a").is_err() => {
                        let want = "a name such as `default` or `eu-west-1`";
                        errors.push("cluster", format!("{name:?}"), want);
                    }
                    Some(name) if !clusters.insert(name) => {
                        errors.push("cluster", format!("{name:?} twice"), OWN_NAME);
                    }
                    _ => {}
                }
            });
        }
    }
}

fn is_same_port(one: &ListenAddress, other: &ListenAddress) -> bool {
    one.port() != 0 && one.port() == other.port() && one.host() == other.host()
}

/// Section `scorer.sgl_router` of the configuration.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SglRouterSettings {
    /// The model that [sgl-router](../guides/integrations/sgl-router.md) asks about, because its
    /// call names none. Default: the only model with `profile: engine` and `server: sglang`.
    pub model: Option<String>,
    /// The listen address of a port that serves only sgl-router's call and gRPC health checks, to
    /// any client, without TLS or tokens. It needs `model`.
    pub listen: Option<ListenAddress>,
}

/// An entry of `scorer.peers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerScorerSettings {
    /// The `cluster` of a [peer whose matches `Score`
    /// estimates](../guides/integrations/global-scheduler.md). This cluster's own entry is skipped,
    /// so all clusters can share one list. Required.
    pub name: String,
    /// The gRPC addresses of the peer's scorers or of their load balancer, such as
    /// `https://ohio.example.com:50051`. The next one is used when one fails. Required.
    #[serde(deserialize_with = "host_port::list")]
    pub urls: Vec<String>,
    /// The certificate authority of the peer's scorers. Reloaded on change. Default: system CAs.
    #[serde(default)]
    pub ca: Option<PathBuf>,
    /// The name that the peer's certificate must have. Default: the URL's host.
    #[serde(default)]
    pub server_name: Option<String>,
    /// A file with a token that has the permission `sample` at the peer. Reloaded on change.
    #[serde(default)]
    pub token_file: Option<PathBuf>,
}

impl PeerScorerSettings {
    fn validate(&self, errors: &mut ValidationErrors) {
        if Endpoint::new(&self.name, "a").is_err() {
            errors.push(
                "name",
                format!("{:?}", self.name),
                "a name such as `eu-west-1`",
            );
        }
        if self.urls.is_empty() {
            errors.push(
                "urls",
                "no address",
                "such as [https://ohio.example.com:50051]",
            );
        }

        let expects_tls = self.ca.is_some() || self.server_name.is_some();
        for (index, url) in self.urls.iter().enumerate() {
            let key = format!("urls.{index}");
            host_port::check_url(&key, url, errors);
            if expects_tls && !url.starts_with("https://") {
                errors.push(
                    key,
                    format!("{url:?}, with ca or server_name"),
                    "https:// before the address",
                );
            }
        }
    }
}

/// Section `scorer.engines` of the configuration.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EngineSettings {
    /// [Ask an engine to tokenize](tokenization.md#tokenization-by-the-engines) the requests
    /// that KVAtlas cannot tokenize correctly itself. With `true`, prompts and the engines' API key
    /// are also sent to the addresses that KV events name. With `false`, no engine is asked. Default:
    /// only the engines of a pool.
    pub prompts: Option<bool>,
    /// Ask an engine to tokenize multimodal requests (images, audio and video). Each query costs
    /// the engine about as much as preprocessing the request.
    pub media: bool,
    /// The fraction of requests, from 0 to 1, whose token IDs are checked against an engine's in
    /// the background. A mismatch is logged and reported by `kvatlas doctor`.
    pub compared: f64,
    /// The HTTP port of engines whose KV events give an address without a port.
    pub port: u16,
    /// A file with the API key that engines require (`--api-key`). Reloaded on change. Default:
    /// `gateway.engine_key`, or else `epp.scrape.key_file`.
    pub key_file: Option<PathBuf>,
    /// The cluster in whose network the scorer runs.
    #[serde(skip)]
    pub cluster: String,
    /// `epp.pool.scheme`, for the engines that only KV events name.
    #[serde(skip)]
    pub scheme: EngineScheme,
    /// `epp.pool.server_name`, for the same engines.
    #[serde(skip)]
    pub server_name: Option<String>,
}

impl Default for EngineSettings {
    fn default() -> Self {
        Self {
            prompts: None,
            media: false,
            compared: 0.0,
            port: 8000,
            key_file: None,
            cluster: "default".to_owned(),
            scheme: EngineScheme::Http,
            server_name: None,
        }
    }
}

impl EngineSettings {
    pub(crate) fn asks_about_prompts(&self) -> bool {
        self.prompts != Some(false)
    }

    /// Whether the operator lets the scorer call addresses that anybody may have named.
    pub(crate) fn calls_publishers(&self) -> bool {
        self.prompts == Some(true) || self.media || self.compared > 0.0
    }
}

/// What a token is worth on each medium, 0 to 1.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Weights {
    /// The weight in a score of a token that is cached in GPU memory.
    pub gpu: f64,
    /// The weight of a token in CPU memory.
    pub cpu: f64,
    /// The weight of a token on a local disk.
    pub disk: f64,
    /// The weight of a token in remote storage.
    pub remote: f64,
}

impl Default for Weights {
    /// GPU 1.0 and host memory 0.8 are llm-d's defaults. Disk 0.5 and remote 0.3 are ours: loading
    /// from there still beats recomputing, but by less.
    fn default() -> Self {
        Self {
            gpu: 1.0,
            cpu: 0.8,
            disk: 0.5,
            remote: 0.3,
        }
    }
}

impl Weights {
    pub fn get(&self, medium: Medium) -> f64 {
        match medium {
            Medium::Gpu => self.gpu,
            Medium::Cpu => self.cpu,
            Medium::Disk => self.disk,
            Medium::Remote => self.remote,
        }
    }

    /// These weights, with those that a request sets replaced.
    pub fn overridden(&self, by: &MediumWeights) -> Self {
        let weight = |medium| by.get(medium).unwrap_or_else(|| self.get(medium));
        Self {
            gpu: weight(Medium::Gpu),
            cpu: weight(Medium::Cpu),
            disk: weight(Medium::Disk),
            remote: weight(Medium::Remote),
        }
    }
}

/// A folder or store that several engines write and read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedTierSettings {
    /// A [cache tier that engines
    /// share](../guides/engines/kv-offloading.md#share-a-directory-between-engines), as their KV
    /// events name it: `cpu`, `disk` or `remote`. Required.
    pub medium: String,
    /// The engines that share the tier, as `[cluster/]ip[:port]`. An empty list means all engines
    /// of a store.
    #[serde(default)]
    pub endpoints: Vec<String>,
}

impl SharedTierSettings {
    pub(crate) fn validate(&self, errors: &mut ValidationErrors) {
        let medium = self.medium.parse::<Medium>();
        if !medium.is_ok_and(|medium| medium != Medium::Gpu) {
            errors.push(
                "medium",
                format!("{:?}", self.medium),
                "cpu, disk or remote",
            );
        }

        for endpoint in &self.endpoints {
            if let Err(error) = endpoint.parse::<Candidate>() {
                errors.push("endpoints", error, "endpoints as [cluster/]ip[:port]");
            }
        }
    }
}
