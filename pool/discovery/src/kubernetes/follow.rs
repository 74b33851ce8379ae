//! Lists and watches the objects of one kind, and sends their changes to the driver.
//!
//! ```text
//!  list ──ok──▶ Listed ──▶ watch ──ok──▶ Connected ──▶ Applied, Deleted, ...
//!   ▲ 404: Absent            │  the watch ends: watch again from the last version
//!   └── 404, 410, error event ┘  an error: Lost, a pause, then watch again
//! ```
//!
//! The watcher of `kube-runtime` 5.3 does the same, but it does not report when a lost connection is
//! restored. That is needed to know whether the endpoints are up to date.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use common_server::backoff::Backoff;
use futures::TryStreamExt;
use kube::Api;
use kube::api::{ListParams, WatchEvent, WatchParams};
use kube::core::DynamicObject;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::KubernetesSettings;
use crate::manifest::{
    Kind, ManifestError, ManifestOrigin, ParsedDocument, PoolGroup, Resource, ResourceName,
    read_object,
};

const PAGE_SIZE: u32 = 500;
/// The most objects of one kind.
const OBJECTS_MAX: usize = 20_000;
/// A watch may end this much later than it was asked to.
const WATCH_MARGIN: Duration = Duration::from_secs(5);
/// A watch that ends sooner than this is followed by a backoff.
const SHORT_WATCH: Duration = Duration::from_secs(1);
/// API server errors are truncated to this length.
const ERROR_CHARS_MAX: usize = 300;
/// The most unknown fields that are logged.
const UNKNOWN_FIELDS_MAX: usize = 100;
/// The most other pools that are listed when the followed one is missing.
const OTHER_POOLS_MAX: u32 = 20;
/// The longest backoff divided by the first.
const BACKOFF_RATIO: u32 = 50;

/// A change to the objects of one kind that concern the pool.
#[derive(Debug)]
pub(super) enum ResourceChange {
    /// The complete list.
    Listed(Vec<WatchedObject>),
    /// The names of other pools, sent if the followed one is missing.
    OtherPools(Vec<String>),
    /// Added or modified.
    Applied(Box<WatchedObject>),
    /// Gone, no longer selected, or about another pool.
    Deleted(String),
    /// The watch is established, and resumes after the last change.
    Connected,
    /// The API server does not know the kind.
    Absent,
    /// Authentication or authorization failed.
    Forbidden(String),
    /// Any other failure.
    Lost(String),
}

#[derive(Debug)]
pub(super) struct WatchedObject {
    pub(super) name: String,
    pub(super) read: Result<Resource, Vec<ManifestError>>,
}

/// Why a list or a watch failed.
pub(super) enum WatchFailure {
    /// 404: the API server does not know the kind.
    Absent,
    /// 410: the resource version is too old to watch from.
    Gone,
    Forbidden(String),
    Other(String),
}

pub(super) struct ResourceWatcher {
    pub(super) api: Api<DynamicObject>,
    pub(super) kind: Kind,
    pub(super) pool: ResourceName,
    /// The label selector.
    pub(super) labels: Option<String>,
    pub(super) settings: KubernetesSettings,
    /// Each change carries the follower's `number`.
    pub(super) changes: mpsc::Sender<(u64, Kind, ResourceChange)>,
    pub(super) number: u64,
    pub(super) progress: WatchProgress,
    /// The unknown fields that have been logged.
    pub(super) unknown_fields: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct WatchProgress {
    /// The resource version at which the watch resumes. `None` means that a list is needed first.
    version: Option<String>,
    /// Consecutive failures.
    failures: u32,
    unknown_since: Option<Instant>,
    /// The kind has been listed.
    known: bool,
}

impl ResourceWatcher {
    /// Runs until it is dropped.
    pub(super) async fn run(mut self) {
        loop {
            let done = match self.progress.version.clone() {
                None => self.list().await,
                Some(version) => self.watch(&version).await,
            };
            if let Err(fault) = done {
                self.report(fault).await;
            }
        }
    }

    async fn send(&self, change: ResourceChange) {
        // The driver ends its followers before it stops reading.
        let _ = self.changes.send((self.number, self.kind, change)).await;
    }

