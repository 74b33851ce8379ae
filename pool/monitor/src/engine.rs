//! The one record of an engine: what it is, how busy it is, and whether it works.

mod abilities;
mod death;
mod drain;
mod models;
mod named_prefill;
mod nodes;
mod ranks;
mod responses;
mod shared_address;
mod weights;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32};

use arc_swap::{ArcSwap, ArcSwapOption};
use common_engine::{
    CacheSize, EngineClient, EngineDescription, EngineIdentity, EngineKind, EngineRevision,
    KvConnector, ModelList, UserTimeout, WeightsRevision,
};
use parking_lot::Mutex;
use pool_discovery::{PoolEndpoint, peer_client};
use tokio::sync::Notify;
use tokio::time::Instant;

pub use self::drain::DrainTimes;
pub(crate) use self::models::ListOutcome;
use self::models::ListedModels;
use self::named_prefill::UnusedPrefillDetector;
use self::ranks::RankNumbering;
pub use self::responses::KeepPollingGuard;
use self::shared_address::SharedAddressDetector;
use self::weights::ReportedWeights;
use crate::engines::SharedPoolState;
use crate::health::{CauseExplanation, Health, ReportedActivity};
use crate::poll::{EarlyPollTrigger, P2pPortReachability, RankCount, ScrapeSharingState};
use crate::{
    AdapterCommandRecord, Cause, EngineMetricsSample, EngineState, HealthTier, Peer,
    UnusableMetricsReason,
};

/// An engine's [location](common_engine::EngineLocation) as a small key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct EngineId {
    pub address: SocketAddr,
    /// A hash of the URL if other engines have the same address, and otherwise 0.
    pub url: u64,
}

pub struct Engine {
    pub id: EngineId,
    /// As it was when the engine joined the pool. The pool snapshot's view has its present labels,
    /// and says whether it is terminating.
    pub endpoint: Arc<PoolEndpoint>,
    pub(crate) joined_at: Instant,
    pub(crate) client: EngineClient,
    pub(crate) peer: Option<Box<Peer>>,
    pub(crate) shared: Arc<SharedPoolState>,
    pub(crate) models: ArcSwapOption<ModelList>,
    pub(crate) process: Mutex<ObservedEngineProcess>,
    /// Metrics that could not be read, in a row.
    pub(crate) scrape_failures: AtomicU32,
    /// A response has brought data since the last verdict.
    pub(crate) has_worked: AtomicBool,
    pub(crate) p2p_ports: P2pPortReachability,
    pub(crate) is_removed: AtomicBool,
    /// The endpoint is no peer, and its health check has shown that it is another gateway.
    pub(crate) is_gateway: AtomicBool,
    /// Begins the next check at once.
    pub(crate) check_now: Notify,
    /// Has the engine asked whether it can generate.
    pub(crate) check_generation: Notify,
    /// Wakes the task that gives the engine its adapters.
    pub(crate) restarts: Notify,
    pub(crate) early_check: EarlyPollTrigger,
    pub(crate) early_scrape: EarlyPollTrigger,
    pub(crate) sharing: Mutex<ScrapeSharingState>,
    /// Each request in flight has a clone.
    polling: KeepPollingGuard,
    is_drained: AtomicBool,
    /// When the engine last left another state than `up`.
    recovered_at: Mutex<Option<Instant>>,
    died_at: Mutex<Option<Instant>>,
    drain: Mutex<Option<DrainTimes>>,
    named_prefill: Mutex<UnusedPrefillDetector>,
    load: ArcSwapOption<EngineMetricsSample>,
    weights: ArcSwap<WeightsRevision>,
    has_known_weights: AtomicBool,
    /// The observations, and the cause that the last verdict found in them.
    health: Mutex<(Health, Option<Cause>)>,
    /// This field and the next three repeat the last verdict, so that requests need no lock.
    health_tier: AtomicU8,
    is_half_open: AtomicBool,
    is_likely_to_fail: AtomicBool,
    has_refused_lately: AtomicBool,
    numbering: Mutex<RankNumbering>,
}

