//! Section `epp` of the configuration, for every front end. Users cannot set the fields that
//! serde skips.

mod disaggregated_prefill;
mod fetch;
mod flow_control;
mod optional_duration;
mod serve;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use common_engine::{EngineApiKey, EngineKind, EngineScheme, is_server_name};
use common_server::config::{
    HumanDuration, ListenAddress, ValidationErrors, host_port, human_duration,
};
use common_server::tls::ClientTlsPaths;
pub use fetch::FetchSettings;
pub use flow_control::FlowControlSettings;
use ipnet::IpNet;
use pool_discovery::{EndpointError, PeerSettings, PoolGroup, Rewrites, UnresolvedEndpoint};
use pool_load::Policy;
use pool_monitor::MonitorSettings;
use serde::{Deserialize, Serialize};
pub use serve::ServeSettings;

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PickerSettings {
    /// The endpoint picker's listen address for Envoy's ext_proc protocol.
    pub grpc: ListenAddress,
    /// The listen address for gRPC health checks, without TLS.
    pub health: ListenAddress,
    /// The listen address of `kvatlas epp` for metrics and health checks. `kvatlas standalone` uses
    /// `scorer.http` instead.
    pub http: ListenAddress,
    /// The gRPC listen address of the [Pick API](api/pick.md) in a process without its own scorer.
    /// If unset, such a process serves the API only over HTTP.
    pub pick_grpc: Option<ListenAddress>,
    /// The scorers to use, as `host:port`, or `https://host:port` for TLS. All addresses of a host
    /// name are used. Every role also [reports its status](processes.md#cluster-wide-status) to these
    /// scorers. `kvatlas standalone` uses its own scorer. Without any scorer, requests are routed
    /// by load and the picker's prompt memory.
    #[serde(deserialize_with = "host_port::list")]
    pub scorers: Vec<String>,
    /// [Manifest files](api/endpoint-picker.md#manifests), directories of manifests, or files with one
    /// endpoint per line. Reloaded on change.
    pub manifests: Vec<PathBuf>,
    /// [Engines to route to](../guides/engines/manage.md#add-engines), in addition to those in
    /// manifests. Write `host:port`, `http://host:port` or `https://host:port/prefix`, optionally
    /// followed by `=name`. Write `host:port+worker+worker` for an engine with [workers on other
    /// hosts](../guides/engines/multi-node.md). The value `announced` adds every engine that publishes
    /// KV events to this process. The value `candidates` adds the engines that schedulers pass to the
    /// [Pick API](api/pick.md#candidates).
    pub endpoints: Vec<String>,
    /// The prefill engines for [disaggregated prefill](../guides/engines/disaggregated-prefill.md).
    /// SGLang's bootstrap port may follow an address: `http://host:30000 8998`.
    pub prefill_endpoints: Vec<String>,
    /// The decode engines for disaggregated prefill.
    pub decode_endpoints: Vec<String>,
    /// Networks, such as `10.0.0.0/8`, in which an engine may announce an address other than the
    /// one it connects from. Both addresses must be in these networks.
    pub announced_networks: Vec<IpNet>,
    /// Networks from which endpoints may be added, drained and removed over HTTP, in addition to
    /// the local machine. Without `access.clients`, scorers and store nodes also
    /// [accept drains](access.md#permissions-for-drains) only from these networks.
    pub operator_networks: Vec<IpNet>,
    /// Discover the pool and its endpoints through the Kubernetes API. This is implied if a pool is
    /// named and neither manifests nor endpoints are given.
    pub kubernetes: bool,
    /// The [routing mode](../concepts/routing.md#routing-modes): `tracking`, `estimated` or `load`. A traffic
    /// policy or the pool's annotation takes precedence.
    pub strategy: StrategyKind,
    pub pool: PoolSettings,
    /// [Additional InferencePools](../guides/deploy/envoy.md#multiple-pools) to serve, each with its own
    /// ext_proc listen address: `{llama: 9012, gemma: 9013}`.
    pub pools: BTreeMap<String, ListenAddress>,
    /// [Model rewrites](../guides/operate/change-a-deployment.md#release-a-canary), from the name that clients use to the served models
    /// and their weights: `{chat: {v1: 80, v2: 20}}`. The name `"*"` matches every name without a rule.
    pub rewrites: Rewrites,
    /// The cluster name under which the index lists this pool's endpoints. It is needed only if the
    /// scorers follow several clusters with overlapping addresses.
    pub cluster: Option<String>,
    /// The [region](../guides/deploy/multi-cluster.md) of this cluster. If unset, the cluster's engines get no
    /// requests that are restricted to regions.
    pub region: Option<String>,
    pub peers: Vec<PeerSettings>,
    /// The number of endpoints that the picker returns to Envoy, counting the first choice and its
    /// fallbacks. Only gateways with `override_host` can use more than one.
    pub choices: usize,
    /// How long the picker waits for a scorer before it routes the request by load and its prompt
    /// memory.
    /// `epp.serve.decision_timeout` caps this time.
    #[serde(with = "human_duration")]
    pub scorer_timeout: Duration,
    /// Extra time added to `scorer_timeout` for each MiB of the request body, because long prompts
    /// take longer to tokenize.
    #[serde(with = "human_duration")]
    pub scorer_timeout_per_mib: Duration,
    /// The picker ignores a scorer's response if the scorer's index is older than this.
    #[serde(with = "human_duration")]
    pub scorer_age_max: Duration,
    /// The maximum fraction of queries that are also sent to a second scorer when the first exceeds
    /// the P95 latency, or three times that for a conversation. `0` disables hedging.
    pub hedge_share: f64,
    /// How long the picker assumes that an engine has cached a prompt routed to it, until KV events
    /// confirm that. The maximum is `1m`.
    #[serde(with = "human_duration")]
    pub speculation: Duration,
    /// How long an endpoint must be absent from the pool before its blocks are removed from the
    /// index.
    #[serde(with = "human_duration")]
    pub departure_grace: Duration,
    /// How long a response may be without output while its engine shows no work. A stream gets a
    /// quarter of this time if its engine is [lost](api/gateway.md#lost-engines). A higher value also
    /// extends the limit on [dead connections](network.md#engines-and-peers).
    #[serde(with = "human_duration")]
    pub response_patience: Duration,
    /// The minimum number of uncached tokens for which a request uses [disaggregated
    /// prefill](../guides/engines/disaggregated-prefill.md), if the pool has prefill engines. `0`
    /// means never.
    pub prefill_threshold: u32,
    /// Send every prompt through a prefill engine. An SGLang decode engine behind a sidecar
    /// then counts as unavailable while no prefill engine works.
    pub always_prefill: bool,
    /// Let clients [steer engines](api/gateway.md#headers-and-fields-that-name-other-hosts) by headers
    /// and fields such as `kv_transfer_params`. At the gateway, clients may then also name their tenant,
    /// priority and model in headers. Enable it if all clients are routers or proxies of your own.
    pub trust_clients: bool,
    /// Reject fields such as `kv_transfer_params` even with `trust_clients`, and from callers of `Pick`.
    /// Other clients' requests with such a field are always rejected.
    pub refuse_connecting_fields: bool,
    /// Send each request's [priority](flow-control.md#priority-and-load-shedding) to
    /// vLLM and SGLang, replacing any priority that the client set. The engines must run with
    /// priority scheduling.
    pub pass_priority: bool,
    /// The [TTFT objective](../guides/deploy/overload.md#ttft-objective) of requests that have none of their
    /// own, such as `5s`. A request that is predicted to wait longer goes to a peer cluster, or gets status 429.
    #[serde(with = "optional_duration")]
    pub ttft_objective: Option<Duration>,
    /// Take a request's TTFT objective from the header `x-llm-d-slo-ttft-ms`, even without `ttft_objective`.
    pub read_ttft_header: bool,
    pub fetch: FetchSettings,
    pub flow_control: FlowControlSettings,
    pub policy: Policy,
    /// The [kind of all engines](engines.md#support-matrix), for engines that KVAtlas
    /// cannot identify. If unset, each engine's kind is detected.
    pub engine_kind: Option<EngineKind>,
    pub scrape: MonitorSettings,
    pub serve: ServeSettings,
    /// The front end sends the request to the prefill endpoint itself.
    #[serde(skip)]
    pub transfers_kv: bool,
    /// From each name, alias and adapter of the section `models` to its model's name.
    #[serde(skip)]
    pub model_names: BTreeMap<String, String>,
    /// The same without the adapters.
    #[serde(skip)]
    pub model_aliases: BTreeMap<String, String>,
    /// TLS towards scorers.
    #[serde(skip)]
    pub scorer_tls: ClientTlsPaths,
    /// The bearer token for scorers.
    #[serde(skip)]
    pub scorer_token_file: Option<PathBuf>,
    /// This picker's name in decision reports.
    #[serde(skip)]
    pub name: String,
    /// The front end is ext_proc, whose caller may send a request elsewhere than it is told.
    #[serde(skip)]
    pub is_behind_envoy: bool,
}