    /// Tells the driver of a failure, and waits until the next attempt is due.
    async fn report(&mut self, fault: WatchFailure) {
        let fault = match fault {
            WatchFailure::Forbidden(reason) if self.forbidden_means_absent(&reason).await => {
                WatchFailure::Absent
            }
            fault => fault,
        };

        match fault {
            WatchFailure::Gone => {
                tracing::debug!(kind = %self.kind, "the watch is too old; listing anew");
                self.progress.version = None;
            }
            WatchFailure::Absent => {
                self.progress.version = None;
                let since = *self.progress.unknown_since.get_or_insert_with(Instant::now);
                let retry_interval = self.settings.absent_retry;
                // An API server that is just starting may not know it yet.
                if !self.progress.known || since.elapsed() >= retry_interval {
                    self.send(ResourceChange::Absent).await;
                    return sleep(retry_interval).await;
                }
                let reason = "the API server does not know this kind any more";
                self.send(ResourceChange::Lost(reason.to_owned())).await;
            }
            WatchFailure::Forbidden(reason) => {
                self.send(ResourceChange::Forbidden(reason)).await;
                if !self.kind.decides_endpoints() && !self.progress.known {
                    return sleep(self.settings.absent_retry).await;
                }
            }
            WatchFailure::Other(reason) => self.send(ResourceChange::Lost(reason)).await,
        }
        self.back_off().await;
    }

    async fn forbidden_means_absent(&self, reason: &str) -> bool {
        // The RBAC roles of current pickers do not grant the superseded kinds.
        if self.is_dispensable() {
            if self.progress.unknown_since.is_none() {
                tracing::info!(kind = %self.kind, reason, "not granted; counts as not installed");
            }
            return true;
        }

        // Rights are checked first, so a kind that is not installed is forbidden too.
        !self.progress.known && self.is_not_installed().await
    }

    /// Whether the kind is superseded, has never been listed and was not explicitly configured.
    fn is_dispensable(&self) -> bool {
        let wanted = self.settings.pool_group == Some(PoolGroup::Experimental);
        self.kind.is_superseded() && !wanted && !self.progress.known
    }

    /// Asks for the kinds of the API group, which every service account may list.
    async fn is_not_installed(&self) -> bool {
        if matches!(self.kind, Kind::Pod | Kind::GroupPod) {
            return false;
        }

        let client = self.api.clone().into_client();
        let kinds = client.list_api_group_resources(self.kind.api_version());
        match with_timeout(self.settings.answer_timeout, kinds).await {
            Ok(group) => group
                .resources
                .iter()
                .all(|resource| resource.name != self.kind.plural()),
            Err(fault) => matches!(fault, WatchFailure::Absent),
        }
    }

    async fn back_off(&mut self) {
        let max = self.settings.longest_pause;
        let min = max / BACKOFF_RATIO;
        self.progress.failures = self.progress.failures.saturating_add(1);
        sleep(Backoff { min, max }.delay(self.progress.failures)).await;
    }

    /// The field selector: for pools, only the followed one.
    fn field_selector(&self) -> Option<String> {
        matches!(self.kind, Kind::Pool(_)).then(|| format!("metadata.name={}", self.pool.name))
    }

    async fn list(&mut self) -> Result<(), WatchFailure> {
        let (objects, version) = self.list_pages().await?;
        if version.is_empty() {
            return Err(WatchFailure::Other(
                "the list has no resourceVersion".to_owned(),
            ));
        }
        self.progress = WatchProgress {
            version: Some(version),
            failures: self.progress.failures,
            unknown_since: None,
            known: true,
        };

        if objects.is_empty() && matches!(self.kind, Kind::Pool(_)) {
            let others = self.other_pools().await;
            self.send(ResourceChange::OtherPools(others)).await;
        }
        self.send(ResourceChange::Listed(objects)).await;
        Ok(())
    }

    /// The objects that concern the pool, and the resource version of the list.
    async fn list_pages(&mut self) -> Result<(Vec<WatchedObject>, String), WatchFailure> {
        let mut params = ListParams {
            label_selector: self.labels.clone(),
            field_selector: self.field_selector(),
            limit: Some(PAGE_SIZE),
            ..ListParams::default()
        };
        let mut objects = Vec::new();
        let mut count = 0;
        loop {
            let page = with_timeout(self.settings.answer_timeout, self.api.list(&params)).await?;
            count += page.items.len();
            if count > OBJECTS_MAX {
                let reason = format!("more than {OBJECTS_MAX} objects; accepted: fewer");
                return Err(WatchFailure::Other(reason));
            }
            for object in &page.items {
                objects.extend(self.read(object));
            }

            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok((objects, page.metadata.resource_version.unwrap_or_default()));
            }
        }
    }

    /// The names of the namespace's pools, for an error message. Empty if listing fails.
    async fn other_pools(&self) -> Vec<String> {
        let params = ListParams::default().limit(OTHER_POOLS_MAX);
        let listed = with_timeout(self.settings.answer_timeout, self.api.list(&params)).await;
        let pools = listed.map(|list| list.items).unwrap_or_default();
        let names = pools.into_iter().filter_map(|pool| pool.metadata.name);
        names.collect()
    }

