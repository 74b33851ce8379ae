//! Section `epp`: the endpoint picker.

mod policy;

use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use router_decision::{DeciderSettings, FlowControlSettings};
use router_discovery::{EndpointError, MonitorSettings, NamedEndpoint, PoolGroup};
use router_ext_proc::Settings;
use serde::{Deserialize, Serialize};
use services_edge::config::{HumanDuration, ListenAddress, Mistakes};
use services_edge::engine::{EngineKey, EngineKind};

use self::policy::PolicySection;
use super::host_port;

/// How requests of one InferencePool are routed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct EppSection {
    pub(crate) grpc: ListenAddress,
    pub(crate) health: ListenAddress,
    pub(crate) http: ListenAddress,
    pub(crate) scorers: Vec<String>,
    pub(crate) manifests: Vec<PathBuf>,
    pub(crate) endpoints: Vec<String>,
    pub(crate) announced_networks: Vec<IpNet>,
    pub(crate) operator_networks: Vec<IpNet>,
    pub(crate) kubernetes: bool,
    pub(crate) strategy: StrategyKind,
    pub(crate) pool: PoolSection,
    pub(crate) cluster: Option<String>,
    pub(crate) choices: usize,
    pub(crate) scorer_timeout: HumanDuration,
    pub(crate) scorer_timeout_per_mib: HumanDuration,
    pub(crate) scorer_age_max: HumanDuration,
    pub(crate) hedge_share: f64,
    pub(crate) speculation: HumanDuration,
    pub(crate) departure_grace: HumanDuration,
    pub(crate) prefill_threshold: u32,
    pub(crate) flow_control: FlowControlSettings,
    pub(crate) policy: PolicySection,
    /// The kind of all engines; none: each one's is learnt.
    pub(crate) engine_kind: Option<EngineKind>,
    pub(crate) scrape: ScrapeSection,
    pub(crate) serve: Settings,
}

