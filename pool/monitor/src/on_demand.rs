//! LoRA adapters that engines load on demand.
//!
//! vLLM with a LoRA resolver loads an adapter when a request first names it, and lists it from then on. An
//! adapter that an operator has loaded at one engine looks the same in the lists, but other engines refuse
//! it. Envoy and schedulers do not retry, so an adapter counts as loaded on demand only with this proof:
//!
//! 1. A request has arrived, and a listing after that has found the name at no engine. An older listing
//!    would not do, because trainers load an adapter and use it at once.
//! 2. An engine has served that request, and no engine with its base model has refused the name lately.
//! 3. That engine lists the name as an adapter, so the name is no alias.
//!
//! Other engines with the same base model and role may then get requests for the adapter, except for
//! those that refuse one.
//!
//! Pickers do not share the proof. Behind Envoy, step 2 needs the response headers. With the Pick API, it needs
//! a report from a caller with the `write` permission.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use common_engine::EngineKind;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::time::{Instant, timeout};

use crate::{Engine, EngineId, Engines};

/// Clients choose the names, so both caches are bounded, and invented names evict no served ones.
const UNLISTED_MAX: usize = 1_024;
const SERVED_MAX: usize = 16_384;

/// How often requests for one name wait for a listing.
const LISTING_INTERVAL: Duration = Duration::from_secs(10);
/// A client that polls for an adapter is refused until an operator has loaded it.
const REFUSAL_TTL: Duration = Duration::from_secs(10);
/// After refusals at this many engines, an adapter stays at the engines that list it.
const REFUSERS_MAX: usize = 3;
/// A refusal may have been the fault of its request, so the engine gets another chance.
const REFUSER_TTL: Duration = Duration::from_secs(5 * 60);

pub(crate) struct OnDemandAdapters {
    unlisted: Cache<String, Arc<Mutex<UnlistedModelLookups>>>,
    served: Cache<String, Arc<OnDemandServedAdapter>>,
}

/// A name that requests have had, and no engine's list.
#[derive(Default)]
struct UnlistedModelLookups {
    listed_at: Option<Instant>,
    /// No engine had the name when the requests up to this moment arrived.
    absent_at: Option<Instant>,
    /// The latest refusal by the engines of each base model.
    refusals: Vec<(String, Instant)>,
}

/// A name that an engine has served without having listed it.
struct OnDemandServedAdapter {
    engine: Weak<Engine>,
    base_model: String,
    role: Option<String>,
    /// Stays true when that engine restarts or leaves.
    was_listed_as_adapter: AtomicBool,
    refusers: Mutex<Vec<(EngineId, Instant)>>,
}

impl Default for OnDemandAdapters {
    fn default() -> Self {
        Self {
            unlisted: Cache::new(UNLISTED_MAX),
            served: Cache::new(SERVED_MAX),
        }
    }
}

impl Engines {
    /// For a request that has `arrived` with a name that none of its engines lists. Has the engines list
    /// their models, unless that has been done for the name lately, and waits at most for `limit`.
    pub async fn look_for_adapter(&self, name: &str, arrived: Instant, limit: Duration) {
        let adapters = &self.shared.on_demand;
        if adapters.served.contains_key(name) {
            return;
        }

        let unlisted = adapters.unlisted.get(name).unwrap_or_else(|| {
            let unlisted = Arc::default();
            adapters
                .unlisted
                .insert(name.to_owned(), Arc::clone(&unlisted));
            unlisted
        });
        let listed_at = unlisted.lock().listed_at;
        if listed_at.is_some_and(|at| at.elapsed() < LISTING_INTERVAL) {
            return;
        }

        let is_fresh = timeout(limit, self.relist(None)).await.is_ok();
        let is_absent = is_fresh && !self.lacks_key(false) && self.listing(name).is_empty();

        let mut unlisted = unlisted.lock();
        unlisted.listed_at = Some(Instant::now());
        if is_absent {
            unlisted.absent_at = unlisted.absent_at.max(Some(arrived));
        }
    }
}

impl Engine {
    /// Whether this kind of engine refuses a name that it does not list, unless it loads it on demand.
    pub(crate) fn may_resolve_adapters(&self) -> bool {
        self.peer().is_none() && self.kind() == Some(EngineKind::Vllm)
    }

