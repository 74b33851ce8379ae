//! Endpoints that are added, drained and removed while requests are routed.
//!
//! ```text
//!  manifests, Kubernetes ───────────▶┐
//!  operators; names are looked up ──▶├─▶ one PoolView, without drained endpoints
//!  engines that publish events ─────▶┘
//! ```

mod candidate_hosts;
mod candidates;
mod configured;
mod drain_target;
mod drains;
mod list_file;
mod named;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use common_engine::EngineScheme;
use common_server::dns::LOOKUP_INTERVAL;
use futures::StreamExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::candidate_hosts::CandidateDnsCache;
pub use self::candidates::UnknownCandidatePolicy;
pub use self::drain_target::DrainTarget;
use self::drains::Drains;
pub use self::drains::{DrainObservation, DrainedEnginePresence};
pub use self::list_file::{EndpointLists, ListError};
use self::named::OperatorAddedEndpoint;
use crate::endpoint::{EndpointError, PoolEndpoint, Resolver, UnresolvedEndpoint};
use crate::rewrites::Rewrites;
use crate::source::{Discovery, SourceStatus, replace};
use crate::view::PoolView;

/// Host names that are resolved concurrently.
const CONCURRENT_LOOKUPS: usize = 32;
/// The limit on endpoints that operators add, and separately on those that engines announce.
pub const ENDPOINTS_MAX: usize = 10_000;
/// The most endpoints that an error message lists.
const NAMES_IN_ERROR_MAX: usize = 20;

/// Changes which endpoints a pool has. Clones change the same pool.
#[derive(Clone)]
pub struct PoolControl {
    shared: Arc<SharedControl>,
}

/// An endpoint of the pool, drained or not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedEndpoint {
    pub endpoint: Arc<PoolEndpoint>,
    pub listed_by: ListedBy,
    /// A drained endpoint gets no new requests.
    pub drained: bool,
}

/// The source that lists an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListedBy {
    /// Manifests or Kubernetes.
    Pool,
    /// A flag, the configuration, or a command.
    Operator,
    /// The engine itself, with its events.
    Engine,
    /// A scheduler, as a candidate of `Pick`.
    Caller,
}

impl ListedBy {
    const ALL: [Self; 4] = [Self::Pool, Self::Operator, Self::Engine, Self::Caller];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pool => "pool",
            Self::Operator => "operator",
            Self::Engine => "engine",
            Self::Caller => "caller",
        }
    }
}

/// Why a pool is not changed.
#[derive(Debug, thiserror::Error)]
pub enum PoolControlError {
    #[error("there is no endpoint {wanted:?}; there are: {known}")]
    Unknown { wanted: String, known: String },
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error("{wanted:?} leads to no address: {error}")]
    NoAddress { wanted: String, error: io::Error },
    #[error(
        "{wanted:?} is listed by manifests, Kubernetes, a host name or the engine itself: drain \
         it here, or remove it there"
    )]
    ListedElsewhere { wanted: String },
    #[error("{ENDPOINTS_MAX} endpoints are there; remove others first")]
    Full,
}

struct SharedControl {
    resolver: Arc<dyn Resolver>,
    candidate_hosts: CandidateDnsCache,
    state: Mutex<EndpointSources>,
    views: watch::Sender<Arc<PoolView>>,
    source_status: watch::Receiver<Arc<SourceStatus>>,
    /// The source's status, which also counts as stale while the resolver fails.
    status: watch::Sender<Arc<SourceStatus>>,
}

#[derive(Default)]
struct EndpointSources {
    /// The pool from manifests or Kubernetes.
    pool: Arc<PoolView>,
    /// The endpoints that operators added, by URL.
    named: BTreeMap<String, OperatorAddedEndpoint>,
    /// What the settings name, and the URLs that files of endpoints name. An entry of `named` stays while
    /// either has it.
    configured: BTreeMap<String, UnresolvedEndpoint>,
    in_lists: BTreeSet<String>,
    announced: BTreeMap<SocketAddr, Arc<PoolEndpoint>>,
    /// Of `pool` and `announced`, whose sources know only addresses.
    scheme: EngineScheme,
    drains: Drains,
    rewrites: Rewrites,
}