/// How endpoints are picked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StrategyKind {
    #[default]
    Tracking,
    Estimated,
    Load,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PoolSettings {
    /// The name of the InferencePool. It is optional if the manifests contain only one. In
    /// Kubernetes, either this or `selector` is required.
    pub name: Option<String>,
    /// The pool's namespace. If unset, any namespace matches in manifests, and the process's own
    /// namespace is used in Kubernetes.
    pub namespace: Option<String>,
    /// The InferencePool's API group in Kubernetes: `inference.networking.k8s.io` or
    /// `inference.networking.x-k8s.io`. Default: either.
    pub group: Option<PoolGroup>,
    /// A label selector for the engines' pods, such as `{app: vllm}`. KVAtlas then reads only pods,
    /// and needs no InferencePool.
    pub selector: BTreeMap<String, String>,
    /// The ports on which the pods that `selector` matches serve requests. Default: `[8000]`.
    pub ports: Vec<u16>,
    /// `https` turns on [TLS to the engines](../guides/engines/tls.md) that
    /// Kubernetes, manifests or KV events name. An engine that you list yourself has the scheme of its URL.
    pub scheme: EngineScheme,
    /// The name that every engine's certificate must have. Default: the pod's IP address, or the URL's host.
    pub server_name: Option<String>,
    /// Set a [deletion cost](../guides/deploy/autoscaling.md#pod-deletion-cost) on the engines' pods, so that a
    /// scale-down removes the pod with the least valuable cache. It needs the RBAC verb `patch` on
    /// pods.
    pub deletion_cost: bool,
}

