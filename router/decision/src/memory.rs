//! What a picker remembers of earlier decisions. Metrics and events come late, so without this a whole
//! burst would be decided on the state before its first request.
//!
//! The steps learn of earlier requests only through [`PickerMemory`]. The requests in flight are those of all
//! pickers. Of the other pickers' prompts it has only the last keys, and the index has the rest as routes.

pub(crate) mod body_hash;
pub(crate) mod fatal;
pub(crate) mod in_flight;
pub(crate) mod multimodal;
pub(crate) mod prefixes;
pub(crate) mod saved_prompts;
pub(crate) mod tenants;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use pool_load::AdapterId;
use pool_monitor::EngineId;
use quick_cache::unsync::Cache;

use self::fatal::FatalRequests;
use self::in_flight::InFlightTracker;
use self::multimodal::MultimodalItemLocations;
use self::prefixes::PrefixMemory;
use crate::PickerSettings;
use crate::updates::UpdateNotifier;

/// The engines that are remembered for one adapter.
const ADAPTER_USERS_MAX: usize = 4;

/// Clients choose the names of adapters, so their number needs a limit.
const ADAPTERS_MAX: usize = 16_384;

pub(crate) struct PickerMemory {
    pub(crate) in_flight: Arc<InFlightTracker>,
    pub(crate) prefixes: Arc<PrefixMemory>,
    pub(crate) adapter_users: RecentAdapterEngines,
    pub(crate) multimodal: Arc<MultimodalItemLocations>,
    pub(crate) fatal: Arc<FatalRequests>,
    picks: AtomicU64,
}

impl PickerMemory {
    pub(crate) fn new(settings: &PickerSettings, notifier: &Arc<UpdateNotifier>) -> Self {
        Self {
            in_flight: InFlightTracker::new(settings.policy, Arc::clone(notifier)),
            prefixes: PrefixMemory::new(settings.speculation),
            adapter_users: RecentAdapterEngines(Mutex::new(Cache::new(ADAPTERS_MAX))),
            multimodal: MultimodalItemLocations::new(Arc::clone(notifier)),
            fatal: FatalRequests::new(Arc::clone(notifier)),
            picks: AtomicU64::new(0),
        }
    }

    /// The number of comparisons so far.
    pub(crate) fn picks(&self) -> u64 {
        self.picks.load(Relaxed)
    }

    /// Counts a comparison, and returns its number.
    pub(crate) fn count_pick(&self) -> u64 {
        self.picks.fetch_add(1, Relaxed).wrapping_add(1)
    }
}

/// Where a request is computed. The engine goes by its `candidate_id`.
pub(crate) type Placement = router_cost::Placement<EngineId>;

/// The engines that last got a request for each LoRA adapter, the newest first.
pub(crate) struct RecentAdapterEngines(Mutex<Cache<AdapterId, Vec<EngineId>>>);

impl RecentAdapterEngines {
    pub(crate) fn of(&self, adapter: AdapterId) -> Vec<EngineId> {
        self.0.lock().get(&adapter).cloned().unwrap_or_default()
    }

    pub(crate) fn add(&self, adapter: AdapterId, engine: EngineId) {
        let mut cache = self.0.lock();
        let earlier = cache.peek(&adapter).into_iter().flatten().copied();

        let mut users = vec![engine];
        users.extend(
            earlier
                .filter(|user| *user != engine)
                .take(ADAPTER_USERS_MAX - 1),
        );
        cache.insert(adapter, users);
    }
}
