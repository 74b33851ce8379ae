//! The one record of an engine: what it is, how busy it is, and whether it works.

mod drain;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use common_engine::{EngineClient, EngineDescription, EngineKind, Identity, ModelList};
use parking_lot::Mutex;
use tokio::sync::Notify;

pub use self::drain::Drain;
use crate::clusters::Peer;
use crate::engines::Shared;
use crate::health::{Activity, Health};
use crate::health::{Cause, EngineState, HealthTier};
use crate::metrics::EngineLoad;
use crate::poll::Sharing;
use router_discovery::PoolEndpoint;
use router_discovery::peer_client;

/// How long no rank is named to an engine that has refused every numbering.
const RANKS_REFUSED_FOR: Duration = Duration::from_secs(60);

/// An engine's [location](common_engine::EngineLocation) as a small key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct EngineId {
    pub address: SocketAddr,
    /// A hash of the URL if other engines have the same address, and otherwise 0.
    pub url: u64,
}

pub struct Engine {
    pub id: EngineId,
    pub endpoint: Arc<PoolEndpoint>,
    pub(crate) client: EngineClient,
    pub(crate) peer: Option<Box<Peer>>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) models: ArcSwapOption<ModelList>,
    pub(crate) facts: Mutex<Facts>,
    /// Metrics that could not be read, in a row.
    pub(crate) scrape_failures: AtomicU32,
    /// A response has brought data since the last verdict.
    pub(crate) has_worked: AtomicBool,
    pub(crate) is_drained: AtomicBool,
    pub(crate) drain: Mutex<Option<Drain>>,
    pub(crate) source_ports: crate::poll::SourcePorts,
    pub(crate) is_removed: AtomicBool,
    /// Begins the next check at once.
    pub(crate) check_now: Notify,
    pub(crate) sharing: Mutex<Sharing>,
    load: ArcSwapOption<EngineLoad>,
    health: Mutex<(Health, Option<Cause>)>,
    /// The last verdict, so that requests read it without the lock.
    standing: AtomicU8,
    is_half_open: AtomicBool,
    has_trouble: AtomicBool,
    numbering: Mutex<Numbering>,
}

#[derive(Debug, Default)]
pub(crate) struct Facts {
    /// `None` before the first check has ended.
    pub(crate) identity: Option<Identity>,
    /// `None`: the identity has to be asked for.
    pub(crate) identified_at: Option<Instant>,
    pub(crate) run: u64,
    /// A connection was refused, and it is not known yet whether the process is another.
    pub(crate) was_refused: bool,
    /// The engine has answered `GET /v1/models` with 401.
    pub(crate) wants_key: bool,
}

/// How an engine wants its data-parallel ranks named. Most count from 0 behind their address.
#[derive(Debug, Default)]
struct Numbering {
    is_global: bool,
    is_proven: bool,
    refused_at: Option<Instant>,
    changed_at: Option<Instant>,
}

impl Engine {
    pub(crate) fn new(id: EngineId, endpoint: Arc<PoolEndpoint>, shared: Arc<Shared>) -> Self {
        let peer = endpoint.peer.as_ref().map(Peer::new);
        Self {
            id,
            client: match &peer {
                Some(peer) => peer_client(endpoint.location(), peer.key.clone()),
                None => EngineClient::new(endpoint.location(), shared.settings.key.clone()),
            },
            peer,
            endpoint,
            shared,
            models: ArcSwapOption::empty(),
            facts: Mutex::default(),
            scrape_failures: AtomicU32::new(0),
            has_worked: AtomicBool::new(false),
            is_drained: AtomicBool::new(false),
            drain: Mutex::default(),
            source_ports: Default::default(),
            is_removed: AtomicBool::new(false),
            check_now: Notify::new(),
            sharing: Mutex::default(),
            load: ArcSwapOption::empty(),
            health: Mutex::new((Health::default(), Some(Cause::NotAsked))),
            standing: AtomicU8::new(HealthTier::Open as u8),
            is_half_open: AtomicBool::new(false),
            has_trouble: AtomicBool::new(false),
            numbering: Mutex::default(),
        }
    }

    /// An engine that is in no pool, and that nobody asks.
    #[must_use]
    pub fn at(address: SocketAddr) -> Arc<Self> {
        let endpoint = Arc::new(PoolEndpoint::new(address.to_string(), address));
        Arc::new(Self::new(
            EngineId { address, url: 0 },
            endpoint,
            Arc::default(),
        ))
    }

