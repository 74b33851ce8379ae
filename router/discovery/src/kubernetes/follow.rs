//! Follows one kind of objects: lists them, watches them, and says so.
//!
//! ```text
//!  list ──ok──▶ Listed ──▶ watch ──ok──▶ Connected ──▶ Applied, Deleted, ...
//!   ▲ 404: Absent            │  the watch ends: watch again from the last version
//!   └── 404, 410, error event ┘  an error: Lost, a pause, then watch again
//! ```
//!
//! The watcher of `kube-runtime` does the same, but does not say when a lost
//! connection is up again, and waits without limit for an API server that does not
//! answer. Both decide whether the endpoints are still to be trusted.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use futures::TryStreamExt;
use kube::Api;
use kube::api::{ListParams, WatchEvent, WatchParams};
use kube::core::DynamicObject;
use services_edge::backoff::Backoff;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::KubernetesSettings;
use crate::manifest::{
    Kind, Mistake, Origin, PoolGroup, Read, Resource, ResourceName, read_object,
};

/// Objects per page of a list.
const PAGE: u32 = 500;
/// Objects of one kind.
const MOST_OBJECTS: usize = 20_000;
/// A watch may end this much later than it was asked to.
const WATCH_MARGIN: Duration = Duration::from_secs(5);
/// A watch that ends sooner is followed by a pause.
const SHORT_WATCH: Duration = Duration::from_secs(1);
/// Characters of an API server's error that are kept.
const ERROR_CHARS: usize = 300;
/// Fields that are named in the log because this version does not know them.
const UNKNOWN_FIELDS: usize = 100;
/// Other pools that are named where the one that is followed is missing.
const OTHER_POOLS: u32 = 20;
/// The first pause is this part of the longest.
const FIRST_PAUSE: u32 = 50;

/// What happened to the objects of one kind, as far as they are about the pool.
#[derive(Debug)]
pub(super) enum KindChange {
    /// These are all there are.
    Listed(Vec<Object>),
    /// The pool is not there; these are.
    OtherPools(Vec<String>),
    /// Added or modified.
    Applied(Box<Object>),
    /// Gone, no longer selected, or about another pool.
    Deleted(String),
    /// Changes come as they happen, from the last on.
    Connected,
    /// The API server does not know the kind.
    Absent,
    /// Not allowed.
    Forbidden(String),
    /// Cannot be read now.
    Lost(String),
}

#[derive(Debug)]
pub(super) struct Object {
    pub(super) name: String,
    pub(super) read: Result<Resource, Vec<Mistake>>,
}

/// Why a step went no further.
enum Fault {
    Absent,
    Gone,
    Forbidden(String),
    Other(String),
}

pub(super) struct KindFollower {
    pub(super) api: Api<DynamicObject>,
    pub(super) kind: Kind,
    pub(super) pool: ResourceName,
    /// Only objects with these labels.
    pub(super) labels: Option<String>,
    pub(super) settings: KubernetesSettings,
    /// With the follower's number.
    pub(super) changes: mpsc::Sender<(u64, Kind, KindChange)>,
    pub(super) number: u64,
    pub(super) progress: Progress,
    /// Fields that were named in the log.
    pub(super) unknown_fields: BTreeSet<String>,
}

/// How far a follower has come.
#[derive(Default)]
pub(super) struct Progress {
    /// Where the watch goes on; `None`: list first.
    version: Option<String>,
    /// In a row.
    failures: u32,
    unknown_since: Option<Instant>,
    /// The kind has been listed.
    known: bool,
}

impl KindFollower {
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

    async fn tell(&self, change: KindChange) {
        // The driver ends its followers before it stops reading.
        let _ = self.changes.send((self.number, self.kind, change)).await;
    }

    async fn report(&mut self, fault: Fault) {
        let fault = match fault {
            // Grants for today's pickers name none of the older kinds.
            Fault::Forbidden(reason) if self.is_dispensable() => {
                if self.progress.unknown_since.is_none() {
                    tracing::info!(kind = %self.kind, reason, "not granted; counts as not installed");
                }
                Fault::Absent
            }
            fault => fault,
        };
        match fault {
            Fault::Gone => {
                tracing::debug!(kind = %self.kind, "the watch is too old; listing anew");
                self.progress.version = None;
            }
            Fault::Absent => {
                self.progress.version = None;
                let since = *self.progress.unknown_since.get_or_insert_with(Instant::now);
                let patience = self.settings.absent_retry;
                // An API server that is just starting may not know it yet.
                if !self.progress.known || since.elapsed() >= patience {
                    self.tell(KindChange::Absent).await;
                    return sleep(patience).await;
                }
                let reason = "the API server does not know this kind any more";
                self.tell(KindChange::Lost(reason.to_owned())).await;
            }
            Fault::Forbidden(reason) => self.tell(KindChange::Forbidden(reason)).await,
            Fault::Other(reason) => self.tell(KindChange::Lost(reason)).await,
        }
        self.pause().await;
    }

    /// A kind of older releases that could never be read, and that nobody asked for.
    fn is_dispensable(&self) -> bool {
        let wanted = self.settings.pool_group == Some(PoolGroup::Experimental);
        self.kind.is_superseded() && !wanted && !self.progress.known
    }

    async fn pause(&mut self) {
        let max = self.settings.longest_pause;
        let min = max / FIRST_PAUSE;
        self.progress.failures = self.progress.failures.saturating_add(1);
        sleep(Backoff { min, max }.delay(self.progress.failures)).await;
    }

    /// Of pools only the one, by name.
    fn fields(&self) -> Option<String> {
        matches!(self.kind, Kind::Pool(_)).then(|| format!("metadata.name={}", self.pool.name))
    }

