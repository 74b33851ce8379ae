//! The state that all records of a pool share.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use hashbrown::HashMap;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::DepartedModel;
use super::pool_names::PoolNamesCache;
use crate::MonitorSettings;
use crate::clusters::LoopEvidence;
use crate::health::PoolHealthBaseline;
use crate::kept_adapters::KeptAdapters;
use crate::metrics::SCRAPE_ERROR_KINDS;
use crate::model_names::ModelAliases;
use crate::on_demand::OnDemandAdapters;
use crate::paths::{ConnectorProbes, PathHealth};
use crate::poll::{ScrapePace, WakePollRoundCounters};

/// How long a request that failed at a working engine excuses other failures.
const BAD_REQUESTS_FOR: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct SharedPoolState {
    /// Random, so that a gateway recognises its own load, and requests that it has passed on.
    pub(crate) id: u64,
    pub(crate) loops: LoopEvidence,
    pub(crate) settings: MonitorSettings,
    pub(crate) scrapes: AtomicU64,
    pub(crate) scrapes_shared: AtomicU64,
    pub(crate) scrapes_failed: [AtomicU64; SCRAPE_ERROR_KINDS.len()],
    /// Some engine has refused to list its models without a key.
    pub(crate) key_was_wanted: AtomicBool,
    /// The pool is so large that each request is compared at only some of the engines.
    pub(crate) is_large: AtomicBool,
    pub(crate) pace: OnceLock<ScrapePace>,
    /// Wakes the task that publishes the engines' descriptions.
    pub(crate) description_changes: Notify,
    /// Wakes all waiters when a scrape has ended, or the generation has moved.
    pub(crate) changes: Notify,
    pub(crate) wake_rounds: watch::Sender<WakePollRoundCounters>,
    /// Without polls, no list of models is awaited.
    pub(crate) is_polled: AtomicBool,
    /// An engine that this process cannot reach is down. A picker may also have no way to any engine, while its
    /// proxy has one.
    pub(crate) reaches_engines: AtomicBool,
    pub(crate) aliases: ArcSwap<ModelAliases>,
    /// By the model's name. The lock is also held while the snapshot is replaced, so that only one
    /// caller replaces it.
    pub(super) away: Mutex<HashMap<String, DepartedModel>>,
    pub(super) pool_names: PoolNamesCache,
    pub(crate) on_demand: OnDemandAdapters,
    pub(crate) kept_adapters: watch::Sender<KeptAdapters>,
    pub(crate) paths: PathHealth,
    pub(crate) connector_probes: ConnectorProbes,
    generation: AtomicU64,
    served_requests: AtomicU64,
    /// Prompt tokens a second, as last measured at any engine; 0 before that.
    prefill_rate: AtomicU32,
    bad_request_at: ArcSwapOption<Instant>,
}

impl SharedPoolState {
    pub(super) fn new(settings: MonitorSettings) -> Self {
        Self {
            id: rand::random(),
            settings,
            ..Self::default()
        }
    }

    pub(crate) fn evidence(&self) -> PoolHealthBaseline {
        let prefill_rate = self.prefill_rate.load(Relaxed);
        let bad_request_at = self.bad_request_at.load();
        let is_recent = |failed_at: &Arc<Instant>| failed_at.elapsed() < BAD_REQUESTS_FOR;

        PoolHealthBaseline {
            served: self.served_requests.load(Relaxed),
            has_bad_requests: bad_request_at.as_ref().is_some_and(is_recent),
            rate: (prefill_rate > 0).then_some(f64::from(prefill_rate)),
        }
    }

    pub(crate) fn count_served_request(&self) {
        self.served_requests.fetch_add(1, Relaxed);
    }

    /// Records that a request has failed through its own fault.
    pub(crate) fn blame_requests(&self) {
        self.bad_request_at.store(Some(Arc::new(Instant::now())));
    }

    pub(crate) fn set_prefill_rate(&self, tokens_per_second: f64) {
        self.prefill_rate.store(tokens_per_second as u32, Relaxed);
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Acquire)
    }

    /// Call this after the change, so that a reader of the new generation sees the change.
    pub(crate) fn next_generation(&self) {
        self.generation.fetch_add(1, Release);
        self.changes.notify_waiters();
    }

    pub(crate) fn description_changed(&self) {
        self.next_generation();
        self.description_changes.notify_one();
    }
}