    #[must_use]
    pub fn client(&self) -> &EngineClient {
        &self.client
    }

    pub fn health_tier(&self) -> HealthTier {
        HealthTier::ALL[usize::from(self.standing.load(Relaxed))]
    }

    /// `None` if the engine is up.
    pub fn cause(&self) -> Option<Cause> {
        self.health.lock().1
    }

    pub fn state(&self) -> EngineState {
        match self.cause() {
            _ if self.is_drained.load(Relaxed) => EngineState::Draining,
            Some(cause) => cause.explain().state,
            None => EngineState::Up,
        }
    }

    /// False once the engine is drained or has left the pool.
    pub fn takes_requests(&self) -> bool {
        !self.is_drained.load(Relaxed) && !self.is_removed.load(Relaxed)
    }

    /// Whether the engine's last request failed, or it is failing or stalled.
    pub fn has_trouble(&self) -> bool {
        self.has_trouble.load(Relaxed)
    }

    /// Whether only a request can show that the engine works again.
    pub fn is_half_open(&self) -> bool {
        self.is_half_open.load(Relaxed)
    }

    /// `None` until the engine has listed its models.
    pub fn models(&self) -> Option<Arc<ModelList>> {
        self.models.load_full()
    }

    /// Takes the engine's list of models.
    pub fn listed(&self, models: ModelList) {
        if self.models().as_deref() != Some(&models) {
            self.models.store(Some(Arc::new(models)));
            self.shared.describe();
        }
    }

    /// Whether the engine lists a model; `None` if it has no list.
    pub fn lists(&self, model: &str) -> Option<bool> {
        Some(self.models.load().as_ref()?.find(model).is_some())
    }

    pub fn context(&self, model: &str) -> Option<u32> {
        let context = self.models.load().as_ref()?.context(model);
        context.filter(|tokens| *tokens > 0)
    }

    /// Whether the engine lists the name as an adapter or a further model. It may be broken while the
    /// engine works.
    pub fn is_secondary_model(&self, model: &str) -> bool {
        let models = self.models.load();
        let listed = models
            .as_ref()
            .and_then(|all| all.find(model).zip(all.iter().next()));
        listed.is_some_and(|(model, first)| {
            let is_first =
                model.id == first.id || (model.root.is_some() && model.root == first.root);
            model.parent.is_some() || !is_first
        })
    }