impl PoolControl {
    /// Adds the `named` endpoints to a pool and makes the pool changeable. Resolves host names
    /// first, which takes a few seconds at most. Failed lookups are retried in the background.
    pub fn start(
        pool: Discovery,
        named: Vec<UnresolvedEndpoint>,
        resolver: Arc<dyn Resolver>,
    ) -> BoxFuture<'static, (Discovery, Self)> {
        Box::pin(async move {
            let mut views = pool.views();
            let view = Arc::clone(&views.borrow_and_update());
            let named = named.into_iter().map(|endpoint| {
                let url = endpoint.url().to_string();
                (url, OperatorAddedEndpoint::new(endpoint, Vec::new()))
            });
            let shared = Arc::new(SharedControl {
                candidate_hosts: CandidateDnsCache::new(Arc::clone(&resolver)),
                resolver,
                source_status: pool.status(),
                status: watch::Sender::default(),
                views: watch::Sender::new(Arc::clone(&view)),
                state: Mutex::new(EndpointSources {
                    pool: view,
                    named: named.collect(),
                    ..EndpointSources::default()
                }),
            });
            shared.look_up_names().await;

            let mut discovery = Discovery {
                views: shared.views.subscribe(),
                status: shared.status.subscribe(),
                tasks: JoinSet::new(),
            };
            let tasks = &mut discovery.tasks;
            tasks.spawn(Arc::clone(&shared).follow_views(pool, views));
            tasks.spawn(Arc::clone(&shared).follow_names());
            tasks.spawn(Arc::clone(&shared).follow_status());
            (discovery, Self { shared })
        })
    }

    /// Every endpoint, sorted by address.
    #[must_use]
    pub fn list(&self) -> Vec<ListedEndpoint> {
        self.shared.state().list()
    }

    /// The endpoints whose name, address or URL is `id`.
    #[must_use]
    pub fn matching(&self, id: &str) -> Vec<ListedEndpoint> {
        self.shared.state().matching(id)
    }

    #[must_use]
    pub fn view(&self) -> Arc<PoolView> {
        Arc::clone(&self.shared.views.borrow())
    }

    #[must_use]
    pub fn views(&self) -> watch::Receiver<Arc<PoolView>> {
        self.shared.views.subscribe()
    }

    /// The problems of the source and of host name lookups, one line each.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.shared.source_status.borrow().problems();
        for (url, named) in &self.shared.state().named {
            if let Some(failure) = &named.failure {
                problems.push(format!("{url} cannot be looked up: {}", failure.reason));
            }
        }
        problems
    }

    /// Whether the pool may have engines that it does not list: a source has not been read yet or cannot
    /// be read now, or a host name has never had an address.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        let state = self.shared.state();
        let is_synced = state.pool.synced && state.pool.pools.iter().all(|pool| pool.synced);
        let has_unknown_host = state.named.values().any(|named| !named.was_found);

        !is_synced || has_unknown_host || self.shared.status.borrow().hides_endpoints()
    }

    /// Adds an endpoint, or ends this picker's drain of it. Returns none for a drained pod that is not ready.
    pub async fn add(&self, wanted: &str) -> Result<Vec<ListedEndpoint>, PoolControlError> {
        let existing = self.shared.change(|state| state.keep(wanted));
        if !existing.is_empty() || self.shared.change(|state| state.undrain_unready(wanted)) {
            return Ok(existing);
        }

        let endpoint: UnresolvedEndpoint = wanted.parse()?;
        let found = endpoint.look_up(&*self.shared.resolver).await;
        let found = found.map_err(|error| PoolControlError::NoAddress {
            wanted: wanted.to_owned(),
            error,
        })?;

        let url = endpoint.url().to_string();
        self.shared.change(|state| {
            if state.named.len() >= ENDPOINTS_MAX {
                return Err(PoolControlError::Full);
            }
            let named = OperatorAddedEndpoint::new(endpoint, found);
            state.named.insert(url.clone(), named);
            Ok(state.undrain(&url))
        })
    }

    /// Stops this picker sending new requests to an endpoint, until it is added again or leaves the pool.
    /// In-flight requests continue.
    pub fn drain(&self, wanted: &str) -> Result<Vec<ListedEndpoint>, PoolControlError> {
        self.shared.change(|state| state.drain(wanted))
    }

    /// Removes an endpoint that an operator added. In-flight requests continue.
    pub fn remove(&self, wanted: &str) -> Result<Vec<ListedEndpoint>, PoolControlError> {
        self.shared.change(|state| state.remove(wanted))
    }

    /// Replaces the rewrites of the configuration.
    pub fn set_rewrites(&self, rewrites: &Rewrites) {
        self.shared
            .change(|state| state.rewrites = rewrites.clone());
    }

    /// Sets the scheme of discovered and announced engines, once, before the pool is used. An operator's
    /// endpoint keeps its own.
    pub fn set_scheme(&self, scheme: EngineScheme) {
        self.shared.change(|state| state.scheme = scheme);
    }

    /// Replaces the set of engines that publish events.
    pub fn announce(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        let engines = addresses.into_iter().take(ENDPOINTS_MAX).map(|address| {
            let endpoint = PoolEndpoint::new(address.to_string(), address);
            (endpoint.address, Arc::new(endpoint))
        });
        let engines = engines.collect();
        self.shared.change(|state| state.announced = engines);
    }
}