/// What checks have learnt about the process at an engine's address.
#[derive(Debug, Default)]
pub(crate) struct ObservedEngineProcess {
    /// `None` before the first check has ended.
    pub(crate) identity: Option<EngineIdentity>,
    /// False while `identity` only stands in for an answer.
    pub(crate) has_told_identity: bool,
    /// `None` if the next check has to query the identity.
    pub(crate) identified_at: Option<Instant>,
    pub(crate) listed: ListedModels,
    pub(crate) rank_count: RankCount,
    /// `None` if the engine does not show its configuration.
    pub(crate) configured_connector: Option<KvConnector>,
    pub(crate) reported_weights: Option<ReportedWeights>,
    revision_label: Option<String>,
    /// [`PoolEndpoint::nodes`] in the newest view.
    nodes: Vec<IpAddr>,
    /// A sample of this run has shown it. The gauges of an idle engine may be 0.
    pub(crate) has_hybrid_cache: bool,
    pub(crate) cache_size: CacheSize,
    pub(crate) shared_address: SharedAddressDetector,
    /// Why this picker's last scrape has failed, where the reason is a special one.
    pub(crate) scrape_fault: Option<UnusableMetricsReason>,
    /// The number of restarts that were noticed.
    pub(crate) run: u64,
    /// The newest answer that was certainly of this run, or of an earlier one.
    pub(crate) seen_at: Option<Instant>,
    /// `seen_at` when this run was noticed.
    earlier_run_seen_at: Option<Instant>,
    /// A connection was refused, and it is not known yet whether the process is another.
    pub(crate) was_refused: bool,
    /// The engine has answered `GET /v1/models` with 401 or 403.
    pub(crate) wants_key: bool,
    /// The kept adapters that an operator has unloaded from this engine, while others have them.
    pub(crate) unloaded_adapters: Vec<Arc<AdapterCommandRecord>>,
    /// A kept adapter that the engine has failed to load, with the reason.
    pub(crate) adapter_failure: Option<String>,
}

impl Engine {
    pub(crate) fn new(
        id: EngineId,
        endpoint: Arc<PoolEndpoint>,
        shared: Arc<SharedPoolState>,
    ) -> Self {
        let peer = endpoint.peer.as_ref().map(Peer::new);
        let client = match &peer {
            Some(peer) => peer_client(endpoint.location(), peer.key.clone()),
            None => {
                let mut location = endpoint.location();
                location
                    .server_name
                    .clone_from(&shared.settings.server_name);
                EngineClient::new(location, shared.settings.key.clone())
            }
        };
        let user_timeout = UserTimeout::for_patience(shared.settings.response_patience);

        Self {
            id,
            joined_at: Instant::now(),
            client: client.with_user_timeout(user_timeout),
            peer,
            weights: ArcSwap::default(),
            has_known_weights: AtomicBool::new(false),
            endpoint,
            shared,
            models: ArcSwapOption::empty(),
            process: Mutex::default(),
            scrape_failures: AtomicU32::new(0),
            has_worked: AtomicBool::new(false),
            polling: KeepPollingGuard::default(),
            is_drained: AtomicBool::new(false),
            recovered_at: Mutex::default(),
            died_at: Mutex::default(),
            drain: Mutex::default(),
            named_prefill: Mutex::default(),
            p2p_ports: P2pPortReachability::default(),
            is_gateway: AtomicBool::new(false),
            is_removed: AtomicBool::new(false),
            check_now: Notify::new(),
            check_generation: Notify::new(),
            restarts: Notify::new(),
            early_check: EarlyPollTrigger::default(),
            early_scrape: EarlyPollTrigger::default(),
            sharing: Mutex::default(),
            load: ArcSwapOption::empty(),
            health: Mutex::new((Health::default(), Some(Cause::NotAsked))),
            health_tier: AtomicU8::new(HealthTier::Healthy as u8),
            is_half_open: AtomicBool::new(false),
            is_likely_to_fail: AtomicBool::new(false),
            has_refused_lately: AtomicBool::new(false),
            numbering: Mutex::default(),
        }
    }