impl Default for PickerSettings {
    fn default() -> Self {
        Self {
            grpc: ListenAddress::any(9002),
            health: ListenAddress::any(9003),
            http: ListenAddress::any(9090),
            pick_grpc: None,
            scorers: Vec::new(),
            manifests: Vec::new(),
            endpoints: Vec::new(),
            prefill_endpoints: Vec::new(),
            decode_endpoints: Vec::new(),
            announced_networks: Vec::new(),
            operator_networks: Vec::new(),
            kubernetes: false,
            strategy: StrategyKind::default(),
            pool: PoolSettings::default(),
            pools: BTreeMap::new(),
            rewrites: Rewrites::default(),
            cluster: None,
            region: None,
            is_behind_envoy: false,
            peers: Vec::new(),
            choices: 1,
            scorer_timeout: Duration::from_millis(200),
            scorer_timeout_per_mib: Duration::from_millis(400),
            scorer_age_max: Duration::from_secs(30),
            hedge_share: 0.1,
            speculation: Duration::from_secs(5),
            departure_grace: Duration::from_secs(30),
            response_patience: MonitorSettings::default().response_patience,
            prefill_threshold: 512,
            always_prefill: false,
            transfers_kv: false,
            trust_clients: false,
            refuse_connecting_fields: false,
            pass_priority: false,
            ttft_objective: None,
            read_ttft_header: false,
            fetch: FetchSettings::default(),
            flow_control: FlowControlSettings::default(),
            policy: Policy::default(),
            engine_kind: None,
            scrape: MonitorSettings::default(),
            serve: ServeSettings::default(),
            model_names: BTreeMap::new(),
            model_aliases: BTreeMap::new(),
            scorer_tls: ClientTlsPaths::default(),
            scorer_token_file: None,
            name: String::new(),
        }
    }
}