    /// Whether the engine is expected to load this adapter when a request names it.
    pub fn loads_on_demand(&self, name: &str) -> bool {
        let Some(served) = self.shared.on_demand.served.get(name) else {
            return false;
        };
        let mut refusers = served.refusers.lock();
        refusers.retain(|(_, refused_at)| refused_at.elapsed() < REFUSER_TTL);
        let is_refused = refusers.len() >= REFUSERS_MAX
            || refusers.iter().any(|(refuser, _)| *refuser == self.id);
        drop(refusers);

        !is_refused && served.is_adapter(name) && served.is_like(self)
    }

    /// Takes the status with which the engine has answered a request for `model`.
    pub fn answered_for_model(self: &Arc<Self>, model: &str, status: u16, arrived: Instant) {
        match status {
            200 => self.served_model(model, arrived),
            // vLLM answers 400 or 500 if it finds an adapter and cannot load it.
            400 | 404 | 500 => self.refused_model(model),
            _ => {}
        }
    }

    fn served_model(self: &Arc<Self>, name: &str, arrived: Instant) {
        let adapters = &self.shared.on_demand;
        let Some(unlisted) = adapters.unlisted.get(name) else {
            return;
        };
        let Some(base_model) = self.resolving_base_model() else {
            return;
        };
        if !unlisted.lock().proves_loading(&base_model, arrived) {
            return;
        }

        let served = OnDemandServedAdapter {
            engine: Arc::downgrade(self),
            base_model,
            role: self.endpoint.role().map(str::to_owned),
            was_listed_as_adapter: AtomicBool::new(false),
            refusers: Mutex::default(),
        };
        adapters.served.insert(name.to_owned(), Arc::new(served));
        adapters.unlisted.remove(name);
        self.shared.next_generation();
        self.check_soon();
    }

    /// The engine has refused a request for `name`, perhaps because it does not have that model.
    pub fn refused_model(&self, name: &str) {
        if self.lists(name) != Some(false) {
            return;
        }
        let adapters = &self.shared.on_demand;

        if self.loads_on_demand(name)
            && let Some(served) = adapters.served.get(name)
        {
            served.refusers.lock().push((self.id, Instant::now()));
            self.shared.next_generation();
        }

        if let Some(unlisted) = adapters.unlisted.get(name)
            && let Some(base_model) = self.resolving_base_model()
        {
            let refusals = &mut unlisted.lock().refusals;
            refusals.retain(|(other, _)| *other != base_model);
            refusals.push((base_model, Instant::now()));
        }
    }

    /// The model for which the engine may resolve adapters.
    fn resolving_base_model(&self) -> Option<String> {
        let models = self.models().filter(|_| self.may_resolve_adapters())?;
        let base_model = models.base_models().next()?;
        Some(base_model.id.clone())
    }
}

impl UnlistedModelLookups {
    /// Whether an engine that has served a request of this arrival must have loaded the adapter for it.
    fn proves_loading(&self, base_model: &str, arrived: Instant) -> bool {
        let is_recent = |(refuser, refused_at): &(String, Instant)| {
            refuser == base_model && arrived < *refused_at + REFUSAL_TTL
        };
        let was_absent = self.absent_at.is_some_and(|absent_at| arrived <= absent_at);
        was_absent && !self.refusals.iter().any(is_recent)
    }
}

impl OnDemandServedAdapter {
    fn is_adapter(&self, name: &str) -> bool {
        if self.was_listed_as_adapter.load(Relaxed) {
            return true;
        }

        let models = self.engine.upgrade().and_then(|engine| engine.models());
        let listed = models.as_ref().and_then(|models| models.find(name));
        let is_adapter = listed.is_some_and(|model| model.parent.is_some());
        self.was_listed_as_adapter.fetch_or(is_adapter, Relaxed);
        is_adapter
    }

    fn is_like(&self, engine: &Engine) -> bool {
        engine.may_resolve_adapters()
            && engine.lists(&self.base_model) == Some(true)
            && engine.endpoint.role() == self.role.as_deref()
    }
}
