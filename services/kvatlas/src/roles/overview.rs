//! Builds the process's `Overview`, the source of the dashboard and `kvatlas doctor`, from the
//! components of its roles.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use axum::Router;
use common_live::{LiveViewMember, ScorerAddresses};
use indexer_ingest::IngestorMonitor;
use indexer_store::Backend;
use proto_model::Medium;
use scorer_server::{Scorer, SharedTierSettings};
use services_config::{Config, Role};
use services_overview::{
    DashboardSettings, Overview, ProcessComponentHandles, ProcessDescription, RoundRobinComparison,
    SharedStoreCheck, StoreNodeStatuses, dashboard_routes, publish_status,
};

use super::Process;
use super::picker::Picker;

#[derive(Default)]
pub(super) struct OverviewRoleHandles<'a> {
    pub(super) scorer: Option<Arc<Scorer>>,
    pub(super) ingestor: Option<IngestorMonitor>,
    pub(super) picker: Option<&'a Picker>,
    pub(super) store_nodes: Arc<StoreNodeStatuses>,
    pub(super) comparison: Option<Arc<RoundRobinComparison>>,
}

/// Names the process, and makes it known to the scorers of `epp.scorers`.
pub(super) fn join(
    config: &Config,
    process: &mut Process,
    role: Role,
    http_port: u16,
    parts: OverviewRoleHandles<'_>,
) -> Arc<Overview> {
    let identity = ProcessDescription {
        name: format!("{}:{http_port}", host_name()),
        role: role.name(),
        version: concat!(env!("CARGO_PKG_VERSION"), " (", env!("KVATLAS_COMMIT"), ")").to_owned(),
        started_at_ms: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
    };
    let member = member(config, process, parts.picker);

    // A standalone is a cluster of its own.
    let is_one_of_several_scorers = role == Role::Scorer && member.is_some();

    let overview = Overview::new(ProcessComponentHandles {
        identity,
        metrics: process.metrics.clone(),
        readiness: process.readiness.clone(),
        draining: process.draining.clone(),
        counter: Arc::clone(&process.counter),
        member,
        scorer: parts.scorer,
        is_one_of_several_scorers,
        shared_store: shared_store_check(config, role),
        shared_tiers: shared_tiers(config),
        ingestor: parts.ingestor,
        pool: parts.picker.map(Picker::pool_parts),
        store_nodes: parts.store_nodes,
        comparison: parts.comparison,
    });
    publish_status(Arc::clone(&overview), &mut process.roles);

    let checks = Arc::clone(&overview).check_trust();
    tokio::spawn(process.roles.stop().run_until_cancelled_owned(checks));
    overview
}

/// The routes for operators, and the page unless it is turned off. Starts the overview's history.
pub(super) fn routes(config: &Config, process: &Process, overview: &Arc<Overview>) -> Router {
    let settings = DashboardSettings {
        serves_page: config.dashboard,
        operators: config.epp.operator_networks.clone(),
        host: host_name(),
    };
    dashboard_routes(overview, settings, process.roles.stop())
}

/// The settings may name a medium as an engine does.
fn shared_tiers(config: &Config) -> Vec<SharedTierSettings> {
    let mut tiers = config.scorer.shared_tiers.clone();
    for tier in &mut tiers {
        if let Ok(medium) = tier.medium.parse::<Medium>() {
            tier.medium = medium.to_string();
        }
    }
    tiers
}

/// Only Redis can be shared by accident. Standalones share it on purpose, and do not report to each other.
fn shared_store_check(config: &Config, role: Role) -> Option<SharedStoreCheck> {
    let follows_one_redis =
        config.store.backend == Backend::Redis && config.scorer.stores.is_empty();
    if role != Role::Scorer || !follows_one_redis {
        return None;
    }

    let prefix = config.store.redis.prefix.clone();
    Some(SharedStoreCheck::new(prefix, config.cluster.clone()))
}

/// The process's streams to the scorers of `epp.scorers`. A picker has opened them already.
fn member(
    config: &Config,
    process: &Process,
    picker: Option<&Picker>,
) -> Option<Arc<LiveViewMember>> {
    if config.epp.scorers.is_empty() {
        return None;
    }
    if let Some(picker) = picker {
        return Some(picker.member());
    }

    let addresses = ScorerAddresses::follow(
        &config.epp.scorers,
        config.access.client_tls(),
        config.access.token_file.clone(),
        process.roles.stop(),
    );
    Some(Arc::new(LiveViewMember::start(
        host_name(),
        None,
        Some(addresses),
    )))
}

/// The host name, which is the pod's name in Kubernetes; empty if it cannot be read.
pub(super) fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    name.trim().to_owned()
}
