//! The configuration: the list of its sections, and the checks between them.
//!
//! Each section is one type with its defaults, checks and descriptions, in the lowest crate that
//! reads it. Those of this crate are read by several crates, or by the roles only. The errors
//! of all sections are reported together, before any port is bound.

use std::path::PathBuf;

use anyhow::{Result, anyhow};
use clap::Args;
use common_server::config::{HumanDuration, ListenAddress, Sources, ValidationErrors};
use common_server::finding::Finding;
use common_server::telemetry::TelemetrySettings;
use indexer_ingest::IngestSettings;
use indexer_store::{Backend, StoreTls};
use pool_discovery::PeerSettings;
use router_decision::PickerSettings;
use router_gateway::GatewaySettings;
use scorer_server::{PeerScorerSettings, ScorerSettings};
use serde::{Deserialize, Serialize};

use crate::access::AccessSection;
use crate::models::{self, HubSection, ModelSection};
use crate::paths::PATH_SETTINGS;
use crate::role::Role;
use crate::store::StoreSection;
use crate::warnings;

const NETWORKS: &str = "access.networks.";

/// Where the configuration comes from.
#[derive(Debug, Clone, Default, Args)]
pub struct ConfigArgs {
    /// The YAML configuration file.
    #[arg(long, env = "KVATLAS_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Override a setting, as section.key=value. The value is parsed as YAML. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub overrides: Vec<String>,
}

/// Loads the configuration and checks it for `role`. Without a role, only the checks common to all
/// roles run. A failure lists all validation errors.
pub fn load(args: &ConfigArgs, flags: Vec<(String, String)>, role: Option<Role>) -> Result<Config> {
    let (allowed, mut overrides): (Vec<_>, Vec<_>) = flags
        .into_iter()
        .partition(|(key, _)| key.starts_with(NETWORKS));
    for pair in &args.overrides {
        let (key, value) = pair
            .split_once('=')
            .ok_or_else(|| anyhow!("--set {pair}: write section.key=value"))?;
        overrides.push((key.to_owned(), value.to_owned()));
    }

    let sources = Sources::new(args.config.as_deref(), overrides)
        .with_path_settings(PATH_SETTINGS)
        .with_process_environment();
    let mut config = sources.load(|config: &Config, errors| config.check(role, errors))?;
    config.warnings = warnings::find(&config, role);

    for (key, hosts) in allowed {
        config.access.networks.add(&key[NETWORKS.len()..], &hosts)?;
    }

    // A private process takes events from other machines only if a setting asks for that.
    let names_no_sender = config.access.networks.events.is_none();
    for bind in &mut config.ingest.bind {
        if bind.is_default && config.access.is_private() && names_no_sender {
            bind.address = bind.address.replace('*', "127.0.0.1");
        }
    }
    Ok(config)
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The name of the cluster that the engines run in. It is part of every endpoint's name in the
    /// index.
    pub cluster: String,
    /// How long a process that is shutting down waits for in-flight requests.
    pub drain_timeout: HumanDuration,
    /// Serve the [dashboard](../guides/operate/monitoring.md#dashboard) at `/` on the HTTP port.
    pub dashboard: bool,
    pub telemetry: TelemetrySettings,
    pub access: AccessSection,
    pub ingest: IngestSettings,
    pub store: StoreSection,
    pub scorer: ScorerSettings,
    pub epp: PickerSettings,
    pub gateway: GatewaySettings,
    pub models: Vec<ModelSection>,
    pub hub: HubSection,
    /// The mistakes that [`load`] has found and accepted.
    #[serde(skip)]
    pub warnings: Vec<Finding>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            cluster: IngestSettings::default().cluster,
            drain_timeout: HumanDuration::from_secs(30),
            dashboard: true,
            telemetry: TelemetrySettings::default(),
            access: AccessSection::default(),
            ingest: IngestSettings::default(),
            store: StoreSection::default(),
            scorer: ScorerSettings::default(),
            epp: PickerSettings::default(),
            gateway: GatewaySettings::default(),
            models: Vec::new(),
            hub: HubSection::default(),
            warnings: Vec::new(),
        }
    }
}

