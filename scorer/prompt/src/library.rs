//! An LRU cache of models by name. Each is loaded once, on first use.

mod layers;
mod location;
mod progress;
mod reload;
mod slot;

use std::collections::{BTreeMap, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use parking_lot::{Mutex, RwLock};

use crate::causes::with_causes;
use crate::engine::Engine;
use crate::hub::{HubError, HubModel, HubSettings};
use crate::model::{HybridLayerKind, LoadError, Model, read_model_config};
use crate::serving::ServingSettings;
use crate::token_cache::{MODEL_BYTES, TokenCache, TokenCacheStats};
use layers::LayersByModel;
use location::ModelLocationHints;
use slot::ModelSlot;

pub use progress::{LOAD_MAX, LoadStallReason};
pub use reload::ModelReloadReport;

#[derive(Clone)]
pub struct LibrarySettings {
    pub models: BTreeMap<String, ModelSource>,
    /// What to do with names that are not in `models`.
    pub unlisted: UnlistedModelPolicy,
    pub hub: HubSettings,
    /// The most models in memory, at least 1. The least recently used one is evicted.
    pub capacity: usize,
    /// The limit of the token cache of all models. With `None` it grows with the number of loaded models.
    pub token_cache_bytes: Option<u64>,
    /// How long a failure to load is remembered before the next attempt.
    pub failure_ttl: Duration,
    /// The clock that `failure_ttl` and stalled loads are measured with.
    pub now: fn() -> Instant,
}

impl Default for LibrarySettings {
    fn default() -> Self {
        Self {
            models: BTreeMap::new(),
            unlisted: UnlistedModelPolicy::FromCache,
            hub: HubSettings::default(),
            capacity: 16,
            token_cache_bytes: None,
            failure_ttl: Duration::from_secs(30),
            now: Instant::now,
        }
    }
}

impl fmt::Debug for LibrarySettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LibrarySettings")
            .field("models", &self.models.keys())
            .field("unlisted", &self.unlisted)
            .field("hub", &self.hub)
            .finish_non_exhaustive()
    }
}

/// How a model name that is not configured is resolved. Names come from requests, so by default
/// they reach neither the network nor any directory but the cache.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UnlistedModelPolicy {
    /// The name is refused.
    Refuse,
    /// As a hub model in the local cache.
    #[default]
    FromCache,
    /// As any hub model, which is downloaded if it is not in the cache.
    Download,
}

#[derive(Debug, Clone)]
pub struct ModelSource {
    pub location: ModelLocation,
    pub options: ServingSettings,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ModelLocation {
    Directory(PathBuf),
    Hub(HubModel),
}

#[derive(Debug, Clone)]
pub struct LoadedModel {
    pub model: Arc<Model>,
    pub directory: Arc<Path>,
    /// The commit of its files, if they come from the hub.
    pub commit: Option<Arc<str>>,
}

/// Why a model is not available. Cheap to clone, because waiting requests share it.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LibraryError {
    #[error(
        "model {model:?} is not configured; add it to the configured models, with its directory or its hub name"
    )]
    Unknown { model: String },
    #[error("model files cannot be found")]
    Hub(#[source] Arc<HubError>),
    #[error("model cannot be loaded")]
    Load(#[source] Arc<LoadError>),
    #[error("model is being loaded; try again in a moment")]
    Loading,
    #[error(
        "all {loading} model slots are taken by models being loaded; try again, or raise the \
         capacity"
    )]
    Busy { loading: usize },
}

/// Loads models on first use. Shared between threads.
#[derive(Debug)]
pub struct ModelLibrary {
    /// Without its models, which are in `sources`.
    config: LibrarySettings,
    sources: RwLock<BTreeMap<String, ModelSource>>,
    slots: Mutex<ModelLru>,
    layers: LayersByModel,
    token_cache: Arc<TokenCache>,
    described: Mutex<HashMap<String, ModelLocationHints>>,
}

#[derive(Debug, Default)]
struct ModelLru {
    by_name: HashMap<String, LibraryEntry>,
    /// A logical clock for finding the least recently used entry.
    uses: u64,
}

#[derive(Debug)]
struct LibraryEntry {
    slot: Arc<ModelSlot>,
    last_use: u64,
}

impl ModelLibrary {
    pub fn new(mut config: LibrarySettings) -> Self {
        let token_cache = TokenCache::new(config.token_cache_bytes.unwrap_or(MODEL_BYTES));
        Self {
            sources: RwLock::new(std::mem::take(&mut config.models)),
            config,
            token_cache: Arc::new(token_cache),
            slots: Mutex::default(),
            layers: LayersByModel::new(),
            described: Mutex::default(),
        }
    }