    /// Has the models and the health asked for at once.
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
        let facts = self.facts.lock();
        let identity = facts.identity.clone()?;
        let ranks = self.last_load().map(|load| load.rank_numbers().collect());
        Some(EngineDescription {
            name: self.endpoint.name.clone(),
            location: self.endpoint.location(),
            kind: identity.kind,
            version: identity.version,
            models: self.models(),
            ranks: ranks.unwrap_or_default(),
            event_sources: identity.event_sources,
            run: facts.run,
            only_decodes: self.endpoint.role() == Some("decode"),
        })
    }

    /// `None` if the engine has never reported its load, or the sample is stale.
    pub fn load(&self) -> Option<Arc<EngineLoad>> {
        let stale_after = self.shared.settings.stale_after;
        let load = self.last_load();
        load.filter(|load| load.sampled_at.elapsed() <= stale_after)
    }

    /// The last sample, however old.
    pub fn last_load(&self) -> Option<Arc<EngineLoad>> {
        self.load.load_full()
    }

    /// Whether the engine is so new that its first scrape has not ended.
    pub fn is_pending(&self) -> bool {
        self.load.load().is_none() && self.scrape_failures.load(Relaxed) == 0
    }

    /// Takes a sample of the engine's metrics. `is_own`: the engine has answered this picker.
    pub(crate) fn take_sample(&self, sample: EngineLoad, is_own: bool) {
        let before = self.last_load();
        let was_refused = std::mem::take(&mut self.facts.lock().was_refused);
        let before = before.as_deref();
        let has_restarted = before.is_some_and(|old| sample.follows_restart(old, was_refused));
        let has_worked = before.is_some_and(|old| sample.shows_work_since(old));
        let is_same = before.is_some_and(|old| sample.rank_numbers().eq(old.rank_numbers()));
        self.load.store(Some(Arc::new(sample.after(before))));
        self.scrape_failures.store(0, Relaxed);
        if has_restarted {
            self.restarted();
        } else if !is_same {
            *self.numbering.lock() = Numbering::default();
            self.facts.lock().identified_at = None;
            self.shared.describe();
        }
        self.observe(|health, now| health.sampled(has_worked, is_own, now));
    }

    /// The engine answers again after its port was closed, and no metrics tell whether it is another
    /// process.
    pub(crate) fn replaced(&self) {
        self.load.store(None);
        self.restarted();
    }

    fn restarted(&self) {
        let mut facts = self.facts.lock();
        (facts.run, facts.identified_at) = (facts.run + 1, None);
        drop(facts);
        tracing::info!(endpoint = self.endpoint.name, "the engine has restarted");
        *self.numbering.lock() = Numbering::default();
        self.observe(Health::restarted);
        self.shared.describe();
        self.check_soon();
    }

    /// Applies an observation, judges the engine, and logs a change of its state.
    pub(crate) fn observe<T>(&self, observe: impl FnOnce(&mut Health, Instant) -> T) -> T {
        // A peer's mean load does not show whether one request is being worked on.
        let sample = self.load().filter(|_| self.peer.is_none());
        let activity = sample.as_ref().map(|sample| Activity {
            running: sample.load.running,
            waiting: sample.load.waiting,
            counts_tokens: sample.counts_tokens,
        });
        let mut locked = self.health.lock();
        let (health, last) = &mut *locked;
        let now = Instant::now();
        health.activity = activity;
        health.sleeps = sample.is_some_and(|sample| sample.sleeps);
        if self.has_worked.swap(false, Relaxed) {
            health.worked(now);
        }
        let observed = observe(health, now);
        let (cause, standing) = health.judge(&self.shared.peers(), now);
        let has_moved = self.standing.swap(standing as u8, Relaxed) != standing as u8;
        let is_half_open = matches!(cause, Some(Cause::RequestsFail | Cause::NoProgress));
        if self.is_half_open.swap(is_half_open, Relaxed) != is_half_open || has_moved {
            self.shared.next_generation();
        }
        self.has_trouble.store(health.has_trouble(), Relaxed);
        let before = std::mem::replace(last, cause);
        drop(locked);
        if before != cause {
            self.log(before, cause);
        }
        observed
    }

    fn log(&self, before: Option<Cause>, cause: Option<Cause>) {
        let (endpoint, address) = (self.endpoint.name.as_str(), self.id.address);
        match cause.map(Cause::explain) {
            Some(why) => {
                let (state, cause, advice) = (why.state.as_str(), why.seen, why.advice);
                tracing::warn!(endpoint, %address, cause, advice, "the engine is {state}");
            }
            None if before == Some(Cause::NotAsked) => {}
            None => tracing::info!(endpoint, %address, "the engine is up"),
        }
    }

    /// The number by which a request names `rank`, of which `first` is the engine's lowest. `None`
    /// if the engine refuses such requests.
    pub fn rank_number(&self, rank: u32, first: u32) -> Option<u32> {
        let numbering = self.numbering.lock();
        let is_refused = |at: Instant| at.elapsed() < RANKS_REFUSED_FOR;
        match numbering.is_global {
            _ if numbering.refused_at.is_some_and(is_refused) => None,
            true => Some(rank),
            false => rank.checked_sub(first),
        }
    }

    /// Whether the engine has served a request that named a rank.
    pub fn accepts_ranks(&self) -> bool {
        self.numbering.lock().is_proven
    }

    pub fn rank_accepted(&self) {
        self.numbering.lock().is_proven = true;
    }

    /// The engine has refused a request because it named a rank. Requests that were sent with an
    /// older numbering change nothing.
    pub fn rank_refused(&self, sent_at: Instant) {
        let first = self.last_load().and_then(|load| load.rank_numbers().next());
        let mut numbering = self.numbering.lock();
        if numbering.changed_at.is_some_and(|at| at > sent_at) {
            return;
        }
        let is_global = !numbering.is_global && first != Some(0);
        *numbering = Numbering {
            is_global,
            is_proven: false,
            changed_at: Some(Instant::now()),
            refused_at: (!is_global).then(Instant::now),
        };
        drop(numbering);
        let next = match is_global {
            true => "ranks are named by their global numbers",
            false => "no rank is named for a minute",
        };
        let endpoint = self.endpoint.name.as_str();
        tracing::warn!(
            endpoint,
            "the engine has refused x-data-parallel-rank: {next}"
        );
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
