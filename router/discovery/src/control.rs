//! Endpoints that are added, drained and removed while requests are routed.
//!
//! ```text
//!  manifests, Kubernetes ───────────▶┐
//!  operators; names are looked up ──▶├─▶ one PoolView, without drained endpoints
//!  engines that publish events ─────▶┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::StreamExt;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::endpoint::{EndpointError, NamedEndpoint, PoolEndpoint, Resolver};
use crate::source::{Discovery, SourceStatus, replace};
use crate::view::PoolView;

/// How often host names are looked up again.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// Names that are looked up at the same time.
const LOOKUPS: usize = 32;
/// Endpoints that operators may add, and that engines may announce.
const MOST_ENDPOINTS: usize = 10_000;
/// Endpoints that an error names.
const NAMED: usize = 20;

/// Changes which endpoints a pool has. Clones change the same pool.
#[derive(Clone)]
pub struct PoolControl {
    shared: Arc<SharedControl>,
}

/// An endpoint, whether it gets requests or not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedEndpoint {
    pub endpoint: Arc<PoolEndpoint>,
    pub listed_by: ListedBy,
    /// It gets no new requests.
    pub drained: bool,
}

/// Who says that an endpoint is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListedBy {
    /// Manifests or Kubernetes.
    Pool,
    /// A flag, the configuration, or a command.
    Operator,
    /// The engine itself, with its events.
    Engine,
}

impl ListedBy {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pool => "pool",
            Self::Operator => "operator",
            Self::Engine => "engine",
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
    #[error("{MOST_ENDPOINTS} endpoints are there; remove others first")]
    Full,
}

struct SharedControl {
    resolver: Arc<dyn Resolver>,
    state: Mutex<EndpointSources>,
    views: watch::Sender<Arc<PoolView>>,
    status: watch::Receiver<Arc<SourceStatus>>,
}

#[derive(Default)]
struct EndpointSources {
    /// As manifests or Kubernetes say.
    pool: Arc<PoolView>,
    /// By URL.
    named: BTreeMap<String, Named>,
    announced: BTreeMap<SocketAddr, Arc<PoolEndpoint>>,
    /// Names, addresses or URLs, as operators gave them.
    drained: BTreeSet<String>,
}

struct Named {
    endpoint: NamedEndpoint,
    /// What it led to when it was last looked up with success.
    found: Vec<Arc<PoolEndpoint>>,
    failure: Option<String>,
}

impl PoolControl {
    /// Adds `named` endpoints to a pool, and makes it changeable. Looks names up
    /// first, which takes a few seconds at most; those that lead nowhere yet are
    /// tried again.
    pub async fn start(
        pool: Discovery,
        named: Vec<NamedEndpoint>,
        resolver: Arc<dyn Resolver>,
    ) -> (Discovery, Self) {
        let mut views = pool.views();
        let view = Arc::clone(&views.borrow_and_update());
        let named = named.into_iter().map(|endpoint| {
            let named = Named {
                endpoint,
                found: Vec::new(),
                failure: None,
            };
            (named.endpoint.url().to_string(), named)
        });
        let shared = Arc::new(SharedControl {
            resolver,
            status: pool.status(),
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
            status: shared.status.clone(),
            tasks: JoinSet::new(),
        };
        let follower = Arc::clone(&shared);
        discovery.tasks.spawn(async move {
            while views.changed().await.is_ok() {
                let view = Arc::clone(&views.borrow_and_update());
                follower.change(|state| state.pool = view);
            }
            drop(pool);
        });
        let follower = Arc::clone(&shared);
        discovery.tasks.spawn(async move {
            loop {
                tokio::time::sleep(LOOKUP_INTERVAL).await;
                follower.look_up_names().await;
            }
        });
        (discovery, Self { shared })
    }

    /// Every endpoint, by address.
    #[must_use]
    pub fn list(&self) -> Vec<ListedEndpoint> {
        self.shared.state().list()
    }

    /// What keeps the pool from being known as it is; empty if all is well.
    #[must_use]
    pub fn troubles(&self) -> Vec<String> {
        let mut troubles = self.shared.status.borrow().complaints();
        for (url, named) in &self.shared.state().named {
            let failure = named.failure.iter();
            troubles.extend(failure.map(|error| format!("{url} cannot be looked up: {error}")));
        }
        troubles
    }

    /// Adds an endpoint, or lets one that is drained have requests again.
    pub async fn add(&self, wanted: &str) -> Result<Vec<ListedEndpoint>, PoolControlError> {
        let there = self.shared.change(|state| state.take_back(wanted));
        if !there.is_empty() {
            return Ok(there);
        }
        let endpoint: NamedEndpoint = wanted.parse()?;
        let found = endpoint.look_up(&*self.shared.resolver).await;
        let found = found.map_err(|error| PoolControlError::NoAddress {
            wanted: wanted.to_owned(),
            error,
        })?;
        let url = endpoint.url().to_string();
        self.shared.change(|state| {
            if state.named.len() >= MOST_ENDPOINTS {
                return Err(PoolControlError::Full);
            }
            let named = Named {
                endpoint,
                found,
                failure: None,
            };
            state.named.insert(url.clone(), named);
            Ok(state.take_back(&url))
        })
    }

    /// Sends an endpoint no new requests; those that it has go on.
    pub fn drain(&self, wanted: &str) -> Result<Vec<ListedEndpoint>, PoolControlError> {
        self.shared.change(|state| {
            if state.called(wanted).is_empty() {
                return Err(state.unknown(wanted));
            }
            state.drained.insert(wanted.to_owned());
            Ok(state.called(wanted))
        })
    }

    /// Removes an endpoint that an operator has added; the requests that it has go on.
    pub fn remove(&self, wanted: &str) -> Result<Vec<ListedEndpoint>, PoolControlError> {
        self.shared.change(|state| {
            let listed = state.called(wanted);
            let before = state.named.len();
            state
                .named
                .retain(|_, named| !named.endpoint.is_called(wanted));
            if state.named.len() < before {
                let is_left = |id: &String| listed.iter().any(|e| e.endpoint.is_called(id));
                state.drained.retain(|id| !is_left(id));
                return Ok(listed);
            }
            match listed.is_empty() {
                true => Err(state.unknown(wanted)),
                false => Err(PoolControlError::ListedElsewhere {
                    wanted: wanted.to_owned(),
                }),
            }
        })
    }

    /// The engines that publish events now, in place of those named before.
    pub fn announce(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        let engines = addresses.into_iter().take(MOST_ENDPOINTS).map(|address| {
            let endpoint = PoolEndpoint::new(address.to_string(), address);
            (endpoint.address, Arc::new(endpoint))
        });
        let engines = engines.collect();
        self.shared.change(|state| state.announced = engines);
    }
}

impl SharedControl {
    fn state(&self) -> MutexGuard<'_, EndpointSources> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the state, and publishes the view that follows from it.
    fn change<T>(&self, change: impl FnOnce(&mut EndpointSources) -> T) -> T {
        let mut state = self.state();
        let answer = change(&mut state);
        let view = state.view();
        let before = Arc::clone(&self.views.borrow());
        if replace(&self.views, view) {
            log_change(&before, &self.views.borrow());
        }
        answer
    }