    async fn list(&mut self) -> Result<(), Fault> {
        let (mut objects, mut count) = (Vec::new(), 0);
        let mut params = ListParams {
            label_selector: self.labels.clone(),
            field_selector: self.fields(),
            limit: Some(PAGE),
            ..ListParams::default()
        };
        let version = loop {
            let list = within(self.settings.answer_timeout, self.api.list(&params)).await?;
            count += list.items.len();
            if count > MOST_OBJECTS {
                let reason = format!("more than {MOST_OBJECTS} objects; accepted: fewer");
                return Err(Fault::Other(reason));
            }
            for object in &list.items {
                objects.extend(self.read(object));
            }
            params.continue_token = list.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                break list.metadata.resource_version.unwrap_or_default();
            }
        };
        if version.is_empty() {
            return Err(Fault::Other("the list has no resourceVersion".to_owned()));
        }
        self.progress = Progress {
            version: Some(version),
            failures: self.progress.failures,
            unknown_since: None,
            known: true,
        };
        if objects.is_empty() && matches!(self.kind, Kind::Pool(_)) {
            let others = self.other_pools().await;
            self.tell(KindChange::OtherPools(others)).await;
        }
        self.tell(KindChange::Listed(objects)).await;
        Ok(())
    }

    /// Names for the operator's eyes; none where they may not be listed.
    async fn other_pools(&self) -> Vec<String> {
        let params = ListParams::default().limit(OTHER_POOLS);
        let listed = within(self.settings.answer_timeout, self.api.list(&params)).await;
        let pools = listed.map(|list| list.items).unwrap_or_default();
        let names = pools.into_iter().filter_map(|pool| pool.metadata.name);
        names.collect()
    }

    /// Watches from a version on, until the watch ends.
    async fn watch(&mut self, version: &str) -> Result<(), Fault> {
        let begun = Instant::now();
        let params = WatchParams {
            label_selector: self.labels.clone(),
            field_selector: self.fields(),
            timeout: u32::try_from(self.settings.watch_timeout.as_secs().max(1)).ok(),
            ..WatchParams::default()
        };
        let api = self.api.clone();
        let starting = api.watch(&params, version);
        let mut events = pin!(within(self.settings.answer_timeout, starting).await?);
        self.tell(KindChange::Connected).await;
        let idle = self.settings.watch_timeout + WATCH_MARGIN;
        // Ends as asked to, or dies without a word.
        while let Ok(event) = timeout(idle, events.try_next()).await {
            let (object, is_there) = match event.map_err(|error| fault(&error))? {
                None => break,
                Some(WatchEvent::Added(object) | WatchEvent::Modified(object)) => (object, true),
                Some(WatchEvent::Deleted(object)) => (object, false),
                Some(WatchEvent::Bookmark(mark)) => {
                    self.progress.version = Some(mark.metadata.resource_version);
                    continue;
                }
                Some(WatchEvent::Error(status)) => {
                    self.progress.version = None;
                    return Err(fault(&kube::Error::Api(status)));
                }
            };
            if let Some(version) = &object.metadata.resource_version {
                self.progress.version = Some(version.clone());
            }
            self.progress.failures = 0;
            let read = self.read(&object).filter(|_| is_there).map(Box::new);
            let name = object.metadata.name.unwrap_or_default();
            self.tell(read.map_or(KindChange::Deleted(name), KindChange::Applied))
                .await;
        }
        if begun.elapsed() < SHORT_WATCH {
            self.pause().await;
        } else {
            self.progress.failures = 0;
        }
        Ok(())
    }

    /// `None` for an object that is about another pool: its mistakes are the business
    /// of that pool's pickers.
    fn read(&mut self, object: &DynamicObject) -> Option<Object> {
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
            let is_new = self.unknown_fields.len() < UNKNOWN_FIELDS
                && self.unknown_fields.insert(ignored.path.clone());
            if is_new {
                tracing::warn!(%ignored, "this version does not know it; ignored");
            }
        }
        Some(Object {
            read: read.resources.pop().ok_or(read.mistakes),
            name,
        })
    }
}

/// Reads an object as a manifest.
pub(super) fn read(kind: Kind, namespace: &str, object: &DynamicObject) -> Read {
    let mut value = serde_json::to_value(object).unwrap_or_default();
    // Items of lists may lack their kind.
    value["apiVersion"] = kind.api_version().into();
    value["kind"] = kind.name().into();
    let origin = Origin::Object {
        kind: kind.name(),
        namespace: namespace.to_owned(),
        name: object.metadata.name.clone().unwrap_or_default(),
    };
    read_object(&value, origin, namespace)
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, kube::Error>>,
) -> Result<T, Fault> {
    match timeout(limit, call).await {
        Ok(answer) => answer.map_err(|error| fault(&error)),
        Err(_) => Err(Fault::Other(format!("no answer within {limit:?}"))),
    }
}

fn fault(error: &kube::Error) -> Fault {
    let cut = |text: &str| text.chars().take(ERROR_CHARS).collect();
    match error {
        kube::Error::Api(status) => match status.code {
            404 => Fault::Absent,
            410 => Fault::Gone,
            401 | 403 => Fault::Forbidden(cut(&status.message)),
            code => Fault::Other(cut(&format!("{code} {}", status.message))),
        },
        other => {
            // The cause says what the error itself leaves out.
            let mut cause: &dyn std::error::Error = other;
            while let Some(deeper) = cause.source() {
                cause = deeper;
            }
            Fault::Other(cut(&cause.to_string()))
        }
    }
}
