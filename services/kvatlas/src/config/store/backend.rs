//! A store that a role uses.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;

use serde::{Deserialize, Serialize};
use services_edge::config::Mistakes;

use super::redis::RedisSection;
use super::tls::TlsSection;
use crate::config::host_port;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Backend {
    /// In this process: `kvatlas standalone` only.
    #[default]
    Embedded,
    /// The nodes of `kvatlas store`.
    Raft,
    Redis,
}

/// One store that is used from another process.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct SourceSection {
    pub(crate) cluster: Option<String>,
    pub(crate) backend: Backend,
    pub(crate) addresses: Vec<String>,
    pub(crate) redis: RedisSection,
    pub(crate) tls: TlsSection,
    pub(crate) blocks: Option<NonZeroUsize>,
}

impl SourceSection {
    /// Notes what cannot work. `own` is the section's path; `embedded`: whether that backend may
    /// stand here.
    pub(in crate::config) fn check(&self, own: &str, embedded: bool, mistakes: &mut Mistakes) {
        let mut seen = BTreeSet::new();
        for (index, address) in self.addresses.iter().enumerate() {
            let key = format!("addresses.{index}");
            host_port::check(&key, address, mistakes);
            if !seen.insert(address) {
                mistakes.push(key, format!("{address:?} twice"), "each node once");
            }
        }
        mistakes.below("tls", |mistakes| self.tls.check(mistakes));
        let mut foreign = |key: &str, backend: &str| {
            let saw = format!("settings of another backend than {:?}", self.backend);
            let want = format!("{own}.backend: {backend}, or no {own}.{key}");
            mistakes.push(key, saw.to_lowercase(), want);
        };
        if self.backend != Backend::Raft && !self.addresses.is_empty() {
            foreign("addresses", "raft");
        }
        if self.backend != Backend::Redis && !self.redis.urls.is_empty() {
            foreign("redis.urls", "redis");
        }
        match self.backend {
            Backend::Embedded if embedded || !self.addresses.is_empty() => {}
            Backend::Embedded => mistakes.push(
                "backend",
                "embedded, which no other process can use",
                format!("raft with {own}.addresses, or redis with {own}.redis.urls"),
            ),
            Backend::Raft if self.addresses.is_empty() => mistakes.push(
                "addresses",
                "no address",
                "host:port of the store's nodes, such as [store-1:7400, store-2:7400, store-3:7400]",
            ),
            Backend::Raft => {}
            Backend::Redis => mistakes.below("redis", |mistakes| self.redis.check(mistakes)),
        }
    }
}
