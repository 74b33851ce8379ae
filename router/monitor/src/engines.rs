//! The engines of one pool.

mod administration;
mod pools;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use common_engine::{Descriptions, EngineDescription, ModelList, ServedModel};
use hashbrown::HashMap;
use parking_lot::Mutex;
use router_cost::COMPARED_WHOLE_MAX;
use tokio::sync::{Notify, watch};

pub use self::administration::{Administered, EngineOutcome, NoSuchEngine, Selection};
use crate::health::Peers;
use crate::metrics::KINDS;
use crate::poll::RelistQueue;
use crate::{Engine, EngineId, MonitorSettings, ScrapeMistake};
use router_discovery::{PoolEndpoint, PoolView};

/// How long a model counts as away after its last engine has left.
const AWAY_FOR: Duration = Duration::from_secs(10 * 60);
const AWAY_MODELS_MAX: usize = 10_000;
/// Models whose engines are kept in a list.
const LISTINGS_MAX: usize = 256;
/// How long a request that failed at a working engine excuses other failures.
const BAD_REQUESTS_FOR: Duration = Duration::from_secs(30);

/// Readers never wait for an engine. [`run`](Self::run) keeps the records current.
pub struct Engines {
    pub(crate) pool: watch::Receiver<Arc<PoolView>>,
    pub(crate) shared: Arc<Shared>,
    roster: ArcSwap<Roster>,
    /// When each model's engine left, and whether it is a base model. Locked while the roster is
    /// replaced.
    away: Mutex<HashMap<String, (Instant, bool)>>,
    same_models: ArcSwapOption<ModelList>,
    /// By model, with the generation.
    listings: Mutex<HashMap<String, (u64, Vec<EngineId>)>>,
    descriptions: watch::Sender<Arc<[Arc<EngineDescription>]>>,
    pub(crate) relist_queue: RelistQueue,
}

