//! The interface that every source of pool views has.

use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::manifest::ManifestErrors;
use crate::view::PoolView;

/// A running source of [`PoolView`]s. Dropping it stops the source; the last
/// view stays readable.
#[derive(Debug)]
pub struct Discovery {
    pub(crate) views: watch::Receiver<Arc<PoolView>>,
    pub(crate) status: watch::Receiver<Arc<SourceStatus>>,
    /// The source's tasks, aborted on drop.
    pub(crate) tasks: JoinSet<()>,
}

impl Discovery {
    /// A pool that never changes by itself.
    #[must_use]
    pub fn fixed(view: PoolView) -> Self {
        PoolViewSender::new(view).discovery()
    }

    /// The current pool. A view is replaced as a whole, and only by a different one.
    #[must_use]
    pub fn views(&self) -> watch::Receiver<Arc<PoolView>> {
        self.views.clone()
    }

    #[must_use]
    pub fn status(&self) -> watch::Receiver<Arc<SourceStatus>> {
        self.status.clone()
    }
}

/// The [`SourceError::what`] of an InferencePool that does not exist.
pub(crate) const INFERENCE_POOL: &str = "inferencepools";

/// The health of a source.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SourceStatus {
    /// Everything has been read at least once.
    pub synced: bool,
    /// Set while the source is unreadable, so the endpoints may have changed unnoticed. The last
    /// view stays in use.
    pub stale: Option<SourceError>,
    /// The current errors of the manifests, including files that keep changing. The last valid
    /// manifests stay in use.
    pub last_error: Option<Arc<ManifestErrors>>,
    /// Problems that do not make the endpoints stale, such as unreadable kinds and missing files.
    pub errors: Vec<SourceError>,
    /// The number of published views.
    pub applied: u64,
    /// The number of changes refused for errors.
    pub refused: u64,
}

/// An ongoing problem of a source.
#[derive(Debug, Clone, PartialEq)]
pub struct SourceError {
    /// A kind of objects, or `files`.
    pub what: String,
    /// The cause, and how to fix it.
    pub reason: String,
    pub since: Instant,
}

impl SourceError {
    pub(crate) fn new(what: impl Into<String>, reason: impl Into<String>) -> Self {
        Self {
            what: what.into(),
            reason: reason.into(),
            since: Instant::now(),
        }
    }
}

impl SourceStatus {
    /// Whether engines may run that the source does not list.
    pub(crate) fn hides_endpoints(&self) -> bool {
        self.stale.is_some() || self.errors.iter().any(|error| error.what == INFERENCE_POOL)
    }

    /// Everything that is wrong, one line each.
    pub(crate) fn problems(&self) -> Vec<String> {
        let in_manifests = self.last_error.iter().flat_map(|error| error.listed());
        let errors = self.stale.iter().chain(&self.errors);
        errors
            .map(|error| format!("{}: {}", error.what, error.reason))
            .chain(in_manifests.map(ToString::to_string))
            .collect()
    }
}

/// The source's end of a [`Discovery`].
pub(crate) struct PoolViewSender {
    views: watch::Sender<Arc<PoolView>>,
    status: watch::Sender<Arc<SourceStatus>>,
}

impl PoolViewSender {
    pub(crate) fn new(view: PoolView) -> Self {
        let status = SourceStatus {
            synced: view.synced,
            applied: u64::from(view.synced),
            ..SourceStatus::default()
        };
        Self {
            views: watch::Sender::new(Arc::new(view)),
            status: watch::Sender::new(Arc::new(status)),
        }
    }

    /// The readers' end, without a task yet.
    pub(crate) fn discovery(&self) -> Discovery {
        Discovery {
            views: self.views.subscribe(),
            status: self.status.subscribe(),
            tasks: JoinSet::new(),
        }
    }

    /// Publishes a view if it differs from the last.
    pub(crate) fn view(&self, view: PoolView) {
        let synced = view.synced;
        let changed = replace(&self.views, view);
        self.status(|status| {
            status.synced = synced;
            if changed {
                status.applied = status.applied.saturating_add(1);
            }
        });
    }

    /// Changes the status. Receivers are notified only if it differs.
    pub(crate) fn status(&self, change: impl FnOnce(&mut SourceStatus)) {
        let mut status = SourceStatus::clone(&self.status.borrow());
        change(&mut status);
        replace(&self.status, status);
    }
}

/// Publishes a value if it differs from the last, and returns whether it did.
pub(crate) fn replace<T: PartialEq>(values: &watch::Sender<Arc<T>>, value: T) -> bool {
    values.send_if_modified(|last| {
        let differs = **last != value;
        if differs {
            *last = Arc::new(value);
        }
        differs
    })
}
