//! The engines of the pool, with the models that each one lists.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use futures::StreamExt;
use hashbrown::HashMap;
use http::{HeaderValue, StatusCode, Uri};
use router_decision::EngineStates;
use router_discovery::{PoolEndpoint, PoolView};
use serde_json::{Map, Value};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::api_keys::Keys;
use crate::engine::Engine;
use crate::settings::GatewaySettings;

/// How often engines list their models. An engine that does not answer is left out.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// The longest list of models that is read.
const LIST_BYTES_MAX: usize = 4 << 20;

const CONCURRENT_LISTINGS: usize = 64;

/// Clients' requests trigger a new listing of models at most this often.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The models of one engine by name, as it describes them.
pub(crate) type ModelList = Map<String, Value>;

/// Every engine of a pool.
pub struct Engines {
    pool: watch::Receiver<Arc<PoolView>>,
    by_address: ArcSwap<HashMap<SocketAddr, Arc<Engine>>>,
    keys: Arc<Keys>,
    settings: GatewaySettings,
    /// The models of every engine, if all have the same.
    same_models: ArcSwapOption<ModelList>,
    /// An engine needs a key that is not configured, so its models stay unknown until a client
    /// sends one.
    lacks_key: AtomicBool,
    /// When a client's request last triggered a listing.
    refreshed: Mutex<Option<Instant>>,
    ready: watch::Sender<bool>,
}

impl Engines {
    #[must_use]
    pub fn new(
        pool: watch::Receiver<Arc<PoolView>>,
        keys: Arc<Keys>,
        settings: GatewaySettings,
    ) -> Self {
        Self {
            pool,
            by_address: ArcSwap::default(),
            keys,
            // A shorter limit would end a listing before the engine is seen to hang.
            settings: GatewaySettings {
                silence_timeout: 2 * LIST_TIMEOUT,
                ..settings
            },
            same_models: ArcSwapOption::empty(),
            lacks_key: AtomicBool::new(false),
            refreshed: Mutex::default(),
            ready: watch::Sender::new(false),
        }
    }

    /// Whether every engine of the pool has been asked for its models. Marked as changed after each
    /// round.
    #[must_use]
    pub fn are_known(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
    }

    /// Follows the pool and its engines' models until `stop`.
    pub async fn follow(self: Arc<Self>, stop: CancellationToken) {
        let mut pool = self.pool.clone();
        let work = async {
            loop {
                let engines: Vec<_> = self.update().values().map(Arc::clone).collect();
                if !engines.is_empty() {
                    self.list_models(engines, None).await;
                    self.ready.send_replace(true);
                }
                tokio::select! {
                    // A pool that never changes has no sender.
                    Ok(()) = pool.changed() => {}
                    () = tokio::time::sleep(REFRESH_INTERVAL) => {}
                }
            }
        };
        let _ = stop.run_until_cancelled(work).await;
    }

    pub(crate) fn get(&self, address: SocketAddr) -> Arc<Engine> {
        let known = |engines: &HashMap<_, _>| engines.get(&address).map(Arc::clone);
        known(&self.by_address.load())
            .or_else(|| known(&self.update()))
            // The engine has just left the pool.
            .unwrap_or_else(|| Arc::new(Engine::new(Arc::new(PoolEndpoint::new("", address)))))
    }

    /// Applies the current view of the pool. Engines that remain keep their connections.
    fn update(&self) -> Arc<HashMap<SocketAddr, Arc<Engine>>> {
        let view = Arc::clone(&self.pool.borrow());
        let before = self.by_address.load();
        let engines = view.all_endpoints().map(|endpoint| {
            let known = before
                .get(&endpoint.address)
                .filter(|engine| engine.has_url_of(endpoint));
            let engine =
                known.map_or_else(|| Arc::new(Engine::new(Arc::clone(endpoint))), Arc::clone);
            (endpoint.address, engine)
        });
        let engines = Arc::new(engines.collect());
        self.by_address.store(Arc::clone(&engines));
        engines
    }

    /// `key` is a client's, for engines that want one where none is configured.
    async fn list_models(&self, engines: Vec<Arc<Engine>>, key: Option<&HeaderValue>) {
        let key = self.keys.for_engines().or_else(|| key.cloned());
        let settings = &self.settings;
        let listings = engines
            .into_iter()
            .map(|engine| poll_engine(engine, key.clone(), settings));
        let listings = futures::stream::iter(listings).buffer_unordered(CONCURRENT_LISTINGS);
        listings.collect::<()>().await;
        let engines = self.by_address.load_full();
        self.same_models.store(same_models(&engines));
        let lacks_key = engines.values().any(|engine| {
            engine.wants_key.load(Ordering::Relaxed) && engine.models.load().is_none()
        });
        let lacks_key = lacks_key && self.keys.for_engines().is_none();
        self.lacks_key.store(lacks_key, Ordering::Relaxed);
    }

    /// Lists models again for a client, unless that was just done. The client does not wait for
    /// engines that are left out.
    pub(crate) async fn refresh(&self, key: Option<&HeaderValue>) {
        // A listing without a key would fail, and would delay the next client that has one.
        if key.is_none() && self.lacks_key() {
            return;
        }
        let mut refreshed = self.refreshed.lock().await;
        if refreshed.is_none_or(|at| at.elapsed() >= REFRESH_INTERVAL_MIN) {
            let mut engines: Vec<_> = self.update().values().map(Arc::clone).collect();
            engines.retain(|engine| !engine.availability.is_left_out());
            self.list_models(engines, key).await;
            *refreshed = Some(Instant::now());
        }
    }

