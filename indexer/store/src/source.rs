//! The settings that say how a store is reached: in section `store`, and in each of `scorer.stores`.

mod redis;
mod tls;

use std::collections::BTreeSet;
use std::num::NonZeroUsize;

use common_server::config::{ValidationErrors, host_port};
use common_server::tls::ClientTlsPaths;
pub use redis::{RedisMode, RedisSource, RedisUrl};
use serde::{Deserialize, Serialize};
pub use tls::StoreTls;

/// Follows a `kvatlas store` command in a message. Such a command needs the files of `store.tls`.
pub const WITH_TLS: &str = "(with TLS, add --config FILE)";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Backend {
    /// In this process: `kvatlas standalone` only.
    #[default]
    Embedded,
    /// The nodes of `kvatlas store`.
    Raft,
    Redis,
}

/// How to reach one store.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreSource {
    /// The name under which this store's endpoints are listed, which should be the `cluster` of its ingestors.
    /// It is required with [several stores](../guides/deploy/several-stores.md). An entry of `scorer.stores`
    /// inherits nothing from the `store` section.
    pub cluster: Option<String>,
    /// This store's backend, `raft` or `redis`. Required.
    pub backend: Backend,
    /// Like `store.addresses`, for this store. Default: `[]`.
    #[serde(deserialize_with = "host_port::list")]
    pub addresses: Vec<String>,
    /// The same keys as `store.redis`. Default: their defaults.
    pub redis: RedisSource,
    /// The same keys as `store.tls`. Default: no TLS.
    pub tls: StoreTls,
    /// For a Redis store, the `store.blocks` of that store's ingestors. Default: that setting's default.
    pub blocks: Option<NonZeroUsize>,
}

impl StoreSource {
    /// The files with which this process connects to the store.
    #[must_use]
    pub fn client_tls(&self) -> ClientTlsPaths {
        let (ca, certificate, key) = match self.backend {
            Backend::Redis => (&self.redis.ca, &self.redis.certificate, &self.redis.key),
            _ => (&self.tls.ca, &self.tls.certificate, &self.tls.key),
        };
        ClientTlsPaths {
            authority: ca.clone(),
            identity: certificate.clone().zip(key.clone()),
        }
    }

    /// `section` is this section's path, for messages.
    pub fn validate(&self, section: &str, allow_embedded: bool, errors: &mut ValidationErrors) {
        let mut seen = BTreeSet::new();
        for (index, address) in self.addresses.iter().enumerate() {
            let key = format!("addresses.{index}");
            host_port::check(&key, address, errors);
            if !seen.insert(address) {
                errors.push(key, format!("{address:?} twice"), "each node once");
            }
        }
        errors.below("tls", |errors| self.tls.validate(errors));

        let mut wrong_backend = |key: &str, backend: &str| {
            let saw = format!("settings of another backend than {:?}", self.backend);
            let want = format!("{section}.backend: {backend}, or no {section}.{key}");
            errors.push(key, saw.to_lowercase(), want);
        };
        if self.backend != Backend::Raft && !self.addresses.is_empty() {
            wrong_backend("addresses", "raft");
        }
        if self.backend != Backend::Redis && !self.redis.urls.is_empty() {
            wrong_backend("redis.urls", "redis");
        }

        match self.backend {
            Backend::Embedded if allow_embedded || !self.addresses.is_empty() => {}
            Backend::Embedded => errors.push(
                "backend",
                "embedded, which no other process can use",
                format!("raft with {section}.addresses, or redis with {section}.redis.urls"),
            ),
            Backend::Raft if self.addresses.is_empty() => errors.push(
                "addresses",
                "no address",
                "host:port of the store's nodes, such as [store-1:7400, store-2:7400, store-3:7400]",
            ),
            Backend::Raft => {}
            Backend::Redis => errors.below("redis", |errors| self.redis.validate(errors)),
        }
    }
}