    /// An engine that is in no pool, and that is not polled.
    #[must_use]
    pub fn at(address: SocketAddr) -> Arc<Self> {
        let endpoint = Arc::new(PoolEndpoint::new(address.to_string(), address));
        let id = EngineId { address, url: 0 };
        Arc::new(Self::new(id, endpoint, Arc::default()))
    }

    #[must_use]
    pub fn client(&self) -> &EngineClient {
        &self.client
    }

    pub fn health_tier(&self) -> HealthTier {
        HealthTier::ALL[usize::from(self.health_tier.load(Relaxed))]
    }

    /// `None` if the engine is up.
    pub fn cause(&self) -> Option<Cause> {
        self.health.lock().1
    }

    /// What is seen of the engine's cause, with the details of a failed TLS handshake.
    pub fn seen(&self, explanation: &CauseExplanation) -> String {
        let failure = self.health.lock().0.tls_failure.clone();
        match failure.and_then(|failure| failure.detail) {
            Some(detail) => format!("{} ({detail})", explanation.seen),
            None => explanation.seen.to_owned(),
        }
    }

    pub fn state(&self) -> EngineState {
        if self.is_drained.load(Relaxed) {
            return EngineState::Draining;
        }
        self.cause()
            .map_or(EngineState::Up, |cause| cause.explain().state)
    }

    /// Whether the engine's server is there and has started, whatever its core does.
    pub fn answers(&self) -> bool {
        let state = self.cause().map(|cause| cause.explain().state);
        !matches!(
            state,
            Some(EngineState::Starting | EngineState::Silent | EngineState::Worker)
        )
    }

    /// Whether the engine does not answer, or says itself that it does not work.
    pub fn is_down(&self) -> bool {
        self.cause().is_some_and(Cause::is_down)
    }

    /// Whether the engine has been up at all times since then.
    pub fn is_up_since(&self, since: Instant) -> bool {
        let recovered_at = *self.recovered_at.lock();
        self.cause().is_none() && recovered_at.is_none_or(|recovered_at| recovered_at <= since)
    }

    /// False for a worker, and once the engine is drained or has left the pool.
    pub fn takes_requests(&self) -> bool {
        !self.is_drained.load(Relaxed) && !self.is_removed.load(Relaxed) && !self.is_worker()
    }

    /// Whether the engine's last request failed, or it is failing or stalled.
    pub fn is_likely_to_fail(&self) -> bool {
        self.is_likely_to_fail.load(Relaxed)
    }

    /// Whether a request has failed or found the engine full within the last seconds.
    pub fn has_refused_lately(&self) -> bool {
        self.has_refused_lately.load(Relaxed)
    }

    /// Whether only a request can show that the engine works again.
    pub fn is_half_open(&self) -> bool {
        self.is_half_open.load(Relaxed)
    }

    /// Brings the next check of models and health forward. Any number of calls cause at most five
    /// checks a second.
    pub fn check_soon(&self) {
        self.check_now.notify_one();
    }

    /// The setting, else what its metrics, its models or its other routes say.
    pub fn kind(&self) -> Option<EngineKind> {
        let kind = self.shared.settings.kind;
        kind.or_else(|| self.last_load()?.kind)
            .or_else(|| self.models()?.kind())
    }