    /// The model, loaded first if necessary. Blocks on files and, if downloads are allowed, on the
    /// network. Concurrent calls for one model load it once.
    pub fn get(&self, name: &str) -> Result<Arc<Model>, LibraryError> {
        let (location, options) = self.location(name)?;
        let slot = self.slot(name)?;

        let loaded = slot.get_or_load(self.config.failure_ttl, self.config.now, |previous| {
            let loaded = self.load(name, &slot, location, options);
            if let Err(error) = &loaded {
                // A retry that fails in the same way is not logged again.
                let reason = with_causes(error);
                if previous.is_none_or(|previous| with_causes(&previous) != reason) {
                    tracing::warn!(
                        model = name,
                        reason,
                        "the model's tokenizer cannot be used: only an engine can tokenize its text"
                    );
                }
            }
            loaded
        });

        self.resize_token_cache();
        loaded.map(|loaded| loaded.model)
    }

    fn resize_token_cache(&self) {
        if self.config.token_cache_bytes.is_some() {
            return;
        }

        let slots = self.slots.lock();
        let is_loaded = |entry: &&LibraryEntry| matches!(entry.slot.known(), Some(Ok(_)));
        let models = slots.by_name.values().filter(is_loaded).count().max(1);
        self.token_cache.set_capacity(MODEL_BYTES * models as u64);
    }

    pub fn token_cache_stats(&self) -> TokenCacheStats {
        self.token_cache.stats()
    }

    /// The model or its last load error; never blocks. A load or retry that is due starts on a
    /// background thread.
    pub fn try_get(self: &Arc<Self>, name: &str) -> Result<Arc<Model>, LibraryError> {
        let slot = self.slots.lock().touch(name);
        let known = slot.and_then(|slot| slot.known());
        if !matches!(known, Some(Ok(_))) {
            self.start_loading(name)?;
        }
        known
            .unwrap_or(Err(LibraryError::Loading))
            .map(|loaded| loaded.model)
    }

    /// Starts loading the configured models in the background, up to the capacity.
    pub fn preload(self: &Arc<Self>) {
        let names: Vec<_> = self.sources.read().keys().cloned().collect();
        for name in names.iter().take(self.config.capacity) {
            if let Err(error) = self.start_loading(name) {
                tracing::warn!(
                    model = name,
                    error = with_causes(&error),
                    "model not loaded"
                );
            }
        }
    }

    fn start_loading(self: &Arc<Self>, name: &str) -> Result<(), LibraryError> {
        self.location(name)?;
        let slot = self.slot(name)?;
        if !slot.is_due((self.config.now)()) {
            return Ok(());
        }
        let Some(claim) = slot.claim() else {
            return Ok(());
        };

        let library = Arc::clone(self);
        let name = name.to_owned();
        let load = move || {
            let _claim = claim;
            // The slot keeps the result.
            let _ = library.get(&name);
        };

        thread::Builder::new()
            .name("load model".to_owned())
            .spawn(load)
            .map_err(|_| LibraryError::Busy {
                loading: self.config.capacity,
            })?;
        Ok(())
    }

    /// As [`try_get`](Self::try_get), with the rendering rules of `engine`.
    pub fn try_get_for(
        self: &Arc<Self>,
        name: &str,
        engine: Engine,
    ) -> Result<Arc<Model>, LibraryError> {
        let rendering = self.try_get(name)?.rendered_by(engine);
        rendering.map_err(|error| LibraryError::Load(Arc::new(error)))
    }

    /// The loaded model or its last load error; `None` if there is neither. Never blocks, and
    /// starts no load.
    pub fn known(&self, name: &str) -> Option<Result<LoadedModel, LibraryError>> {
        self.slots.lock().by_name.get(name)?.slot.known()
    }

    /// The model of this name if it is loaded; never blocks.
    pub fn loaded(&self, name: &str) -> Option<Arc<Model>> {
        Some(self.known(name)?.ok()?.model)
    }

    /// What the model's `config.json` says, once a load has found that file. Never blocks.
    pub fn hybrid_layers(&self, name: &str) -> HybridLayerKind {
        self.layers.get(name).hybrid
    }

    /// In tokens, for a model with chunked attention. From the same file as
    /// [`hybrid_layers`](Self::hybrid_layers).
    pub fn attention_chunk_size(&self, name: &str) -> Option<u32> {
        self.layers.get(name).attention_chunk_size
    }

    /// In tokens, for a model whose sliding window vLLM computes again after a cache hit, and does not
    /// cache (`swa_bounded_replay` in 0.36).
    pub fn replayed_window(&self, name: &str) -> Option<u32> {
        self.layers.get(name).replayed_window
    }

