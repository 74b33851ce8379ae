//! The engines of one pool.

mod administration;
mod findings;
mod keys;
mod pool_names;
mod pool_snapshot;
mod revision_findings;
mod shared;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use common_engine::{Descriptions, EngineDescription, ModelList};
use hashbrown::HashMap;
use pool_discovery::PoolView;
use quick_cache::sync::Cache;
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use self::administration::administer_one;
pub use self::administration::{
    AdminCallResults, AdminCallTargets, EngineAdminCallResult, NoSuchEngine,
};
pub use self::keys::EnginesByHashKey;
pub use self::pool_snapshot::PoolSnapshot;
pub(crate) use self::shared::SharedPoolState;
use crate::metrics::SCRAPE_ERROR_KINDS;
use crate::poll::RelistQueue;
use crate::{Engine, EngineId, MonitorSettings, ScrapeSettingsError};

/// How long a model counts as away after its last engine has left.
const AWAY_FOR: Duration = Duration::from_secs(10 * 60);
const AWAY_MODELS_MAX: usize = 10_000;
/// Room beyond that for base models, which flow control and autoscalers wait for.
const AWAY_BASE_MODELS_RESERVE: usize = 1_000;
/// Bounds the work for a name, which a client chooses.
const BASE_COLONS_MAX: usize = 4;
/// The most models whose engines are cached.
const LISTINGS_MAX: usize = 256;

/// Readers never wait for an engine. [`run`](Self::run) keeps the records current.
pub struct Engines {
    pub(crate) pool: watch::Receiver<Arc<PoolView>>,
    pub(crate) shared: Arc<SharedPoolState>,
    pub(crate) relist_queue: RelistQueue,
    snapshot: ArcSwap<PoolSnapshot>,
    same_models: ArcSwapOption<ModelList>,
    /// By the model's name.
    listings: Cache<String, EnginesWithModel>,
    descriptions: watch::Sender<Arc<[Arc<EngineDescription>]>>,
}

/// A model of an engine that has left the pool or been drained.
pub(crate) struct DepartedModel {
    left_at: Instant,
    is_base: bool,
    /// For a base model that has left this cluster: the list with its other names.
    list: Option<Arc<ModelList>>,
}

impl SharedPoolState {
    /// If an engine that listed the model has lately left or been drained: whether it is a base model.
    fn departed(&self, model: &str) -> Option<bool> {
        let away = self.away.lock();
        let departed = away.get(model)?;
        (departed.left_at.elapsed() < AWAY_FOR).then_some(departed.is_base)
    }

    fn departed_lists(&self) -> Vec<Arc<ModelList>> {
        let away = self.away.lock();
        let recent = away
            .values()
            .filter(|model| model.left_at.elapsed() < AWAY_FOR);
        recent.filter_map(|model| model.list.clone()).collect()
    }
}