    /// Watches from a version on, until the watch ends.
    async fn watch(&mut self, version: &str) -> Result<(), WatchFailure> {
        let begun = Instant::now();
        let params = WatchParams {
            label_selector: self.labels.clone(),
            field_selector: self.field_selector(),
            timeout: u32::try_from(self.settings.watch_timeout.as_secs().max(1)).ok(),
            ..WatchParams::default()
        };
        let api = self.api.clone();
        let starting = api.watch(&params, version);
        let mut events = pin!(with_timeout(self.settings.answer_timeout, starting).await?);
        self.send(ResourceChange::Connected).await;

        // The server ends the watch after its timeout. Longer silence means a dead connection.
        let longest_silence = self.settings.watch_timeout + WATCH_MARGIN;
        while let Ok(next) = timeout(longest_silence, events.try_next()).await {
            let Some(event) = next.map_err(|error| fault(&error))? else {
                break;
            };
            self.on_event(event).await?;
        }

        if begun.elapsed() < SHORT_WATCH {
            self.back_off().await;
        } else {
            self.progress.failures = 0;
        }
        Ok(())
    }

    async fn on_event(&mut self, event: WatchEvent<DynamicObject>) -> Result<(), WatchFailure> {
        let (object, exists) = match event {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => (object, true),
            WatchEvent::Deleted(object) => (object, false),
            WatchEvent::Bookmark(bookmark) => {
                self.progress.version = Some(bookmark.metadata.resource_version);
                return Ok(());
            }
            WatchEvent::Error(status) => {
                self.progress.version = None;
                return Err(fault(&kube::Error::Api(status)));
            }
        };

        if let Some(version) = &object.metadata.resource_version {
            self.progress.version = Some(version.clone());
        }
        self.progress.failures = 0;

        let change = match self.read(&object) {
            Some(read) if exists => ResourceChange::Applied(Box::new(read)),
            _ => ResourceChange::Deleted(object.metadata.name.unwrap_or_default()),
        };
        self.send(change).await;
        Ok(())
    }

    /// `None` for an object of another pool. That pool's pickers report its errors.
    fn read(&mut self, object: &DynamicObject) -> Option<WatchedObject> {
        let name = object.metadata.name.clone().unwrap_or_default();
        let pool = match self.kind {
            Kind::Pool(_) => Some(name.as_str()),
            _ => object
                .data
                .pointer("/spec/poolRef/name")
                .and_then(|name| name.as_str()),
        };
        if pool.is_some_and(|pool| pool != self.pool.name) {
            return None;
        }

        let mut read = read(self.kind, &self.pool.namespace, object);
        for ignored in &read.ignored {
            let is_new = self.unknown_fields.len() < UNKNOWN_FIELDS_MAX
                && self.unknown_fields.insert(ignored.path.clone());
            if is_new {
                tracing::warn!(%ignored, "this version does not know it; ignored");
            }
        }

        Some(WatchedObject {
            read: read.resources.pop().ok_or(read.errors),
            name,
        })
    }
}

/// Reads an object as a manifest.
pub(super) fn read(kind: Kind, namespace: &str, object: &DynamicObject) -> ParsedDocument {
    let mut value = serde_json::to_value(object).unwrap_or_default();
    // Items of lists may lack their kind.
    value["apiVersion"] = kind.api_version().into();
    value["kind"] = kind.name().into();

    let origin = ManifestOrigin::Object {
        kind: kind.name(),
        namespace: namespace.to_owned(),
        name: object.metadata.name.clone().unwrap_or_default(),
    };
    read_object(&value, origin, namespace)
}

pub(super) async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, kube::Error>>,
) -> Result<T, WatchFailure> {
    match timeout(limit, call).await {
        Ok(answer) => answer.map_err(|error| fault(&error)),
        Err(_) => Err(WatchFailure::Other(format!("no response within {limit:?}"))),
    }
}

fn fault(error: &kube::Error) -> WatchFailure {
    let truncate = |text: &str| text.chars().take(ERROR_CHARS_MAX).collect();
    match error {
        kube::Error::Api(status) => match status.code {
            404 => WatchFailure::Absent,
            410 => WatchFailure::Gone,
            401 | 403 => WatchFailure::Forbidden(truncate(&status.message)),
            code => WatchFailure::Other(truncate(&format!("{code} {}", status.message))),
        },
        other => WatchFailure::Other(truncate(&super::errors::root_cause(other))),
    }
}