/// In `endpoints`, stands for every engine that publishes its events to this process.
const ANNOUNCED: &str = "announced";

/// In `endpoints`, stands for the candidates of callers with the right to write.
const CANDIDATES: &str = "candidates";

/// The longest lifetime of a speculative route.
const SPECULATION_MAX: Duration = Duration::from_secs(60);

/// The most endpoints in one decision, including fallbacks.
const CHOICES_MAX: usize = 16;

impl PickerSettings {
    /// Whether there is anything to route to.
    pub fn is_used(&self) -> bool {
        self.is_listed() || self.is_in_kubernetes() || !self.peers.is_empty()
    }

    /// Whether the pool comes from Kubernetes.
    pub fn is_in_kubernetes(&self) -> bool {
        self.kubernetes
            || !self.pool.selector.is_empty()
            || (self.pool.name.is_some() && !self.is_listed())
    }

    /// Whether engines become endpoints by publishing their events.
    pub fn is_announced(&self) -> bool {
        self.typed_endpoints().any(|text| text == ANNOUNCED)
    }

    /// Whether engines become endpoints by being named as candidates.
    pub fn takes_candidates(&self) -> bool {
        self.typed_endpoints().any(|text| text == CANDIDATES)
    }

    /// Parses the entries of `endpoints` other than `announced` and `candidates`.
    pub fn named_endpoints(
        &self,
    ) -> impl Iterator<Item = Result<UnresolvedEndpoint, EndpointError>> {
        self.typed_endpoints()
            .filter(|text| ![ANNOUNCED, CANDIDATES].contains(text))
            .map(str::parse)
    }

    /// The entries of `endpoints`. One text of the setting may hold several.
    fn typed_endpoints(&self) -> impl Iterator<Item = &str> {
        self.endpoints
            .iter()
            .flat_map(|text| host_port::split(text))
    }

    /// Whether manifests or lists in the settings name the endpoints.
    fn is_listed(&self) -> bool {
        let lists = [
            &self.endpoints,
            &self.prefill_endpoints,
            &self.decode_endpoints,
        ];
        !self.manifests.is_empty() || lists.iter().any(|list| !list.is_empty())
    }

    /// `required` is set for roles that cannot run without a pool.
    pub fn validate(&self, required: bool, errors: &mut ValidationErrors) {
        if required && !self.is_used() {
            errors.push(
                "manifests",
                "nothing to route to",
                "manifests (--manifests FILE), epp.endpoints (--endpoint IP:PORT), or a pool in \
                 Kubernetes (--pool-name NAME, or epp.pool.selector)",
            );
        }
        self.check_pool(errors);
        self.check_server_name(errors);
        self.rewrites.validate(errors);
        self.check_disaggregated_prefill(errors);
        PeerSettings::validate(&self.peers, self.region.as_deref(), errors);

        for (index, scorer) in self.scorers.iter().enumerate() {
            host_port::check_url(format!("scorers.{index}"), scorer, errors);
        }
        for error in self.named_endpoints().filter_map(Result::err) {
            let want =
                "an address, a URL, `announced` or `candidates`; a file goes into epp.manifests";
            errors.push("endpoints", error, want);
        }

        if !(1..=CHOICES_MAX).contains(&self.choices) {
            errors.push("choices", self.choices, "a number from 1 to 16");
        }
        errors.shares(&[("hedge_share", self.hedge_share)]);
        self.check_times(errors);
        if let Some(objective) = self.ttft_objective {
            errors.nonzero_durations(&[("ttft_objective", objective)]);
        }

        self.policy
            .validate(|key, saw, want| errors.push(format!("policy.{key}"), saw, want));
        errors.below("flow_control", |errors| self.flow_control.validate(errors));
        errors.below("fetch", |errors| self.fetch.validate(errors));
        errors.below("serve", |errors| self.serve.validate(errors));
    }

    /// The fewest missing tokens for which a request goes to a prefill engine.
    pub(crate) fn prefill_tokens_min(&self) -> u32 {
        match self.prefill_threshold {
            _ if self.always_prefill => 0,
            0 => u32::MAX,
            threshold => threshold,
        }
    }

