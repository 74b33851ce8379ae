//! Clients for tokenizing at engines that are in no pool, and are known only from their KV events.
//! Such an engine is called only if a setting of `scorer.engines` allows it, because anybody who
//! can publish an event chooses the address.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use common_engine::EngineLocation;
use parking_lot::Mutex;
use proto_api::Candidate;
use tokio::time::Instant;

use crate::candidates::CandidateSet;
use crate::engines::{
    Engines, RECHECK_INTERVAL, Rendering, TokenizeClient, TokenizeError, model_entry,
};
use crate::view::IndexReadView;

/// How often the engine version that serves a model is checked, and at how many engines at most.
const VERSION_CHECK_INTERVAL: Duration = Duration::from_secs(30);
const VERSION_CHECK_ENGINES: usize = 3;

#[derive(Debug)]
pub(super) struct PublisherTokenizeClients {
    engines: Arc<Engines>,
    /// Each with the time of its making.
    clients: Mutex<HashMap<SocketAddr, (Arc<TokenizeClient>, Instant)>>,
    /// When each model's engine version is checked next.
    version_checks: Mutex<BTreeMap<String, Instant>>,
}

impl PublisherTokenizeClients {
    pub(super) fn new(engines: Arc<Engines>) -> Self {
        Self {
            engines,
            clients: Mutex::default(),
            version_checks: Mutex::default(),
        }
    }

    pub(super) fn client(&self, address: SocketAddr) -> Arc<TokenizeClient> {
        let mut clients = self.clients.lock();
        if let Some((client, made_at)) = clients.get(&address)
            && made_at.elapsed() < RECHECK_INTERVAL
        {
            return Arc::clone(client);
        }

        // The remaining entries are bounded by the number of engines.
        clients.retain(|_, (_, made_at)| made_at.elapsed() < RECHECK_INTERVAL);

        let settings = &self.engines.settings;
        let mut location = EngineLocation::of(address);
        location.url.scheme = settings.scheme.into();
        location.server_name.clone_from(&settings.server_name);

        let client = Arc::new(TokenizeClient::new(
            location,
            self.engines.key.clone(),
            None,
        ));
        clients.insert(address, (Arc::clone(&client), Instant::now()));
        client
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
async fn check_version(publishers: Arc<PublisherTokenizeClients>, model: String) {
    let engines = &publishers.engines;
    let addresses = addresses(engines, &model, &[], None).unwrap_or_default();
    for address in addresses.into_iter().take(VERSION_CHECK_ENGINES) {
        let client = publishers.client(address);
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