    /// `None` before the first check has ended.
    pub fn description(&self) -> Option<EngineDescription> {
        let process = self.process.lock();
        let identity = process.identity.clone()?;
        let present_ranks = process.present_ranks();
        let ranks = match self.last_load() {
            Some(load) if present_ranks.is_empty() => load.rank_numbers().collect(),
            _ => present_ranks.collect(),
        };

        // Weights that are replaced in place keep their tokenizer. So the reported weights are left out, or
        // scorers would probe every engine again after each step of a training.
        let models = self.models();
        let label = process.revision_label.clone();
        let revision = EngineRevision {
            kind: identity.kind,
            version: identity.version,
            weights: WeightsRevision::new(models.as_deref(), label),
            has_hybrid_cache: if process.has_hybrid_cache {
                Some(true)
            } else {
                identity.has_hybrid_cache
            },
        };

        Some(EngineDescription {
            name: self.endpoint.name.clone(),
            location: self.client.location().clone(),
            revision,
            models,
            ranks,
            cache_size: process.cache_size,
            nodes: process.nodes.clone(),
            event_sources: identity.event_sources,
            run: process.run,
            only_decodes: self.endpoint.role() == Some("decode"),
        })
    }

    /// `None` if the engine has never reported its load, or the sample is stale.
    pub fn load(&self) -> Option<Arc<EngineMetricsSample>> {
        let stale_after = self.shared.settings.stale_after;
        self.last_load()
            .filter(|load| load.sampled_at.elapsed() <= stale_after)
    }

    /// The last sample, however old.
    pub fn last_load(&self) -> Option<Arc<EngineMetricsSample>> {
        self.load.load_full()
    }

    /// A time before the newest restart that was noticed. The restart itself may be noticed much
    /// later than it happened.
    pub fn earlier_run_seen_at(&self) -> Option<Instant> {
        self.process.lock().earlier_run_seen_at
    }

    /// Whether this run of the engine has answered `GET /v1/models` with 401 or 403.
    pub fn wants_key(&self) -> bool {
        self.process.lock().wants_key
    }

    /// Whether the engine is so new that its first scrape has not ended.
    pub fn is_pending(&self) -> bool {
        self.load.load().is_none() && self.scrape_failures.load(Relaxed) == 0
    }

    /// Takes a sample of the engine's metrics. `is_own`: the engine has answered this picker.
    pub(crate) fn take_sample(&self, sample: EngineMetricsSample, is_own: bool) {
        let before = self.last_load();
        let before = before.as_deref();
        let was_refused = self.process.lock().was_refused;
        let has_restarted = before.is_some_and(|old| sample.follows_restart(old, was_refused))
            && (was_refused || !self.is_several_engines());
        let has_worked = before.is_some_and(|old| sample.shows_work_since(old));
        let had_lmcache = before.is_some_and(|old| old.has_lmcache);
        let has_same_ranks = before.is_some_and(|old| sample.rank_numbers().eq(old.rank_numbers()));

        let sample = Arc::new(sample.after(before.filter(|_| !has_restarted)));
        self.load.store(Some(Arc::clone(&sample)));
        self.scrape_failures.store(0, Relaxed);
        self.shared.changes.notify_waiters();
        if has_worked {
            *self.named_prefill.lock() = UnusedPrefillDetector::default();
        }

        if has_restarted {
            if !was_refused {
                self.outdate_list();
            }
            self.restarted();
        } else if !has_same_ranks {
            *self.numbering.lock() = RankNumbering::after_change();
            self.process.lock().identified_at = None;
            self.shared.description_changed();
        }

        if sample.has_lmcache != had_lmcache {
            self.shared.next_generation();
        }
        self.note_cache(&sample);
        let mut process = self.process.lock();
        process.was_refused = false;
        process.seen_at = Some(sample.sampled_at);
        drop(process);
        self.observe(|health, now| health.sampled(has_worked, is_own, now));
    }

    fn note_cache(&self, sample: &EngineMetricsSample) {
        let mut process = self.process.lock();
        let before = (process.has_hybrid_cache, process.cache_size);
        process.has_hybrid_cache |= sample.shows_hybrid_cache;
        process.cache_size = sample.cache_size();

        if before != (process.has_hybrid_cache, process.cache_size) {
            self.shared.description_changed();
        }
    }