/// The engines that listed a model in one generation.
#[derive(Clone)]
struct EnginesWithModel {
    generation: u64,
    engines: Vec<EngineId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrapeStats {
    /// Scrapes that gave a load, since the start.
    pub answered: u64,
    /// Loads that another picker has read, since the start.
    pub shared: u64,
    /// Failed scrapes since the start, by their kind.
    pub failed: [(&'static str, u64); SCRAPE_ERROR_KINDS.len()],
    /// Endpoints of the pool.
    pub endpoints: usize,
    /// Endpoints whose load is known.
    pub fresh: usize,
    /// Endpoints whose last sample is too old.
    pub stale: usize,
    /// Endpoints that have never reported a load.
    pub silent: usize,
}

impl Engines {
    pub fn new(
        settings: MonitorSettings,
        pool: watch::Receiver<Arc<PoolView>>,
    ) -> Result<Self, ScrapeSettingsError> {
        settings.validate()?;
        Ok(Self {
            pool,
            shared: Arc::new(SharedPoolState::new(settings)),
            relist_queue: RelistQueue::default(),
            snapshot: ArcSwap::default(),
            same_models: ArcSwapOption::empty(),
            listings: Cache::new(LISTINGS_MAX),
            descriptions: watch::Sender::default(),
        })
    }

    /// The pool as it is at this moment.
    pub fn current(&self) -> Arc<PoolSnapshot> {
        let snapshot = self.snapshot.load_full();
        if Arc::ptr_eq(&snapshot.view, &self.pool.borrow()) {
            return snapshot;
        }
        self.follow_view()
    }

    /// One of [`PoolView::pools`] as it is at this moment, or all engines.
    pub fn of_pool(&self, pool: Option<usize>) -> Arc<PoolSnapshot> {
        let all = self.current();
        let part = pool.and_then(|index| all.pools.get(index).cloned());
        part.unwrap_or(all)
    }

    /// Replaces the snapshot by one for the newest view.
    fn follow_view(&self) -> Arc<PoolSnapshot> {
        let mut away = self.shared.away.lock();
        let before = self.snapshot.load_full();
        let view = Arc::clone(&self.pool.borrow());
        if Arc::ptr_eq(&before.view, &view) {
            // Another caller has replaced the snapshot meanwhile.
            return before;
        }

        let snapshot = Arc::new(before.next(view, &self.shared));
        self.shared.loops.forget_departed(&snapshot);
        away.retain(|_, model| model.left_at.elapsed() < AWAY_FOR);
        for engine in before.all() {
            let is_kept = snapshot
                .get(engine.id)
                .is_some_and(|kept| Arc::ptr_eq(kept, engine));
            engine.is_removed.store(!is_kept, Relaxed);
            if !engine.takes_requests() {
                note_models_away(&mut away, engine);
            }
        }

        let is_large =
            snapshot.engines.len() + snapshot.prefill.len() > pool_load::COMPARED_WHOLE_MAX;
        self.shared.is_large.store(is_large, Relaxed);
        self.same_models.store(None);
        self.snapshot.store(Arc::clone(&snapshot));
        self.shared.pool_names.follow(&snapshot);
        self.shared.description_changed();
        snapshot
    }

    /// Grows when the engines that a request may go to can have changed: with the pool, and with any
    /// engine's health tier or models.
    pub fn generation(&self) -> u64 {
        self.shared.generation()
    }

    /// Completes once the load of an engine or a peer, or the generation, has changed after this call.
    pub fn changed(&self) -> impl Future<Output = ()> + Send {
        self.shared.changes.notified()
    }

    /// If the last engine that listed the model has lately left or been drained: whether it is a base
    /// model. An adapter that an operator has unloaded is not expected back.
    pub fn away(&self, model: &str) -> Option<bool> {
        let is_served = |name: &str| {
            let snapshot = self.snapshot.load();
            let mut engines = snapshot.engines.iter();
            engines.any(|engine| engine.lists(name) == Some(true))
        };
        let is_base_away =
            |base: &str| self.shared.departed(base) == Some(true) && !is_served(base);

        let is_base = match self.shared.departed(model) {
            Some(is_base) => is_base,
            None if possible_bases(model).any(is_base_away) => false,
            None => return None,
        };
        let is_unloaded = !is_base && self.shared.kept_adapters.borrow().is_unloaded(model);
        (!is_unloaded && !is_served(model)).then_some(is_base)
    }

    /// The base models that may be [`away`](Self::away).
    pub fn base_models_away(&self) -> Vec<String> {
        let away = self.shared.away.lock();
        let base_models = away.iter().filter(|(_, model)| model.is_base);
        base_models.map(|(name, _)| name.clone()).collect()
    }

    /// The engines and peers that list a model. They are searched once for each generation.
    pub fn listing(&self, model: &str) -> Vec<EngineId> {
        // A change of the pool moves the generation only once the snapshot has followed it.
        self.current();
        let generation = self.generation();
        if let Some(cached) = self.listings.get(model)
            && cached.generation == generation
        {
            return cached.engines;
        }

        let engines: Vec<_> = self
            .current()
            .destinations()
            .filter(|engine| engine.lists(model) == Some(true))
            .map(|engine| engine.id)
            .collect();

        // Clients can invent any number of names, which must not evict the real ones.
        if !engines.is_empty() {
            let listing = EnginesWithModel {
                generation,
                engines: engines.clone(),
            };
            self.listings.insert(model.to_owned(), listing);
        }
        engines
    }

    /// The list of models, if every engine has the same, with the same contexts.
    pub fn same_models(&self) -> Option<Arc<ModelList>> {
        self.same_models.load_full()
    }

    #[must_use]
    pub fn descriptions(&self) -> Descriptions {
        self.descriptions.subscribe()
    }

    /// Completes when the pool has been read, and the first check of each of its engines has ended.
    pub async fn asked(&self) {
        let mut pool = self.pool.clone();
        let mut descriptions = self.descriptions();
        loop {
            let snapshot = self.current();
            let is_described = |engine: &&Arc<Engine>| engine.peer.is_none() && !engine.is_worker();
            let own_engines = snapshot.all().filter(is_described).count();
            if snapshot.view.synced && descriptions.borrow_and_update().len() >= own_engines {
                return;
            }

            tokio::select! {
                Ok(()) = pool.changed() => {}
                // The sender lives as long as `self`.
                _ = descriptions.changed() => {}
                // A worker that is recognised changes no description.
                () = self.changed() => {}
            }
        }
    }

    /// Brings [`same_models`](Self::same_models) and the descriptions up to date with the records.
    pub fn publish(&self) {
        let snapshot = self.current();
        self.same_models.store(common_model_list(&snapshot.engines));
        self.shared.next_generation();

        let mut descriptions: Vec<_> = snapshot
            .all()
            .filter_map(|engine| description_in(&snapshot, engine))
            .collect();
        descriptions.sort_by_cached_key(|description| {
            let location = &description.location;
            (location.address, location.url.to_string())
        });
        let descriptions = descriptions.into_iter().map(Arc::new).collect();
        self.descriptions.send_if_modified(|last| {
            let differs = *last != descriptions;
            *last = descriptions;
            differs
        });
    }

    pub fn counters(&self) -> ScrapeStats {
        let failed = std::array::from_fn(|index| {
            let count = self.shared.scrapes_failed[index].load(Relaxed);
            (SCRAPE_ERROR_KINDS[index], count)
        });
        let mut counters = ScrapeStats {
            answered: self.shared.scrapes.load(Relaxed),
            shared: self.shared.scrapes_shared.load(Relaxed),
            failed,
            endpoints: 0,
            fresh: 0,
            stale: 0,
            silent: 0,
        };

        for engine in self.current().all() {
            if !engine.takes_requests() || engine.peer.is_some() {
                continue;
            }
            counters.endpoints += 1;
            if engine.load().is_some() {
                counters.fresh += 1;
            } else if engine.last_load().is_some() {
                counters.stale += 1;
            } else {
                counters.silent += 1;
            }
        }
        counters
    }
}

/// What may be the base model in `BASE:ADAPTER`. Both parts may have colons.
fn possible_bases(name: &str) -> impl Iterator<Item = &str> {
    let colons = name.match_indices(':').take(BASE_COLONS_MAX + 1);
    colons.map(|(position, _)| &name[..position])
}

fn note_models_away(away: &mut HashMap<String, DepartedModel>, engine: &Engine) {
    let Some(models) = engine.models() else {
        return;
    };
    for model in models.iter() {
        let is_base = model.parent.is_none();
        let reserve = if is_base { AWAY_BASE_MODELS_RESERVE } else { 0 };

        if away.len() < AWAY_MODELS_MAX + reserve || away.contains_key(&model.id) {
            let entry = DepartedModel {
                left_at: Instant::now(),
                is_base,
                list: (is_base && engine.peer.is_none()).then(|| Arc::clone(&models)),
            };
            away.insert(model.id.clone(), entry);
        }
    }
}

/// llm-d gives every pod the label `decode`, also in a pool without prefill engines. Such an engine
/// computes its prompts itself.
fn description_in(snapshot: &Arc<PoolSnapshot>, engine: &Engine) -> Option<EngineDescription> {
    let mut description = engine.description().filter(|_| !engine.is_worker())?;
    let computes_prompts =
        |pool: &Arc<PoolSnapshot>| pool.prefill.is_empty() && pool.of(&engine.endpoint).is_some();

    if description.only_decodes && snapshot.each_pool().iter().any(computes_prompts) {
        description.only_decodes = false;
    }
    Some(description)
}

/// The first engine's list, if all other engines list the same names with the same contexts.
fn common_model_list(engines: &[Arc<Engine>]) -> Option<Arc<ModelList>> {
    fn names_and_contexts(list: &ModelList) -> impl Iterator<Item = (&str, Option<u32>)> {
        let models = list.iter().chain(list.alias());
        models.map(|model| (model.id.as_str(), model.context))
    }

    let (first, others) = engines.split_first()?;
    let first_list = first.models()?;
    for engine in others {
        let list = engine.models()?;
        if !names_and_contexts(&list).eq(names_and_contexts(&first_list)) {
            return None;
        }
    }
    Some(first_list)
}
