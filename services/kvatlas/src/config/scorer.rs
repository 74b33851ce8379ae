//! Section `scorer`: the scorer's ports, limits and stores.

use std::collections::{BTreeMap, BTreeSet};

use proto_model::Endpoint;
use scorer_server::{EngineSettings, Weights};
use serde::{Deserialize, Serialize};
use services_edge::config::{ByteSize, HumanDuration, ListenAddress, Mistakes};

use super::SourceSection;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ScorerSection {
    pub(crate) grpc: ListenAddress,
    pub(crate) http: ListenAddress,
    pub(crate) medium_weights: Weights,
    pub(crate) index_memory: Option<ByteSize>,
    pub(crate) in_flight: usize,
    pub(crate) tokenizing: usize,
    pub(crate) token_cache: Option<ByteSize>,
    pub(crate) key_cache: ByteSize,
    pub(crate) streams: usize,
    pub(crate) deadline: HumanDuration,
    pub(crate) request_bytes: ByteSize,
    pub(crate) trust_request_chat_template: bool,
    pub(crate) accept_routes: bool,
    pub(crate) estimated_lifetime: HumanDuration,
    pub(crate) instances: BTreeMap<String, String>,
    pub(crate) drain_delay: HumanDuration,
    pub(crate) stores: Vec<SourceSection>,
    pub(crate) engines: EngineSettings,
}

impl Default for ScorerSection {
    fn default() -> Self {
        Self {
            grpc: ListenAddress::any(50051),
            http: ListenAddress::any(8090),
            medium_weights: Weights::default(),
            index_memory: None,
            in_flight: 256,
            tokenizing: 0,
            token_cache: None,
            key_cache: ByteSize::mib(64),
            streams: 256,
            deadline: HumanDuration::from_secs(10),
            request_bytes: ByteSize::mib(8),
            trust_request_chat_template: false,
            accept_routes: true,
            estimated_lifetime: HumanDuration::from_secs(3600),
            instances: BTreeMap::new(),
            drain_delay: HumanDuration::from_secs(5),
            stores: Vec::new(),
            engines: EngineSettings::default(),
        }
    }
}

impl ScorerSection {
    /// A note on the settings that are set but have no effect.
    pub(crate) fn without_effect(&self) -> Option<&'static str> {
        self.token_cache
            .map(|_| "scorer.token_cache does nothing: leave it out")
    }

    pub(super) fn check(&self, mistakes: &mut Mistakes) {
        let weights = self.medium_weights;
        for (name, weight) in [
            ("gpu", weights.gpu),
            ("cpu", weights.cpu),
            ("disk", weights.disk),
            ("remote", weights.remote),
        ] {
            if !(0.0..=1.0).contains(&weight) {
                let key = format!("medium_weights.{name}");
                mistakes.push(key, weight, "a number from 0 to 1");
            }
        }
        for endpoint in self.instances.keys() {
            if let Err(error) = endpoint.parse::<Endpoint>() {
                mistakes.push("instances", error, "endpoints as cluster/ip:port");
            }
        }
        for (key, value) in [("in_flight", self.in_flight), ("streams", self.streams)] {
            if value == 0 {
                mistakes.push(key, 0, "at least 1");
            }
        }
        let lifetime = self.estimated_lifetime;
        if lifetime.duration().is_zero() {
            mistakes.push("estimated_lifetime", lifetime, "more than 0s");
        }
        if let Some(size) = self.index_memory.filter(|size| size.bytes() < 1 << 20) {
            mistakes.push("index_memory", size, "at least 1MiB");
        }
        if (1..1 << 20).contains(&self.key_cache.bytes()) {
            mistakes.push("key_cache", self.key_cache, "0, or at least 1MiB");
        }
        let compared = self.engines.compared;
        if !(0.0..=1.0).contains(&compared) {
            mistakes.push("engines.compared", compared, "a share from 0 to 1");
        }
        self.check_stores(mistakes);
        let same_port = self.grpc.port() == self.http.port() && self.grpc.port() != 0;
        if same_port && self.grpc.host() == self.http.host() {
            mistakes.push("http", &self.http, "another port than scorer.grpc");
        }
    }

    fn check_stores(&self, mistakes: &mut Mistakes) {
        const OWN_NAME: &str = "a name of its own for each store";
        let mut clusters = BTreeSet::new();
        for (index, source) in self.stores.iter().enumerate() {
            mistakes.below(format_args!("stores.{index}"), |mistakes| {
                source.check(&format!("scorer.stores.{index}"), false, mistakes);
                match &source.cluster {
                    None if self.stores.len() > 1 => {
                        mistakes.push("cluster", "nothing, beside other stores", OWN_NAME);
                    }
                    Some(name) if Endpoint::new(name, "a").is_err() => {
                        let want = "a name such as `default` or `eu-west-1`";
                        mistakes.push("cluster", format!("{name:?}"), want);
                    }
                    Some(name) if !clusters.insert(name) => {
                        mistakes.push("cluster", format!("{name:?} twice"), OWN_NAME);
                    }
                    _ => {}
                }
            });
        }
    }
}