    pub(crate) fn lacks_key(&self) -> bool {
        self.lacks_key.load(Ordering::Relaxed)
    }

    /// Whether every engine lists its models without a client's help.
    pub(crate) fn have_listed(&self) -> bool {
        let engines = self.by_address.load();
        !engines.is_empty()
            && engines.values().all(|engine| {
                !engine.wants_key.load(Ordering::Relaxed) && engine.models.load().is_some()
            })
    }

    /// Names of all models that are no adapters of others.
    #[must_use]
    pub fn base_models(&self) -> Vec<String> {
        let models = self.models().into_iter();
        let base = models.filter(|(_, model)| model.get("parent").is_none_or(Value::is_null));
        base.map(|(name, _)| name).collect()
    }

    /// Whether any engine answers.
    pub(crate) fn any_works(&self) -> bool {
        self.all().iter().any(|engine| engine.availability.works())
    }

    /// The models of all engines that answer, each name once.
    pub(crate) fn models(&self) -> ModelList {
        let mut all = ModelList::new();
        let view = Arc::clone(&self.pool.borrow());
        for endpoint in &view.endpoints {
            let engine = self.get(endpoint.address);
            if !engine.availability.works() {
                continue;
            }
            if let Some(models) = &*engine.models.load() {
                for (name, model) in models.iter() {
                    all.entry(name.as_str()).or_insert_with(|| model.clone());
                }
            }
        }
        all
    }

    /// All engines except prefill engines.
    pub(crate) fn all(&self) -> Vec<Arc<Engine>> {
        let view = Arc::clone(&self.pool.borrow());
        let engines = self.by_address.load();
        let endpoints = view.endpoints.iter();
        endpoints
            .filter_map(|endpoint| engines.get(&endpoint.address).map(Arc::clone))
            .collect()
    }

    /// Whether every engine has the same models.
    pub(crate) fn have_same_models(&self) -> bool {
        self.same_models.load().is_some()
    }

    /// Engines that have a model, or have not said what they have.
    pub(crate) fn with_model(&self, model: &str) -> Vec<SocketAddr> {
        let view = Arc::clone(&self.pool.borrow());
        let addresses = view.endpoints.iter().map(|endpoint| endpoint.address);
        addresses
            .filter(|address| self.serves(address, model))
            .collect()
    }
}

impl EngineStates for Engines {
    fn serves(&self, engine: &SocketAddr, model: &str) -> bool {
        let engines = self.by_address.load();
        let Some(engine) = engines.get(engine) else {
            return true;
        };
        let models = engine.models.load();
        models
            .as_ref()
            .is_none_or(|models| models.contains_key(model))
    }

    fn all_serve(&self, model: &str) -> bool {
        let models = self.same_models.load();
        models
            .as_ref()
            .is_some_and(|models| models.contains_key(model))
    }

    fn is_left_out(&self, engine: &SocketAddr) -> bool {
        let engines = self.by_address.load();
        let engine = engines.get(engine);
        engine.is_some_and(|engine| engine.availability.is_left_out())
    }
}

/// Updates an engine's models and whether it hangs, and closes its old idle connections.
async fn poll_engine(engine: Arc<Engine>, key: Option<HeaderValue>, settings: &GatewaySettings) {
    engine.close_idle();
    let models = tokio::time::timeout(LIST_TIMEOUT, list(&engine, key, settings)).await;
    engine.availability.set_hangs(models.is_err());
    if let Ok(Some(models)) = models {
        engine.models.store(Some(Arc::new(models)));
    }
}

/// What an engine lists; `None` if it refuses or has no list.
async fn list(
    engine: &Arc<Engine>,
    key: Option<HeaderValue>,
    settings: &GatewaySettings,
) -> Option<ModelList> {
    let path = Uri::from_static("/v1/models");
    let (status, body) = engine.fetch(&path, key, LIST_BYTES_MAX, settings).await?;
    if status == StatusCode::UNAUTHORIZED && !engine.wants_key.swap(true, Ordering::Relaxed) {
        tracing::warn!(
            engine = %engine.endpoint.address,
            "GET /v1/models got 401: put the engine's API key into the file of gateway.engine_key"
        );
    }
    if status != StatusCode::OK {
        return None;
    }
    let mut body: Value = serde_json::from_slice(&body).ok()?;
    let models = body.get_mut("data")?.as_array_mut()?.drain(..);
    let named = models.filter_map(|model| Some((model.get("id")?.as_str()?.to_owned(), model)));
    Some(named.collect())
}

fn same_models(engines: &HashMap<SocketAddr, Arc<Engine>>) -> Option<Arc<ModelList>> {
    let mut lists = engines.values().map(|engine| engine.models.load_full());
    let first = lists.next()??;
    let is_same = |list: Arc<ModelList>| {
        list.len() == first.len() && list.keys().all(|name| first.contains_key(name))
    };
    lists.all(|list| list.is_some_and(is_same)).then_some(first)
}
