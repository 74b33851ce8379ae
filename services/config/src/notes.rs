//! Warnings about settings that are valid, but probably mistakes.

use common_server::access::check_clients;
use futures::future::BoxFuture;
use indexer_store::{Backend, RedisSource};

use crate::config::Config;

impl Config {
    /// A role logs these at its start, and `kvatlas config check` prints them.
    pub fn notes(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move {
            let mut notes = Vec::from_iter(self.telemetry.note());
            notes.extend(uninherited_store_settings(self));

            if self.store.peers.len() == 2 {
                let note =
                    "store.peers has two nodes, so the loss of either stops the store; list three";
                notes.push(note.to_owned());
            }
            if let Some(file) = &self.access.clients {
                notes.extend(check_clients(file).await.unwrap_or_default());
            }
            if self.epp.scorer_timeout > self.epp.serve.decision_timeout {
                let note =
                    "epp.scorer_timeout ends at epp.serve.decision_timeout, which is shorter";
                notes.push(note.to_owned());
            }
            notes
        })
    }
}

/// Notes on what section `store` sets, and an entry of `scorer.stores` lacks.
fn uninherited_store_settings(config: &Config) -> Vec<String> {
    let store = &config.store;
    let has_credentials = |redis: &RedisSource| redis.password_file.is_some() || redis.ca.is_some();
    let has_prefix = |redis: &RedisSource| redis.prefix != RedisSource::default().prefix;

    let mut notes = Vec::new();
    for (index, entry) in config.scorer.stores.iter().enumerate() {
        let lacks = |has: fn(&RedisSource) -> bool| has(&store.redis) && !has(&entry.redis);
        let key = match entry.backend {
            Backend::Raft if store.tls.ca.is_some() && entry.tls.ca.is_none() => "tls",
            Backend::Redis if lacks(has_credentials) || lacks(has_prefix) => "redis",
            Backend::Redis if store.blocks.is_some() && entry.blocks.is_none() => "blocks",
            _ => continue,
        };
        notes.push(format!(
            "store.{key} does not apply to scorer.stores.{index}; if that store needs it, repeat it \
             in scorer.stores.{index}.{key}"
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn uninherited_store_settings_are_noted_with_their_path() {
        let config = json!({
            "store": {"tls": {"ca": "ca.crt"}, "redis": {"password_file": "secret"}},
            "scorer": {"stores": [
                {"backend": "raft", "tls": {"ca": "other.crt"}},
                {"backend": "raft"},
                {"backend": "redis"},
            ]},
        });

        let notes = uninherited_store_settings(&serde_json::from_value(config).unwrap());

        let places: Vec<_> = notes
            .iter()
            .filter_map(|note| note.rsplit(' ').next())
            .collect();
        assert_eq!(places, ["scorer.stores.1.tls", "scorer.stores.2.redis"]);
    }
}
