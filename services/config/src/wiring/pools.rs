//! The settings of the sources of the pools that section `epp` names.

use std::path::PathBuf;

use anyhow::{Context, Result};
use pool_discovery::{
    DeclaredBlockHashing, EstimatedRoutingParameters, FileSettings, KubernetesSettings, Strategy,
    UnresolvedEndpoint,
};
use router_decision::{PickerSettings, StrategyKind};

use crate::Config;

/// The engines' port if `epp.pool.selector` is set and `epp.pool.ports` is not.
const DEFAULT_ENGINE_PORT: u16 = 8000;

/// The engines and peers that the settings name themselves.
pub fn configured_endpoints(config: &Config) -> Result<Vec<UnresolvedEndpoint>> {
    let section = &config.epp;
    let plain: Result<Vec<_>, _> = section.named_endpoints().collect();
    let mut named = plain.context("epp.endpoints")?;

    let with_roles = section.disaggregated_endpoints();
    named.extend(with_roles.context("epp.prefill_endpoints")?);

    for peer in config.peers() {
        named.push(peer.endpoint().context("epp.peers")?);
    }
    Ok(named)
}

pub fn kubernetes_pools(section: &PickerSettings) -> Vec<KubernetesSettings> {
    let names = pool_names(section).into_iter();
    names
        .map(|name| kubernetes_settings(section, name.unwrap_or("pods")))
        .collect()
}

/// Each pool is looked for in all of `paths`.
pub fn manifest_pools(section: &PickerSettings, paths: &[PathBuf]) -> Vec<FileSettings> {
    let settings = |name: Option<&str>| FileSettings {
        paths: paths.to_vec(),
        pool_name: name.map(str::to_owned),
        pool_namespace: section.pool.namespace.clone(),
        strategy: pool_strategy(section.strategy),
        departure_grace: section.departure_grace,
        ..Default::default()
    };
    pool_names(section).into_iter().map(settings).collect()
}

pub fn pool_strategy(kind: StrategyKind) -> Strategy {
    match kind {
        StrategyKind::Tracking => Strategy::Tracking(DeclaredBlockHashing::default()),
        StrategyKind::Estimated => Strategy::Estimated(EstimatedRoutingParameters::default()),
        StrategyKind::Load => Strategy::LoadOnly,
    }
}

/// `epp.pool.name`, then those of `epp.pools`.
fn pool_names(section: &PickerSettings) -> Vec<Option<&str>> {
    let mut names = vec![section.pool.name.as_deref()];
    names.extend(section.pools.keys().map(|name| Some(name.as_str())));
    names
}

fn kubernetes_settings(section: &PickerSettings, name: &str) -> KubernetesSettings {
    let pool = &section.pool;
    let ports = if pool.ports.is_empty() {
        vec![DEFAULT_ENGINE_PORT]
    } else {
        pool.ports.clone()
    };
    let pods = if pool.selector.is_empty() {
        None
    } else {
        Some((pool.selector.clone(), ports))
    };

    KubernetesSettings {
        pods,
        pool_namespace: pool.namespace.clone(),
        pool_group: pool.group,
        strategy: pool_strategy(section.strategy),
        departure_grace: section.departure_grace,
        ..KubernetesSettings::new(name)
    }
}