    pub fn is_loading(&self, name: &str) -> bool {
        let slots = self.slots.lock();
        let entry = slots.by_name.get(name);
        entry.is_some_and(|entry| entry.slot.is_loading())
    }

    /// Whether any load is under way that has not [stalled](Self::stall).
    pub fn is_making_progress(&self) -> bool {
        let now = (self.config.now)();
        let slots = self.slots.lock();
        let mut slots = slots.by_name.values().map(|entry| &entry.slot);
        slots.any(|slot| slot.is_loading() && slot.stall(now).is_none())
    }

    pub fn stall(&self, name: &str) -> Option<LoadStallReason> {
        self.slots
            .lock()
            .by_name
            .get(name)?
            .slot
            .stall((self.config.now)())
    }

    fn load(
        &self,
        name: &str,
        slot: &ModelSlot,
        location: ModelLocation,
        options: ServingSettings,
    ) -> Result<LoadedModel, LibraryError> {
        let mut commit = None;
        let directory = match location {
            ModelLocation::Directory(directory) => directory,
            ModelLocation::Hub(model) => {
                let snapshot = self.find_snapshot(name, slot, &model)?;
                // Snapshots are named after their commits.
                commit = snapshot
                    .file_name()
                    .map(|name| name.to_string_lossy().into());
                snapshot
            }
        };

        if let Some(config) = read_model_config(&directory) {
            self.layers.note(name, &config);
        }

        tracing::info!(model = name, directory = %directory.display(), "loading tokenizer and chat template");
        let model = load_directory(name, &directory, options)?;
        if let Some(reason) = model.chat_error() {
            tracing::info!(model = name, %reason, "only an engine can tokenize chats of this model");
        }

        Ok(LoadedModel {
            model: Arc::new(model.with_token_cache(Arc::clone(&self.token_cache))),
            directory: directory.into(),
            commit,
        })
    }

    /// The directory of a hub model, which is downloaded only if the operator allows that.
    fn find_snapshot(
        &self,
        name: &str,
        slot: &ModelSlot,
        model: &HubModel,
    ) -> Result<PathBuf, LibraryError> {
        let may_download =
            self.is_listed(name) || self.config.unlisted == UnlistedModelPolicy::Download;
        let found = if may_download {
            let note_progress = || slot.set_hub_heard_at(Some((self.config.now)()));
            let fetched = self.config.hub.fetch_with_progress(model, &note_progress);
            slot.set_hub_heard_at(None);
            fetched
        } else {
            self.config.hub.cached(model)
        };
        found.map_err(|error| LibraryError::Hub(Arc::new(error)))
    }

    /// The slot of this name. A new slot may evict another.
    fn slot(&self, name: &str) -> Result<Arc<ModelSlot>, LibraryError> {
        let mut slots = self.slots.lock();
        if let Some(slot) = slots.touch(name) {
            return Ok(slot);
        }

        if slots.by_name.len() >= self.config.capacity.max(1) {
            slots.evict(self.config.capacity)?;
        }

        let slot = Arc::new(ModelSlot::default());
        let entry = LibraryEntry {
            slot: Arc::clone(&slot),
            last_use: slots.uses,
        };
        slots.by_name.insert(name.to_owned(), entry);
        Ok(slot)
    }
}

fn load_directory(
    name: &str,
    directory: &Path,
    options: ServingSettings,
) -> Result<Model, LibraryError> {
    let load = || Model::from_directory(name, directory, options);
    // The tokenizer's library panics on some files that it does not expect.
    let model = catch_unwind(AssertUnwindSafe(load)).unwrap_or_else(|_| {
        Err(LoadError::Tokenizer {
            reason: "the library panicked".to_owned(),
        })
    });
    model.map_err(|error| LibraryError::Load(Arc::new(error)))
}

impl ModelLru {
    /// The slot of this name, marked as the most recently used.
    fn touch(&mut self, name: &str) -> Option<Arc<ModelSlot>> {
        self.uses += 1;
        let entry = self.by_name.get_mut(name)?;
        entry.last_use = self.uses;
        Some(Arc::clone(&entry.slot))
    }

    /// Drops a remembered failure, or else the least recently used model.
    fn evict(&mut self, capacity: usize) -> Result<(), LibraryError> {
        let victim = self
            .by_name
            .iter()
            .filter(|(_, entry)| !entry.slot.is_loading())
            .min_by_key(|(_, entry)| {
                let is_loaded = matches!(entry.slot.known(), Some(Ok(_)));
                (is_loaded, entry.last_use)
            });

        let Some(name) = victim.map(|(name, _)| name.clone()) else {
            return Err(LibraryError::Busy { loading: capacity });
        };
        self.by_name.remove(&name);
        Ok(())
    }
}