/// How endpoints are picked.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum StrategyKind {
    #[default]
    Tracking,
    Estimated,
    Load,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PoolSection {
    pub(crate) name: Option<String>,
    pub(crate) namespace: Option<String>,
    pub(crate) group: Option<PoolGroup>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ScrapeSection {
    pub(crate) interval: HumanDuration,
    pub(crate) timeout: HumanDuration,
    pub(crate) stale_after: HumanDuration,
    pub(crate) key_file: Option<PathBuf>,
}

impl Default for EppSection {
    fn default() -> Self {
        Self {
            grpc: ListenAddress::any(9002),
            health: ListenAddress::any(9003),
            http: ListenAddress::any(9090),
            scorers: Vec::new(),
            manifests: Vec::new(),
            endpoints: Vec::new(),
            announced_networks: Vec::new(),
            operator_networks: Vec::new(),
            kubernetes: false,
            strategy: StrategyKind::default(),
            pool: PoolSection::default(),
            cluster: None,
            choices: 1,
            scorer_timeout: HumanDuration::from_millis(200),
            scorer_timeout_per_mib: HumanDuration::from_millis(400),
            scorer_age_max: HumanDuration::from_secs(30),
            hedge_share: 0.1,
            speculation: HumanDuration::from_secs(5),
            departure_grace: HumanDuration::from_secs(30),
            prefill_threshold: DeciderSettings::default().prefill_threshold,
            flow_control: FlowControlSettings::default(),
            policy: PolicySection::default(),
            engine_kind: None,
            scrape: ScrapeSection::default(),
            serve: Settings::default(),
        }
    }
}

impl Default for ScrapeSection {
    fn default() -> Self {
        Self {
            interval: HumanDuration::from_millis(200),
            timeout: HumanDuration::from_secs(1),
            stale_after: HumanDuration::from_secs(5),
            key_file: None,
        }
    }
}

/// In `endpoints`, stands for every engine that publishes its events to this process.
const ANNOUNCED: &str = "announced";

/// The longest lifetime of a speculative route.
const SPECULATION_MAX: HumanDuration = HumanDuration::from_secs(60);

/// The most endpoints in one decision, including fallbacks.
const CHOICES_MAX: usize = 16;

impl EppSection {
    /// Whether there is anything to route to.
    pub(crate) fn is_used(&self) -> bool {
        self.is_listed() || self.is_in_kubernetes()
    }

    /// Whether the pool comes from Kubernetes.
    pub(crate) fn is_in_kubernetes(&self) -> bool {
        self.kubernetes || (self.pool.name.is_some() && !self.is_listed())
    }

    /// Whether engines become endpoints by publishing their events.
    pub(crate) fn is_announced(&self) -> bool {
        self.endpoints.iter().any(|text| text == ANNOUNCED)
    }

    /// Parses the entries of `endpoints` other than `announced`.
    pub(crate) fn named_endpoints(
        &self,
    ) -> impl Iterator<Item = Result<NamedEndpoint, EndpointError>> {
        let named = self.endpoints.iter().filter(|text| *text != ANNOUNCED);
        named.map(|text| text.parse())
    }

    fn is_listed(&self) -> bool {
        !self.manifests.is_empty() || !self.endpoints.is_empty()
    }

    /// `required` is set for roles that cannot run without a pool.
    pub(super) fn check(&self, required: bool, mistakes: &mut Mistakes) {
        if required && !self.is_used() {
            mistakes.push(
                "manifests",
                "nothing to route to",
                "manifests (--manifests FILE), epp.endpoints (--endpoint IP:PORT), or a pool in \
                 Kubernetes (--pool-name NAME)",
            );
        }
        self.check_pool(mistakes);
        for (index, scorer) in self.scorers.iter().enumerate() {
            host_port::check_url(format!("scorers.{index}"), scorer, mistakes);
        }
        for error in self.named_endpoints().filter_map(Result::err) {
            let want = "an address, a URL, or `announced`";
            mistakes.push("endpoints", error, want);
        }
        if let Some(cluster) = &self.cluster
            && proto_model::Endpoint::new(cluster, "a").is_err()
        {
            let want = "a name such as `default` or `eu-west-1`";
            mistakes.push("cluster", format!("{cluster:?}"), want);
        }
        if !(1..=CHOICES_MAX).contains(&self.choices) {
            mistakes.push("choices", self.choices, "a number from 1 to 16");
        }
        if !(0.0..=1.0).contains(&self.hedge_share) {
            mistakes.push("hedge_share", self.hedge_share, "a number from 0 to 1");
        }
        self.check_times(mistakes);
        mistakes.below("policy", |mistakes| self.policy.check(mistakes));
    }

    fn check_pool(&self, mistakes: &mut Mistakes) {
        if self.kubernetes && self.pool.name.is_none() {
            let want = "the InferencePool's name (--pool-name)";
            mistakes.push("pool.name", "none, with epp.kubernetes", want);
        }
        if self.kubernetes && self.is_listed() {
            let want = "either Kubernetes, or manifests and endpoints";
            mistakes.push("kubernetes", "true, beside manifests or endpoints", want);
        }
    }

    fn check_times(&self, mistakes: &mut Mistakes) {
        let speculation = self.speculation.duration();
        if speculation.as_millis() == 0 || self.speculation > SPECULATION_MAX {
            mistakes.push("speculation", self.speculation, "1ms to 1m");
        }
        for (key, value) in [
            ("scorer_timeout", self.scorer_timeout),
            ("scorer_age_max", self.scorer_age_max),
        ] {
            if value.duration().is_zero() {
                mistakes.push(key, value, "more than 0s");
            }
        }
        if let Err(error) = self.monitor(None).validate() {
            mistakes.push("scrape", error, "times that go together");
        }
    }

    /// The ext_proc server's settings. `drain_timeout` is how long open streams may take to end.
    pub(crate) fn settings(&self, drain_timeout: Duration) -> Settings {
        let queue = Some(&self.flow_control).filter(|queue| queue.enabled);
        Settings {
            destinations_max: self.choices,
            queue_timeout: queue.map_or(Duration::ZERO, |queue| queue.timeout),
            drain_delay: self.serve.drain_delay.min(drain_timeout),
            drain_timeout,
            ..self.serve.clone()
        }
    }
}

impl EppSection {
    /// `engine_key` is `gateway.engine_key`. Each of the two key files stands in for the other.
    pub(crate) fn monitor(&self, engine_key: Option<PathBuf>) -> MonitorSettings {
        let key = EngineKey::from_file;
        let own = self.scrape.key_file.clone();
        let own = own.map(|path| key("epp.scrape.key_file", Some(path)));
        let other = engine_key.map(|path| key("gateway.engine_key", Some(path)));
        MonitorSettings {
            interval: self.scrape.interval.duration(),
            timeout: self.scrape.timeout.duration(),
            stale_after: self.scrape.stale_after.duration(),
            key: other.clone().or_else(|| own.clone()).unwrap_or_default(),
            metrics_key: own.or(other).unwrap_or_default(),
            kind: self.engine_kind,
        }
    }
}