impl SharedControl {
    /// Owns `pool`, whose tasks end when it is dropped.
    async fn follow_views(
        self: Arc<Self>,
        pool: Discovery,
        mut views: watch::Receiver<Arc<PoolView>>,
    ) {
        while views.changed().await.is_ok() {
            let view = Arc::clone(&views.borrow_and_update());
            self.change(|state| state.pool = view);
        }
        drop(pool);
    }

    async fn follow_names(self: Arc<Self>) {
        loop {
            tokio::time::sleep(LOOKUP_INTERVAL).await;
            self.look_up_names().await;
        }
    }

    async fn follow_status(self: Arc<Self>) {
        let mut status = self.source_status.clone();
        while status.changed().await.is_ok() {
            self.publish_status(&self.state());
        }
    }

    fn state(&self) -> MutexGuard<'_, EndpointSources> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state, and publishes the view that follows from it.
    fn change<T>(&self, change: impl FnOnce(&mut EndpointSources) -> T) -> T {
        let mut state = self.state();
        let answer = change(&mut state);
        state.apply_scheme();

        let view = state.view();
        let before = Arc::clone(&self.views.borrow());
        if replace(&self.views, view) {
            log_change(&before, &self.views.borrow());
        }
        self.publish_status(&state);
        answer
    }

    fn publish_status(&self, state: &EndpointSources) {
        let mut status = SourceStatus::clone(&self.source_status.borrow());
        if status.stale.is_none()
            && let Some(failing) = state.named.values().find(|named| named.is_stale)
        {
            status.stale.clone_from(&failing.failure);
        }
        replace(&self.status, status);
    }

    async fn look_up_names(&self) {
        let named: Vec<UnresolvedEndpoint> = {
            let state = self.state();
            state
                .named
                .values()
                .map(|entry| entry.endpoint.clone())
                .collect()
        };

        let lookups = self.look_up(named).await;

        self.change(|state| {
            state.end_leases();
            for (endpoint, found) in lookups {
                if let Some(named) = state.named.get_mut(&endpoint.url().to_string())
                    && named.endpoint == endpoint
                {
                    named.record_lookup(found);
                }
            }
        });
    }

    async fn look_up(
        &self,
        named: Vec<UnresolvedEndpoint>,
    ) -> Vec<(UnresolvedEndpoint, io::Result<Vec<Arc<PoolEndpoint>>>)> {
        let look_up = |endpoint: UnresolvedEndpoint| async move {
            let found = endpoint.look_up(&*self.resolver).await;
            (endpoint, found)
        };
        futures::stream::iter(named)
            .map(look_up)
            .buffer_unordered(CONCURRENT_LOOKUPS)
            .collect()
            .await
    }
}

impl EndpointSources {
    /// Every endpoint, sorted by address. If several sources list an address, the first wins: pool,
    /// operator, engine. Only operators can list several engines at one address, under different URLs.
    fn list(&self) -> Vec<ListedEndpoint> {
        let pool = self
            .pool
            .all_endpoints()
            .chain(&self.pool.drained)
            .map(|endpoint| (endpoint, ListedBy::Pool));
        let named = self.named.values().flat_map(OperatorAddedEndpoint::listed);
        let announced = self
            .announced
            .values()
            .map(|endpoint| (endpoint, ListedBy::Engine));

        let mut by_address = BTreeMap::<_, Vec<ListedEndpoint>>::new();
        for (endpoint, listed_by) in pool.chain(named).chain(announced) {
            let is_other_engine = |known: &ListedEndpoint| {
                listed_by == ListedBy::Operator
                    && known.listed_by == ListedBy::Operator
                    && known.endpoint.is_other_engine_than(endpoint)
            };
            let at_address = by_address.entry(endpoint.address).or_default();
            if !at_address.iter().all(is_other_engine) {
                continue;
            }

            let mut listed = ListedEndpoint {
                endpoint: Arc::clone(endpoint),
                listed_by,
                drained: false,
            };
            listed.drained = endpoint.is_terminating || self.drains.covers(&listed);
            at_address.push(listed);
        }
        by_address.into_values().flatten().collect()
    }

