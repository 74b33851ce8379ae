//! Converts configuration sections to the stores' settings.

use std::path::PathBuf;

use anyhow::{Context, Result, anyhow};
use common_server::config::ValidationErrors;
use common_server::memory;
use common_server::tls::{CertificateFiles, ClientTlsPaths, TlsClient, TlsSource};
use indexer_store::grpc::RemoteSettings;
use indexer_store::{MemoryCapacity, RedisMode, StateSettings, StoreSource, StoreTls};
use indexer_store_raft::RaftSettings;
use indexer_store_redis::{CheckpointSettings, Login, RedisSettings, TlsSettings, Topology};

use crate::config::Config;
use crate::store::NODE_DATA;

pub fn remote_settings(source: &StoreSource) -> Result<RemoteSettings> {
    let mut settings = RemoteSettings::new(source.addresses.clone());
    settings.tls = store_client_tls(&source.tls)?;
    Ok(settings)
}

/// The default settings of the state, with what the process asks of its store.
pub fn state_settings(source: &StoreSource) -> StateSettings {
    let mut state = StateSettings {
        ring_bytes_max: history_bytes_max(),
        has_default_blocks: source.blocks.is_none(),
        ..StateSettings::default()
    };
    if let Some(blocks) = source.blocks {
        state.limits.blocks = blocks.get();
    }
    state
}

/// `store.history`, whose default would crowd the index out of a small process.
pub(super) fn history_bytes(config: &Config) -> usize {
    let bytes = config.store.history.as_usize();
    if bytes == StateSettings::default().ring_bytes {
        bytes.min(history_bytes_max())
    } else {
        bytes
    }
}

fn history_bytes_max() -> usize {
    memory::share(8)
}

pub fn raft_settings(config: &Config) -> Result<RaftSettings> {
    let section = &config.store;

    // These two have been checked with the rest of the configuration.
    let node_id = section.node_id.context("store.node_id")?;
    let advertise = section.advertised().context("store.advertise")?;
    let data = section.data.clone().unwrap_or_else(|| NODE_DATA.into());

    let mut settings = RaftSettings::new(node_id, advertise, data);
    settings.peers = section.members().collect();
    settings.bootstrap = section.bootstrap;
    settings.member_pattern = section.member_pattern.clone();
    settings.state = state_settings(&section.source());
    settings.state.ring_bytes = history_bytes(config);
    settings.state.read_capacity = || Some(MemoryCapacity::of_node(memory::share(1) as u64));
    settings.state.ring_time = RaftSettings::HISTORY_TIME;
    settings.tls = store_client_tls(&section.tls)?;
    settings.tuning = section.raft.clone();
    Ok(settings)
}

pub fn redis_settings(source: &StoreSource) -> Result<RedisSettings> {
    let section = &source.redis;
    let targets = section.targets();
    let first = targets.first().context("store.redis.urls")?;
    let has_tls = first.tls;
    let database = first.database;

    let addresses: Vec<String> = targets.into_iter().map(|target| target.address).collect();
    let topology = match section.mode {
        RedisMode::Standalone => Topology::Standalone {
            address: addresses.into_iter().next().unwrap_or_default(),
        },
        RedisMode::Sentinel => Topology::Sentinel {
            addresses,
            master: section.master.clone().context("store.redis.master")?,
        },
        RedisMode::Cluster => Topology::Cluster { addresses },
    };

    let login = |username: &Option<String>, password_file: &Option<PathBuf>| Login {
        username: username.clone(),
        password_file: password_file.clone(),
    };
    Ok(RedisSettings {
        topology,
        login: login(&section.username, &section.password_file),
        sentinel_login: login(&section.sentinel_username, &section.sentinel_password_file),
        database,
        tls: has_tls.then(|| TlsSettings {
            ca: section.ca.clone(),
            identity: section.certificate.clone().zip(section.key.clone()),
        }),
        prefix: section.prefix.clone(),
        replicas_min: section.replicas_min,
        checkpoint: CheckpointSettings {
            writer_blocks_max: MemoryCapacity::of_node(memory::share(1) as u64).blocks,
            ..CheckpointSettings::default()
        },
        state: state_settings(source),
        ..RedisSettings::default()
    })
}

/// TLS towards the store's nodes, if it is on.
pub fn store_client_tls(section: &StoreTls) -> Result<Option<TlsClient>> {
    let mut errors = ValidationErrors::new();
    errors.below("store.tls", |errors| section.validate(errors));
    errors.into_result()?;

    if section.ca.is_none() {
        return Ok(None);
    }
    Ok(Some(TlsClient::new(ClientTlsPaths {
        authority: section.ca.clone(),
        identity: section.certificate.clone().zip(section.key.clone()),
    })))
}

/// TLS for a node's port. Clients need a certificate from the same authority.
pub fn store_server_tls(section: &StoreTls) -> Result<TlsSource> {
    match (&section.certificate, &section.key, &section.ca) {
        (None, None, None) => Ok(TlsSource::Plaintext),
        (Some(certificate), Some(key), Some(authority)) => Ok(TlsSource::Files(CertificateFiles {
            certificate: certificate.clone(),
            key: key.clone(),
            client_authority: Some(authority.clone()),
            anonymous_clients: false,
        })),
        _ => Err(anyhow!(
            "store.tls: give certificate, key and ca, or none of them"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_limit_follows_the_memory_unless_it_is_set() {
        let mut config = Config::default();
        config.store.node_id = Some(1);
        config.store.advertise = Some("node:7400".to_owned());

        for blocks in [None, std::num::NonZeroUsize::new(5)] {
            config.store.blocks = blocks;
            let of_node = raft_settings(&config).unwrap().state.offer();
            let of_embedded = crate::embedded_settings(&config).state.offer();

            for offer in [of_node, of_embedded] {
                assert_eq!(offer.is_default, blocks.is_none());
                assert!(offer.capacity.is_some());
            }
        }
    }

    #[test]
    fn history_of_a_raft_node_outlasts_a_failover() {
        let mut config = Config::default();
        config.store.node_id = Some(1);
        config.store.advertise = Some("node:7400".to_owned());

        let settings = raft_settings(&config).unwrap();

        assert!(settings.state.ring_time.as_secs() >= 30);
    }
}