impl Config {
    /// Section `epp`, with what a picker needs to know of the section `models`.
    pub fn picker(&self) -> PickerSettings {
        PickerSettings {
            model_names: models::names(&self.models),
            model_aliases: models::aliases(&self.models),
            ..self.epp.clone()
        }
    }

    /// Where `role` serves metrics, health checks and operators' commands.
    pub fn admin_address(&self, role: Role) -> &ListenAddress {
        match role {
            Role::Gateway => self
                .gateway
                .admin_http
                .as_ref()
                .unwrap_or(&self.scorer.http),
            Role::Standalone | Role::Scorer => &self.scorer.http,
            Role::Epp => &self.epp.http,
            Role::Ingestor => &self.ingest.http,
            Role::Store => &self.store.http,
        }
    }

    /// `epp.peers` without this cluster.
    pub fn peers(&self) -> impl Iterator<Item = &PeerSettings> {
        self.epp
            .peers
            .iter()
            .filter(|peer| peer.name != self.cluster)
    }

    /// `scorer.peers` without this cluster.
    pub fn peer_scorers(&self) -> impl Iterator<Item = &PeerScorerSettings> {
        self.scorer
            .peers
            .iter()
            .filter(|peer| peer.name != self.cluster)
    }

    /// Whether `kvatlas scorer` has peers and no store, and so answers only for other clusters.
    pub fn is_global_scorer(&self) -> bool {
        let names_store = self.store.backend != Backend::Embedded
            || !self.store.addresses.is_empty()
            || !self.store.redis.urls.is_empty()
            || !self.scorer.stores.is_empty();
        !names_store && self.peer_scorers().next().is_some()
    }

    /// Records the errors that apply to every role, and those for `role`.
    fn check(&self, role: Option<Role>, errors: &mut ValidationErrors) {
        if let Some(name) = &self.epp.cluster {
            check_cluster_name("epp.cluster", name, errors);
        }
        check_cluster_name("cluster", &self.cluster, errors);
        errors.below("telemetry", |errors| self.telemetry.validate(errors));

        errors.below("access", |errors| self.access.check(errors));
        let is_plaintext_node = role == Some(Role::Store) && self.store.tls == StoreTls::default();
        if is_plaintext_node && self.access.clients.is_some() {
            let want = "store.tls too: a node knows its callers by their certificates";
            errors.push("access.clients", "set, without store.tls", want);
        }

        let ingests = role.is_none_or(Role::ingests);
        errors.below("ingest", |errors| self.ingest.validate(ingests, errors));

        let has_own_stores = role == Some(Role::Scorer)
            && (!self.scorer.stores.is_empty() || self.is_global_scorer());
        errors.below("store", |errors| {
            self.store.check(role, has_own_stores, errors)
        });
        errors.below("scorer", |errors| self.scorer.validate(errors));

        let routes = matches!(role, Some(Role::Epp | Role::Gateway));
        errors.below("epp", |errors| self.epp.validate(routes, errors));
        let receives_events = match role {
            Some(Role::Epp) => false,
            Some(Role::Gateway) => self.epp.scorers.is_empty(),
            _ => true,
        };
        if self.epp.is_announced() && !receives_events {
            let want = "addresses: engines do not publish their events to this process";
            errors.push("epp.endpoints", "announced", want);
        }

        errors.below("gateway", |errors| self.gateway.validate(errors));
        errors.below("models", |errors| models::check(&self.models, errors));
        errors.below("hub", |errors| self.hub.check(errors));

        if let Some(name) = &self.scorer.sgl_router.model
            && !self
                .models
                .iter()
                .any(|model| model.name == *name && model.has_sglang_keys())
        {
            let want =
                "the name of a model with profile: engine, server: sglang and no section engine";
            errors.push("scorer.sgl_router.model", format!("{name:?}"), want);
        }
    }
}

/// A cluster's name must be valid as the first part of an endpoint's name.
fn check_cluster_name(setting: &str, name: &str, errors: &mut ValidationErrors) {
    if let Err(error) = proto_model::Endpoint::new(name, "a") {
        errors.push(setting, error, "a name such as `default` or `eu-west-1`");
    }
}
