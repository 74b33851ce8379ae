//! Lists the settings that can be reloaded at run time, and the roles that must restart when any other
//! setting changes.
//!
//! The chart has the same lists in `deploy/chart/files/restarts.json`, and a test compares them.

use std::collections::BTreeSet;

use router_decision::FlowControlSettings;
use serde_json::Value;

use crate::{Config, Role};

/// A part of a process that reads settings. One file may serve all roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SettingsConsumer {
    Process,
    Store,
    StoreClient,
    Ingestor,
    Scorer,
    Picker,
    Gateway,
}

impl SettingsConsumer {
    pub(super) fn all_of(role: Role, config: &Config) -> &'static [Self] {
        use SettingsConsumer::{Gateway, Ingestor, Picker, Process, Scorer, Store, StoreClient};

        match role {
            Role::Store => &[Process, Store],
            Role::Ingestor => &[Process, StoreClient, Ingestor],
            Role::Scorer => &[Process, StoreClient, Scorer],
            Role::Epp => &[Process, Picker],
            Role::Standalone => &[Process, Store, Ingestor, Scorer, Picker],
            Role::Gateway if !config.epp.scorers.is_empty() => &[Process, Picker, Gateway],
            Role::Gateway => &[Process, Store, Ingestor, Scorer, Picker, Gateway],
        }
    }

    /// The sections and settings that the part reads at its start. Those that are always reloaded may be missing.
    pub(super) fn settings(self) -> &'static [&'static str] {
        match self {
            Self::Process => &[
                "access",
                "dashboard",
                "drain_timeout",
                "epp.operator_networks",
                "epp.scorers",
                "telemetry",
            ],
            Self::Store => &["store"],
            Self::StoreClient => &[
                "store.addresses",
                "store.backend",
                "store.blocks",
                "store.redis",
                "store.tls",
            ],
            Self::Ingestor => &[
                "cluster",
                "epp.decode_endpoints",
                "epp.endpoints",
                "epp.engine_kind",
                "epp.kubernetes",
                "epp.manifests",
                "epp.pool",
                "epp.pools",
                "epp.prefill_endpoints",
                "epp.scrape.key_file",
                "gateway.engine_key",
                "ingest",
                "scorer.shared_tiers",
            ],
            Self::Scorer => &[
                "cluster",
                "epp.pool.scheme",
                "epp.pool.server_name",
                "epp.scrape.key_file",
                "gateway.engine_key",
                "hub",
                "scorer",
            ],
            Self::Picker => &[
                "cluster",
                "epp",
                "gateway.engine_admin_key",
                "gateway.engine_key",
            ],
            Self::Gateway => &["gateway", "scorer.http"],
        }
    }
}

/// Copies the settings that the roles can take while they run.
pub(super) fn take_reloadable(
    running: &mut Config,
    edited: &Config,
    started: &Config,
    readers: &[SettingsConsumer],
) {
    running.models.clone_from(&edited.models);
    running.store.peers.clone_from(&edited.store.peers);

    running.gateway.requests_max = edited.gateway.requests_max;
    running.gateway.body_bytes_max = edited.gateway.body_bytes_max;
    running.gateway.buffered_bytes_max = edited.gateway.buffered_bytes_max;

    let epp = &mut running.epp;
    epp.rewrites.clone_from(&edited.epp.rewrites);
    epp.ttft_objective = edited.epp.ttft_objective;
    epp.read_ttft_header = edited.epp.read_ttft_header;
    epp.flow_control = FlowControlSettings {
        by_cache: epp.flow_control.by_cache,
        ..edited.epp.flow_control
    };

    // Under its old name, a cluster would take its own entry in a shared list for a peer.
    if started.cluster == edited.cluster {
        running.scorer.peers.clone_from(&edited.scorer.peers);
    }
    let is_picker = readers.contains(&SettingsConsumer::Picker);
    let fits_picker = started.epp.is_used() && started.epp.region == edited.epp.region;
    if started.cluster == edited.cluster && (fits_picker || !is_picker) {
        epp.peers.clone_from(&edited.epp.peers);
    }
    if is_same_kind_of_pool(started, edited, readers) {
        epp.endpoints.clone_from(&edited.epp.endpoints);
        epp.prefill_endpoints
            .clone_from(&edited.epp.prefill_endpoints);
        epp.decode_endpoints
            .clone_from(&edited.epp.decode_endpoints);
    }
}

/// The lists of endpoints also decide which tasks a process starts. Endpoints that move to another source must
/// stay until a restart opens that source. New engines may need the new key, kind or TLS.
fn is_same_kind_of_pool(started: &Config, edited: &Config, readers: &[SettingsConsumer]) -> bool {
    let old = &started.epp;
    let new = &edited.epp;

    let has_same_sources = old.is_used()
        && old.manifests == new.manifests
        && old.is_in_kubernetes() == new.is_in_kubernetes()
        && old.is_announced() == new.is_announced()
        && old.takes_candidates() == new.takes_candidates();
    let has_same_transfers = !readers.contains(&SettingsConsumer::Gateway)
        || started.gateway.hand_over
        || old.prefill_endpoints.is_empty() == new.prefill_endpoints.is_empty();
    let has_same_access = old.engine_kind == new.engine_kind
        && old.pool.scheme == new.pool.scheme
        && old.pool.server_name == new.pool.server_name
        && old.scrape.key_file == new.scrape.key_file
        && started.gateway.engine_key == edited.gateway.engine_key;

    has_same_sources && has_same_access && has_same_transfers
}

pub(super) fn needing_restart(
    running: &Config,
    edited: &Config,
    readers: &[SettingsConsumer],
) -> Vec<String> {
    let mut settings = differences(running, edited);
    settings.retain(|setting| {
        let mut sections = readers.iter().flat_map(|reader| reader.settings());
        sections.any(|section| is_within(setting, section))
    });

    // A process learns of a store's other nodes from any one of them.
    let is_known = |address: &String| running.store.addresses.contains(address);
    if edited.store.addresses.iter().any(is_known) {
        settings.retain(|setting| setting != "store.addresses");
    }
    settings
}

pub(super) fn is_within(setting: &str, section: &str) -> bool {
    let rest = setting.strip_prefix(section);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// The names of the settings that differ, sorted. A list counts as one setting.
pub(super) fn differences(old: &Config, new: &Config) -> Vec<String> {
    let tree = |config: &Config| serde_json::to_value(config).unwrap_or_default();
    let mut settings = Vec::new();
    compare("", &tree(old), &tree(new), &mut settings);
    settings
}

fn compare(path: &str, old: &Value, new: &Value, settings: &mut Vec<String>) {
    if let (Value::Object(old_section), Value::Object(new_section)) = (old, new) {
        let keys: BTreeSet<_> = old_section.keys().chain(new_section.keys()).collect();
        for key in keys {
            compare(&format!("{path}.{key}"), &old[key], &new[key], settings);
        }
    } else if old != new {
        settings.push(path.trim_start_matches('.').to_owned());
    }
}
