//! The addresses and versions of engines that are in no pool, and are known only from their KV events.
//! Such an engine is called only if a setting of `scorer.engines` allows it, because anybody who
//! can publish an event chooses the address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use proto_api::Candidate;
use tokio::time::Instant;

use crate::candidates::CandidateSet;
use crate::engines::{Engines, Rendering, TokenizeError, model_entry};
use crate::view::IndexReadView;

/// How often the engine version that serves a model is checked, and at how many engines at most.
const VERSION_CHECK_INTERVAL: Duration = Duration::from_secs(30);
const VERSION_CHECK_ENGINES: usize = 3;

#[derive(Debug)]
pub(super) struct PublisherVersions {
    engines: Arc<Engines>,
    /// When each model's engine version is checked next.
    version_checks: Mutex<BTreeMap<String, Instant>>,
}

impl PublisherVersions {
    pub(super) fn new(engines: Arc<Engines>) -> Self {
        Self {
            engines,
            version_checks: Mutex::default(),
        }
    }

    /// Finds out in the background which engine version serves the model, so that the library
    /// renders the model's prompts as that version does.
    pub(super) fn learn_version(self: &Arc<Self>, model: &str) {
        let engines = &self.engines;

        // The versions of a pool's engines are known from their descriptions.
        if !engines.settings.calls_publishers() || engines.served().find(model).is_some() {
            return;
        }
        if self.is_version_check_due(model) {
            tokio::spawn(check_version(Arc::clone(self), model.to_owned()));
        }
    }

    fn is_version_check_due(&self, model: &str) -> bool {
        let now = Instant::now();
        let mut version_checks = self.version_checks.lock();
        if version_checks.get(model).is_some_and(|next| now < *next) {
            return false;
        }
        *model_entry(&mut version_checks, model, || now) = now + VERSION_CHECK_INTERVAL;
        true
    }
}

/// Gives the library the version of the first of the model's engines that tells it.
async fn check_version(publishers: Arc<PublisherVersions>, model: String) {
    let engines = &publishers.engines;
    let addresses = addresses(engines, &model, &[], None).unwrap_or_default();
    for address in addresses.into_iter().take(VERSION_CHECK_ENGINES) {
        let client = engines.publisher_clients.client(address);
        if let Ok(version) = client.version().await {
            let library = engines.models.library();
            let rules = version.unless_configured(library.configured_engine(&model));
            library.describe(&model, None, Some(rules));
            return;
        }
    }
}

/// The candidates whose events name this model, within `rendering`. Fails if all have host names.
pub(super) fn addresses(
    engines: &Engines,
    model: &str,
    candidates: &[Candidate],
    rendering: Option<&Rendering>,
) -> Result<Vec<SocketAddr>, TokenizeError> {
    let view = IndexReadView::of(&engines.replicas);
    let directories = view.directories();
    let candidates = CandidateSet::new(candidates);
    let named = directories
        .iter()
        .flat_map(|directory| candidates.known(directory))
        .filter(|known| known.model() == model)
        .map(|known| known.name.endpoint.address())
        .filter(|address| rendering.is_none_or(|rendering| rendering.covers(address)));

    // An engine with several ranks is listed once.
    let mut addresses = BTreeSet::new();
    let mut host_name = None;
    for address in named {
        if let Ok(ip) = address.parse::<IpAddr>() {
            addresses.insert(SocketAddr::new(ip, engines.settings.port));
        } else if let Ok(address) = address.parse() {
            addresses.insert(address);
        } else {
            host_name = Some(address);
        }
    }

    match host_name {
        Some(name) if addresses.is_empty() => Err(TokenizeError::HostName(name.to_owned())),
        _ => Ok(addresses.into_iter().collect()),
    }
}