/// A view of the pool, with the record of each endpoint.
#[derive(Default)]
pub struct Roster {
    pub view: Arc<PoolView>,
    /// Those of `view.endpoints`, in the same order.
    pub engines: Vec<Arc<Engine>>,
    /// Those of `view.prefill_endpoints`.
    pub prefill: Vec<Arc<Engine>>,
    /// Those of `view.drained`.
    pub drained: Vec<Arc<Engine>>,
    /// Those of `view.peers`.
    pub peers: Vec<Arc<Engine>>,
    /// Those of `view.pools`.
    pub pools: Vec<Arc<Roster>>,
    /// Drained ones too.
    pub(crate) by_id: HashMap<EngineId, Arc<Engine>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadCounters {
    /// Scrapes that gave a load, since the start.
    pub answered: u64,
    /// Loads that another picker has read, since the start.
    pub shared: u64,
    /// Failed scrapes since the start, by their kind.
    pub failed: [(&'static str, u64); KINDS.len()],
    /// Endpoints of the pool.
    pub endpoints: usize,
    /// Endpoints whose load is known.
    pub fresh: usize,
    /// Endpoints whose last sample is too old.
    pub stale: usize,
    /// Endpoints that have never reported a load.
    pub silent: usize,
}

/// What the records of a pool share.
#[derive(Default)]
pub(crate) struct Shared {
    /// Random, so that a gateway recognises its own load.
    pub(crate) id: u64,
    pub(crate) settings: MonitorSettings,
    pub(crate) scrapes: AtomicU64,
    pub(crate) scrapes_shared: AtomicU64,
    pub(crate) scrapes_failed: [AtomicU64; KINDS.len()],
    /// Some engine has refused to list its models without a key.
    pub(crate) key_was_wanted: AtomicBool,
    /// Each request is compared at only some of the engines.
    pub(crate) is_large: AtomicBool,
    /// A description may have changed.
    pub(crate) described: Notify,
    generation: AtomicU64,
    served: AtomicU64,
    rate: AtomicU32,
    bad_request_at: ArcSwapOption<Instant>,
}

impl Shared {
    pub(crate) fn peers(&self) -> Peers {
        let (rate, bad) = (self.rate.load(Relaxed), self.bad_request_at.load());
        Peers {
            served: self.served.load(Relaxed),
            has_bad_requests: bad
                .as_ref()
                .is_some_and(|at| at.elapsed() < BAD_REQUESTS_FOR),
            rate: (rate > 0).then_some(f64::from(rate)),
        }
    }

    pub(crate) fn served(&self, follows_failures: bool) {
        if follows_failures {
            self.blame_requests();
        }
        self.served.fetch_add(1, Relaxed);
    }

    pub(crate) fn blame_requests(&self) {
        self.bad_request_at.store(Some(Arc::new(Instant::now())));
    }

    pub(crate) fn measured(&self, rate: f64) {
        self.rate.store(rate as u32, Relaxed);
    }

    /// Called after the change.
    pub(crate) fn next_generation(&self) {
        self.generation.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn describe(&self) {
        self.next_generation();
        self.described.notify_one();
    }
}

impl Roster {
    /// Every engine once, in no order: of all roles, peers and drained ones too.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Engine>> {
        self.by_id.values()
    }

    /// Where a client's request may be sent: this cluster's engines, then its peers.
    pub fn destinations(&self) -> impl Iterator<Item = &Arc<Engine>> {
        self.engines.iter().chain(&self.peers)
    }

    #[must_use]
    pub fn get(&self, id: EngineId) -> Option<&Arc<Engine>> {
        self.by_id.get(&id)
    }

    #[must_use]
    pub fn of(&self, endpoint: &PoolEndpoint) -> Option<&Arc<Engine>> {
        let get = |is_shared| self.get(id_of(endpoint, is_shared));
        get(false).or_else(|| get(true))
    }
}

fn id_of(endpoint: &PoolEndpoint, shares_address: bool) -> EngineId {
    let hash = || {
        let mut hasher = DefaultHasher::new();
        endpoint.url.hash(&mut hasher);
        hasher.finish() | 1
    };
    EngineId {
        address: endpoint.address,
        url: if shares_address { hash() } else { 0 },
    }
}

impl Engines {
    pub fn new(
        settings: MonitorSettings,
        pool: watch::Receiver<Arc<PoolView>>,
    ) -> Result<Self, ScrapeMistake> {
        settings.validate()?;
        Ok(Self {
            pool,
            shared: Arc::new(Shared {
                id: rand::random(),
                settings,
                ..Shared::default()
            }),
            roster: ArcSwap::default(),
            away: Mutex::default(),
            same_models: ArcSwapOption::empty(),
            listings: Mutex::default(),
            descriptions: watch::Sender::default(),
            relist_queue: RelistQueue::default(),
        })
    }

    /// The pool as it is at this moment.
    pub fn current(&self) -> Arc<Roster> {
        let roster = self.roster.load_full();
        if Arc::ptr_eq(&roster.view, &self.pool.borrow()) {
            return roster;
        }
        let mut away = self.away.lock();
        let (before, view) = (self.roster.load_full(), Arc::clone(&self.pool.borrow()));
        if Arc::ptr_eq(&before.view, &view) {
            return before;
        }
        let roster = Arc::new(self.roster_of(view, &before).with_pools());
        away.retain(|_, (at, _)| at.elapsed() < AWAY_FOR);
        for engine in before.all() {
            let is_kept = |kept: &Arc<Engine>| Arc::ptr_eq(kept, engine);
            let is_removed = !roster.get(engine.id).is_some_and(is_kept);
            engine.is_removed.store(is_removed, Relaxed);
            let models = engine.models().filter(|_| !engine.takes_requests());
            for model in models.iter().flat_map(|models| models.iter()) {
                if away.len() < AWAY_MODELS_MAX {
                    away.insert(model.id.clone(), (Instant::now(), model.parent.is_none()));
                }
            }
        }
        let is_large = roster.engines.len() + roster.prefill.len() > COMPARED_WHOLE_MAX;
        self.shared.is_large.store(is_large, Relaxed);
        self.same_models.store(None);
        self.roster.store(Arc::clone(&roster));
        self.shared.describe();
        roster
    }

    /// Grows when the engines that a request may go to can have changed: with the pool, and with any
    /// engine's standing or models.
    pub fn generation(&self) -> u64 {
        self.shared.generation.load(Ordering::Acquire)
    }

    /// Engines that remain keep their records.
    fn roster_of(&self, view: Arc<PoolView>, before: &Roster) -> Roster {
        let mut by_address = HashMap::new();
        for endpoint in view.all_endpoints().chain(&view.drained).chain(&view.peers) {
            let (url, is_shared) = by_address
                .entry(endpoint.address)
                .or_insert((&endpoint.url, false));
            *is_shared |= **url != endpoint.url;
        }
        let mut by_id = HashMap::new();
        let mut records = |endpoints: &[Arc<PoolEndpoint>], is_drained| -> Vec<_> {
            let record = |endpoint: &Arc<PoolEndpoint>| {
                let id = id_of(endpoint, by_address[&endpoint.address].1);
                let kept = before.get(id).filter(|kept| {
                    let old = &kept.endpoint;
                    (&old.name, &old.url, old.role())
                        == (&endpoint.name, &endpoint.url, endpoint.role())
                        && old.bootstrap_port() == endpoint.bootstrap_port()
                });
                let new = || Engine::new(id, Arc::clone(endpoint), Arc::clone(&self.shared));
                let engine = by_id.entry(id);
                let engine =
                    engine.or_insert_with(|| kept.map_or_else(|| new().into(), Arc::clone));
                engine.set_drained(is_drained);
                Arc::clone(engine)
            };
            endpoints.iter().map(record).collect()
        };
        let drained = records(&view.drained, true);
        let engines = records(&view.endpoints, false);
        let prefill = records(&view.prefill_endpoints, false);
        let peers = records(&view.peers, false);
        Roster {
            view: Arc::clone(&view),
            engines,
            prefill,
            drained,
            peers,
            pools: Vec::new(),
            by_id,
        }
    }

    /// If the last engine that listed the model has lately left or been drained: whether it is a base
    /// model.
    pub fn away(&self, model: &str) -> Option<bool> {
        let (at, is_base) = *self.away.lock().get(model)?;
        let roster = self.roster.load();
        let is_here = roster
            .engines
            .iter()
            .any(|it| it.lists(model) == Some(true));
        (at.elapsed() < AWAY_FOR && !is_here).then_some(is_base)
    }

    /// The engines and peers that list a model. They are searched once for each generation.
    pub fn listing(&self, model: &str) -> Vec<EngineId> {
        // A change of the pool counts only once it has been followed.
        self.current();
        let generation = self.generation();
        if let Some((_, engines)) =
            (self.listings.lock().get(model)).filter(|it| it.0 == generation)
        {
            return engines.clone();
        }
        let roster = self.current();
        let engines = roster
            .destinations()
            .filter(|it| it.lists(model) == Some(true));
        let engines = Vec::from_iter(engines.map(|engine| engine.id));
        let mut listings = self.listings.lock();
        if listings.len() >= LISTINGS_MAX {
            listings.clear();
        }
        if !engines.is_empty() {
            listings.insert(model.to_owned(), (generation, engines.clone()));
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
        let (mut pool, mut described) = (self.pool.clone(), self.descriptions());
        loop {
            let roster = self.current();
            let own = roster.all().filter(|engine| engine.peer.is_none()).count();
            if roster.view.synced && described.borrow_and_update().len() >= own {
                return;
            }
            tokio::select! {
                Ok(()) = pool.changed() => {}
                // The sender lives as long as `self`.
                _ = described.changed() => {}
            }
        }
    }

    /// Brings what follows from all records up to date.
    pub fn publish(&self) {
        let roster = self.current();
        let is_same = |a: &ModelList, b: &ModelList| {
            let named = |model: &ServedModel| (model.id.clone(), model.context);
            a.iter().map(named).eq(b.iter().map(named))
        };
        let mut lists = roster.engines.iter().map(|engine| engine.models());
        let first = lists.next().flatten();
        let same = first.filter(|first| lists.all(|list| list.is_some_and(|l| is_same(first, &l))));
        self.same_models.store(same);
        self.shared.next_generation();
        let mut described: Vec<_> = roster.all().filter_map(|one| one.description()).collect();
        described.sort_by_cached_key(|one| (one.location.address, one.location.url.to_string()));
        let described = described.into_iter().map(Arc::new).collect();
        self.descriptions.send_if_modified(|last| {
            let differs = *last != described;
            *last = described;
            differs
        });
    }

    pub fn counters(&self) -> LoadCounters {
        let roster = self.current();
        let is_counted = |engine: &&Arc<Engine>| engine.takes_requests() && engine.peer.is_none();
        let engines = || roster.all().filter(is_counted);
        let fresh = engines().filter_map(|engine| engine.load()).count();
        let sampled = engines().filter_map(|engine| engine.last_load()).count();
        let (endpoints, failed) = (engines().count(), &self.shared.scrapes_failed);
        LoadCounters {
            answered: self.shared.scrapes.load(Relaxed),
            shared: self.shared.scrapes_shared.load(Relaxed),
            failed: std::array::from_fn(|at| (KINDS[at], failed[at].load(Relaxed))),
            endpoints,
            fresh,
            stale: sampled.saturating_sub(fresh),
            silent: endpoints.saturating_sub(sampled),
        }
    }
}