    /// The engine answers again after its port was closed, and no metrics tell whether it is another
    /// process.
    pub(crate) fn replaced(&self) {
        self.load.store(None);
        self.restarted();
    }

    fn restarted(&self) {
        let mut process = self.process.lock();
        process.run += 1;
        process.earlier_run_seen_at = process.seen_at;
        self.has_known_weights.store(false, Relaxed);
        process.unloaded_adapters.clear();
        process.has_hybrid_cache = false;
        process.cache_size = CacheSize::default();
        process.identified_at = None;
        process.forget_served_name();
        process.rank_count.forget();
        drop(process);
        tracing::info!(
            endpoint = self.endpoint.name,
            "the engine has started or restarted"
        );
        self.restarts.notify_one();

        *self.numbering.lock() = RankNumbering::default();
        self.observe(Health::restarted);
        self.shared.paths.forget(self.id);
        self.shared.description_changed();
        self.check_soon();
    }

    /// Applies an observation, judges the engine, and logs a change of its state.
    pub(crate) fn observe<T>(&self, observe: impl FnOnce(&mut Health, Instant) -> T) -> T {
        // A peer's mean load does not show whether one request is being worked on.
        let sample = if self.peer.is_some() {
            None
        } else {
            self.load()
        };

        let mut locked = self.health.lock();
        let (health, last_cause) = &mut *locked;
        let now = Instant::now();
        health.progress.activity = sample.as_deref().map(ReportedActivity::of);
        health.sleeps = sample.is_some_and(|sample| sample.sleeps);
        if self.has_worked.swap(false, Relaxed) {
            health.streamed(now);
        }
        let observed = observe(health, now);

        let pool = self.shared.evidence();
        let (cause, tier) = health.judge(&pool, now);
        if health.needs_generation_check(&pool, now) {
            self.check_generation.notify_waiters();
        }

        self.note_wake(*last_cause, cause);
        self.publish_verdict(cause, tier);
        self.is_likely_to_fail
            .store(health.is_likely_to_fail(), Relaxed);
        self.has_refused_lately
            .store(health.failures.has_refused_lately(now), Relaxed);
        let cause_before = std::mem::replace(last_cause, cause);
        drop(locked);

        if cause_before != cause {
            self.log_state(cause_before, cause);
            self.note_death(cause_before, cause, now);
            if cause_before.is_some() {
                *self.recovered_at.lock() = Some(now);
            }
            if cause_before.is_some_and(Cause::is_down) {
                self.shared.paths.forget(self.id);
            }
        }
        observed
    }

    fn publish_verdict(&self, cause: Option<Cause>, tier: HealthTier) {
        let is_half_open = matches!(cause, Some(Cause::RequestsFail | Cause::NoProgress));
        let tier_before = self.health_tier.swap(tier as u8, Relaxed);
        let was_half_open = self.is_half_open.swap(is_half_open, Relaxed);

        if tier_before != tier as u8 || was_half_open != is_half_open {
            self.shared.next_generation();
        }
    }

    fn log_state(&self, before: Option<Cause>, cause: Option<Cause>) {
        let endpoint = self.endpoint.name.as_str();
        let address = self.id.address;
        match cause.map(Cause::explain) {
            Some(explanation) if explanation.state == EngineState::Worker => {
                tracing::info!(endpoint, %address, "{}", explanation.seen);
            }
            Some(explanation) => {
                let state = explanation.state.as_str();
                let cause = self.seen(&explanation);
                let advice = explanation.advice;
                tracing::warn!(endpoint, %address, cause, advice, "the engine is {state}");
            }
            None if before == Some(Cause::NotAsked) => {}
            None => tracing::info!(endpoint, %address, "the engine is up"),
        }
    }
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id.address.fmt(f)
    }
}

impl fmt::Debug for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.endpoint.url, self.id.address)
    }
}

impl PartialEq for Engine {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}