    fn check_pool(&self, errors: &mut ValidationErrors) {
        let has_selector = !self.pool.selector.is_empty();
        let ports = &self.pool.ports;

        if ports.contains(&0) || (!ports.is_empty() && !has_selector) {
            let want = "ports above 0, beside epp.pool.selector";
            errors.push("pool.ports", format!("{ports:?}"), want);
        }

        if has_selector && !self.manifests.is_empty() {
            errors.push(
                "pool.selector",
                "labels, beside manifests",
                "one of the two",
            );
        }

        if self.kubernetes && self.pool.name.is_none() && !has_selector {
            let want = "the InferencePool's name (--pool-name)";
            errors.push("pool.name", "none, with epp.kubernetes", want);
        }

        if let Some(further) = self.pools.keys().next() {
            let reads_pools = self.is_in_kubernetes() || !self.manifests.is_empty();
            let first = self.pool.name.as_ref();
            let has_distinct_first = first.is_some_and(|name| !self.pools.contains_key(name));
            if has_selector || !reads_pools || !has_distinct_first {
                let want = "InferencePools of Kubernetes or of manifests, and another one in \
                            epp.pool.name, without epp.pool.selector";
                errors.push("pools", further, want);
            }
        }

        if self.pool.deletion_cost && self.is_used() && !self.is_in_kubernetes() {
            let want = "a pool in Kubernetes (--pool-name NAME, or epp.pool.selector)";
            errors.push("pool.deletion_cost", "true, without pods to annotate", want);
        }

        if self.kubernetes && self.is_listed() {
            let want = "either Kubernetes, or manifests and endpoints";
            errors.push("kubernetes", "true, beside manifests or endpoints", want);
        }
    }

    fn check_server_name(&self, errors: &mut ValidationErrors) {
        let Some(name) = &self.pool.server_name else {
            return;
        };

        if !is_server_name(name) {
            let want = "a DNS name or an IP address, without a scheme, a port or a wildcard";
            errors.push("pool.server_name", format!("{name:?}"), want);
        }
        if self.pool.scheme == EngineScheme::Http && self.is_in_kubernetes() {
            let want = "https, because plain HTTP has no certificate to check";
            errors.push("pool.scheme", "http, beside epp.pool.server_name", want);
        }
    }

    fn check_times(&self, errors: &mut ValidationErrors) {
        if self.speculation.as_millis() == 0 || self.speculation > SPECULATION_MAX {
            errors.push("speculation", HumanDuration(self.speculation), "1ms to 1m");
        }
        errors.nonzero_durations(&[
            ("scorer_timeout", self.scorer_timeout),
            ("scorer_age_max", self.scorer_age_max),
            ("response_patience", self.response_patience),
        ]);
        if let Err(error) = self.scrape.validate() {
            errors.push("scrape", error, "times that go together");
        }
    }

    /// The ext_proc server's settings. `drain_timeout` is how long open streams may take to end.
    pub fn ext_proc(&self, drain_timeout: Duration) -> ServeSettings {
        ServeSettings {
            destinations_max: self.choices,
            drain_delay: self.serve.drain_delay.min(drain_timeout),
            drain_timeout,
            ..self.serve.clone()
        }
    }

    /// `engine_key` is `gateway.engine_key`. Each of the two key files stands in for the other.
    pub fn monitor(&self, engine_key: Option<PathBuf>) -> MonitorSettings {
        let scrape_file = self.scrape.key_file.clone();
        let scrape_key =
            scrape_file.map(|path| EngineApiKey::from_file("epp.scrape.key_file", Some(path)));
        let gateway_key =
            engine_key.map(|path| EngineApiKey::from_file("gateway.engine_key", Some(path)));

        MonitorSettings {
            key: gateway_key
                .clone()
                .or_else(|| scrape_key.clone())
                .unwrap_or_default(),
            metrics_key: scrape_key.or(gateway_key).unwrap_or_default(),
            kind: self.engine_kind,
            server_name: self.pool.server_name.clone(),
            region: self.region.clone(),
            response_patience: self.response_patience,
            ..self.scrape.clone()
        }
    }
}