    async fn look_up_names(&self) {
        let named: Vec<NamedEndpoint> = {
            let state = self.state();
            let named = state.named.values();
            named.map(|named| named.endpoint.clone()).collect()
        };
        let look_up = |endpoint: NamedEndpoint| async move {
            let found = endpoint.look_up(&*self.resolver).await;
            (endpoint.url().to_string(), found)
        };
        let looked_up = futures::stream::iter(named).map(look_up);
        let looked_up: Vec<_> = looked_up.buffer_unordered(LOOKUPS).collect().await;
        self.change(|state| {
            for (url, found) in looked_up {
                if let Some(named) = state.named.get_mut(&url) {
                    named.looked_up(found);
                }
            }
        });
    }
}

impl Named {
    fn looked_up(&mut self, found: io::Result<Vec<Arc<PoolEndpoint>>>) {
        match found {
            Ok(found) => {
                self.found = found;
                self.failure = None;
            }
            Err(error) => {
                let (error, url) = (error.to_string(), self.endpoint.url());
                if self.failure.as_ref() != Some(&error) {
                    let kept = self.found.len();
                    tracing::warn!(%url, error, kept, "the host cannot be looked up; what it led to last stays in use");
                }
                self.failure = Some(error);
            }
        }
    }
}

impl EndpointSources {
    /// The first source that lists an address names it.
    fn list(&self) -> Vec<ListedEndpoint> {
        let named = self.named.values().flat_map(|named| &named.found);
        let pool = self.pool.all_endpoints().map(|e| (e, ListedBy::Pool));
        let all = pool
            .chain(named.map(|e| (e, ListedBy::Operator)))
            .chain(self.announced.values().map(|e| (e, ListedBy::Engine)));
        let mut listed = BTreeMap::new();
        for (endpoint, listed_by) in all {
            listed
                .entry(endpoint.address)
                .or_insert_with(|| ListedEndpoint {
                    endpoint: Arc::clone(endpoint),
                    listed_by,
                    drained: self.drained.iter().any(|id| endpoint.is_called(id)),
                });
        }
        listed.into_values().collect()
    }

    fn view(&self) -> PoolView {
        let listed = self.list().into_iter().filter(|listed| !listed.drained);
        PoolView::clone(&self.pool).with_endpoints(listed.map(|listed| listed.endpoint))
    }

    fn called(&self, id: &str) -> Vec<ListedEndpoint> {
        let mut listed = self.list();
        listed.retain(|listed| listed.endpoint.is_called(id));
        listed
    }

    /// Ends the draining of the endpoints that are called so.
    fn take_back(&mut self, id: &str) -> Vec<ListedEndpoint> {
        let called = self.called(id);
        let is_called = |id: &String| called.iter().any(|e| e.endpoint.is_called(id));
        self.drained.retain(|id| !is_called(id));
        self.called(id)
    }

    fn unknown(&self, wanted: &str) -> PoolControlError {
        let names = self
            .list()
            .into_iter()
            .map(|listed| listed.endpoint.name.clone());
        let mut known: Vec<String> = names.take(NAMED + 1).collect();
        if known.len() > NAMED {
            known[NAMED] = "...".to_owned();
        }
        PoolControlError::Unknown {
            wanted: wanted.to_owned(),
            known: match known.is_empty() {
                true => "none".to_owned(),
                false => known.join(", "),
            },
        }
    }
}

/// One line for whoever wonders why an endpoint gets no requests.
fn log_change(before: &PoolView, after: &PoolView) {
    let addresses = |view: &PoolView| -> BTreeSet<SocketAddr> {
        view.endpoints.iter().map(|e| e.address).collect()
    };
    let (old, new) = (addresses(before), addresses(after));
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