    fn apply_scheme(&mut self) {
        if self.scheme == EngineScheme::Http {
            return;
        }

        let pool = Arc::make_mut(&mut self.pool);
        let lists = [
            &mut pool.endpoints,
            &mut pool.prefill_endpoints,
            &mut pool.drained,
            &mut pool.unready,
        ];
        let discovered = lists
            .into_iter()
            .flatten()
            .chain(self.announced.values_mut());
        for endpoint in discovered.filter(|endpoint| !endpoint.url.is_https()) {
            Arc::make_mut(endpoint).url.scheme = self.scheme.into();
        }
    }

    /// Also forgets the drains of endpoints that have left the pool.
    fn view(&mut self) -> PoolView {
        let all = self.list();
        self.forget_drains(&all);

        let (drained, open): (Vec<_>, _) = all.into_iter().partition(|listed| listed.drained);
        let mut view = PoolView {
            drained: drained.into_iter().map(|listed| listed.endpoint).collect(),
            unready: Vec::new(),
            ..PoolView::clone(&self.pool)
        };
        self.rewrites.apply_to(&mut view);
        view.with_endpoints(open.into_iter().map(|listed| listed.endpoint))
    }

    fn matching(&self, id: &str) -> Vec<ListedEndpoint> {
        let mut listed = self.list();
        listed.retain(|listed| listed.endpoint.matches_id(id));
        listed
    }

    /// Drains the endpoints that match `id`, and returns them.
    fn drain(&mut self, id: &str) -> Result<Vec<ListedEndpoint>, PoolControlError> {
        let matching = self.matching(id);
        if matching.is_empty() {
            return Err(self.unknown(id));
        }

        for listed in &matching {
            self.drains.begin(listed, id);
        }
        Ok(self.matching(id))
    }

    /// Puts the endpoints that match `id` back into service, and returns them.
    fn undrain(&mut self, id: &str) -> Vec<ListedEndpoint> {
        for listed in self.matching(id) {
            self.drains.end(&listed);
        }
        self.matching(id)
    }

    /// Removes the operators' entries that match `id`, and returns their endpoints.
    fn remove(&mut self, id: &str) -> Result<Vec<ListedEndpoint>, PoolControlError> {
        let matching = self.matching(id);
        let entries_before = self.named.len();
        self.named.retain(|_, named| !named.endpoint.matches_id(id));

        if self.named.len() < entries_before {
            for removed in &matching {
                self.drains.end(removed);
            }
            Ok(matching)
        } else if matching.is_empty() {
            Err(self.unknown(id))
        } else {
            let wanted = id.to_owned();
            Err(PoolControlError::ListedElsewhere { wanted })
        }
    }

    fn unknown(&self, wanted: &str) -> PoolControlError {
        let all = self.list();
        let shown = all.iter().take(NAMES_IN_ERROR_MAX);
        let mut names: Vec<_> = shown.map(|listed| listed.endpoint.name.as_str()).collect();
        if all.is_empty() {
            names.push("none");
        } else if all.len() > NAMES_IN_ERROR_MAX {
            names.push("...");
        }

        PoolControlError::Unknown {
            wanted: wanted.to_owned(),
            known: names.join(", "),
        }
    }
}

/// Logs a summary, which helps to find out why an endpoint gets no requests.
fn log_change(before: &PoolView, after: &PoolView) {
    let addresses = |view: &PoolView| -> BTreeSet<SocketAddr> {
        view.endpoints
            .iter()
            .map(|endpoint| endpoint.address)
            .collect()
    };
    let old = addresses(before);
    let new = addresses(after);

    tracing::info!(
        pool = after.pool,
        synced = after.synced,
        endpoints = new.len(),
        added = new.difference(&old).count(),
        removed = old.difference(&new).count(),
        strategy_changed = before.strategy != after.strategy,
        models = after.models.len(),
        "pool changed"
    );
}
