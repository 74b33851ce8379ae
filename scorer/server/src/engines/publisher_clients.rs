//! The tokenize clients of the engines that are in no pool. Such an engine gets no probes, so only its
//! KV events show a restart.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use common_engine::{EngineApiKey, EngineLocation};
use parking_lot::Mutex;
use proto_model::Incarnation;
use scorer_replica::Replicas;
use tokio::time::Instant;

use super::clients::{RECHECK_INTERVAL, TokenizeClient};
use crate::settings::EngineSettings;
use crate::view::IndexReadView;

#[derive(Debug)]
pub(crate) struct PublisherClients {
    clients: Mutex<HashMap<SocketAddr, PublisherClient>>,
    settings: EngineSettings,
    key: EngineApiKey,
    replicas: Replicas,
}

#[derive(Debug)]
struct PublisherClient {
    client: Arc<TokenizeClient>,
    made_at: Instant,
    /// Of the engine's ranks, when the client was made.
    incarnations: Vec<Incarnation>,
}

impl PublisherClients {
    pub(super) fn new(settings: EngineSettings, key: EngineApiKey, replicas: Replicas) -> Self {
        Self {
            clients: Mutex::default(),
            settings,
            key,
            replicas,
        }
    }

    pub(crate) fn client(&self, address: SocketAddr) -> Arc<TokenizeClient> {
        let mut clients = self.clients.lock();
        let known = clients.entry(address).or_insert_with(|| {
            let mut location = EngineLocation::of(address);
            location.url.scheme = self.settings.scheme.into();
            location.server_name.clone_from(&self.settings.server_name);

            PublisherClient {
                client: Arc::new(TokenizeClient::new(location, self.key.clone(), None)),
                made_at: Instant::now(),
                incarnations: self.incarnations_at(address),
            }
        });
        Arc::clone(&known.client)
    }

    /// Forgets what is known of the engines that have restarted, or may have restarted unseen.
    pub(super) fn drop_stale(&self) {
        self.clients.lock().retain(|address, known| {
            known.made_at.elapsed() < RECHECK_INTERVAL
                && known.incarnations == self.incarnations_at(*address)
        });
    }

    /// Events may name an engine without its port.
    fn incarnations_at(&self, address: SocketAddr) -> Vec<Incarnation> {
        let view = IndexReadView::of(&self.replicas);
        let with_port = view.incarnations_at(&address.to_string());
        if with_port.is_empty() {
            return view.incarnations_at(&address.ip().to_string());
        }
        with_port
    }
}
